//! Port-level authorization: rejects unauthorized callers of the peer, admin and region services before the request
//! body is read.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    sync::Arc,
    task::{Context, Poll},
};

use dynamo_core::access::Action;
use futures::future::Either;
use tonic::{
    Status,
    body::Body,
    codegen::{Service, http},
    server::NamedService,
};

use crate::security::{Requester, Security};

/// Admin methods that do their own authorization, per bucket.
const PER_BUCKET_METHODS: [&str; 4] = [
    "/dynamo.admin.v1.Admin/CountBuckets",
    "/dynamo.admin.v1.Admin/DeleteBucketPolicy",
    "/dynamo.admin.v1.Admin/SetBucket",
    "/dynamo.admin.v1.Admin/ListBuckets",
];

/// The class of callers that may use a port.
#[derive(Clone, Copy)]
pub(crate) enum AllowedCallers {
    Peers,
    Administrators,
    Regions,
}

#[derive(Clone)]
pub(crate) struct GuardedService<S> {
    service: S,
    security: Arc<Security>,
    allowed: AllowedCallers,
}

impl<S> GuardedService<S> {
    pub(crate) fn new(service: S, security: &Arc<Security>, allowed: AllowedCallers) -> Self {
        Self {
            service,
            security: Arc::clone(security),
            allowed,
        }
    }
}

impl<S: NamedService> NamedService for GuardedService<S> {
    const NAME: &'static str = S::NAME;
}

type GuardResult = Result<http::Response<Body>, Infallible>;

impl<S> Service<http::Request<Body>> for GuardedService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<GuardResult>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (security, requester) = (&self.security, Requester::from_http(&request));
        let result = match self.allowed {
            AllowedCallers::Peers => security.check_peer(&requester),
            AllowedCallers::Regions => security.check_region(&requester),
            AllowedCallers::Administrators if PER_BUCKET_METHODS.contains(&request.uri().path()) => Ok(()),
            AllowedCallers::Administrators => security.check(&requester, Action::Administer),
        };
        match result {
            Ok(()) => Either::Left(self.service.call(request)),
            Err(failure) => Either::Right(ready(Ok(Status::from(failure).into_http()))),
        }
    }
}
