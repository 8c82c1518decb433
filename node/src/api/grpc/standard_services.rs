//! The standard gRPC health and reflection services, which are added to a port for use by generic tools.
//!
//! Both have streams that never end by themselves. These streams are closed at shutdown, which would
//! otherwise wait for them.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use dynamo_proto::{DESCRIPTORS, v1::key_value_server};
use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{BoxStream, unfold},
};
use http_body::Frame;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{Service, http},
    server::NamedService,
    transport::server::Router,
};
use tonic_health::pb::{
    FILE_DESCRIPTOR_SET, HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{self, Health, HealthServer},
};
use tonic_reflection::{
    pb::{v1, v1alpha},
    server::Builder,
};

/// State that the health and reflection services of all ports share.
pub(crate) struct StandardServices {
    /// Whether the node is serving its partitions. The sender is dropped at shutdown.
    pub(crate) ready: watch::Receiver<bool>,
    /// Cancelled when the node stops.
    pub(crate) shutdown: CancellationToken,
}

impl StandardServices {
    /// Adds the health and reflection services to the router of a port whose main service is named `service`.
    ///
    /// # Errors
    /// If the file descriptor sets cannot be decoded.
    pub(crate) fn add<L>(&self, router: Router<L>, service: &str) -> anyhow::Result<Router<L>> {
        let reflection_builder = || {
            Builder::configure()
                .register_encoded_file_descriptor_set(DESCRIPTORS)
                .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
                // The types of error details, such as `ErrorInfo`.
                .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
                // Without explicit names, reflection would list every service in the descriptors.
                .with_service_name(service)
                .with_service_name(health_server::SERVICE_NAME)
        };
        let v1 = reflection_builder()
            .with_service_name(v1::server_reflection_server::SERVICE_NAME)
            .build_v1()?;
        let v1alpha = reflection_builder()
            .with_service_name(v1alpha::server_reflection_server::SERVICE_NAME)
            .build_v1alpha()?;
        Ok(router
            .add_service(HealthServer::new(HealthService(self.ready.clone())))
            .add_service(StoppableService(v1, self.shutdown.clone()))
            .add_service(StoppableService(v1alpha, self.shutdown.clone())))
    }
}

/// The health service. The `tonic-health` implementation rejects a watch of an unknown service, although the
/// protocol requires a response: <https://github.com/grpc/grpc/blob/master/doc/health-checking.md>.
struct HealthService(watch::Receiver<bool>);

/// Returns the health of `service`. The empty name reports liveness, and the name of the `KeyValue` service
/// reports readiness.
fn status_of(service: &str, ready: bool) -> ServingStatus {
    match service {
        "" => ServingStatus::Serving,
        key_value_server::SERVICE_NAME if ready => ServingStatus::Serving,
        key_value_server::SERVICE_NAME => ServingStatus::NotServing,
        _ => ServingStatus::ServiceUnknown,
    }
}

fn to_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match status_of(&request.get_ref().service, *self.0.borrow()) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("service not registered")),
            status => Ok(Response::new(to_response(status))),
        }
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let initial_state = (
            self.0.clone(),
            request.into_inner().service,
            None::<ServingStatus>,
        );
        let changes = unfold(initial_state, |(mut ready, service, last_sent)| async move {
            let has_changed = |ready: &bool| last_sent != Some(status_of(&service, *ready));
            let is_ready = *ready.wait_for(has_changed).await.ok()?;
            let status = status_of(&service, is_ready);
            Some((Ok(to_response(status)), (ready, service, Some(status))))
        });
        Ok(Response::new(changes.boxed()))
    }
}

/// A service whose responses end with UNAVAILABLE when the node stops.
#[derive(Clone)]
struct StoppableService<S>(S, CancellationToken);

impl<S: NamedService> NamedService for StoppableService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for StoppableService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let shutdown = self.1.clone();
        let make_stoppable = move |body| {
            let shutdown = Some(Box::pin(shutdown.clone().cancelled_owned()));
            Body::new(StoppableBody { body, shutdown })
        };
        // End the request body too: the service reads it in a separate task, which would keep the connection
        // open.
        let response = self.0.call(request.map(&make_stoppable));
        Box::pin(async move { Ok(response.await?.map(make_stoppable)) })
    }
}

/// A body that ends when the node stops.
struct StoppableBody {
    body: Body,
    /// Completes when the node stops, which ends this body with UNAVAILABLE. `None` once that has happened.
    shutdown: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl http_body::Body for StoppableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(shutdown) = &mut this.shutdown else {
            return Poll::Ready(None);
        };
        if let frame @ Poll::Ready(_) = Pin::new(&mut this.body).poll_frame(context) {
            return frame;
        }
        ready!(shutdown.as_mut().poll(context));
        this.shutdown = None;
        let mut trailers = http::HeaderMap::new();
        Status::unavailable("the node is stopping").add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    /// An error response has only headers, and clients expect the stream to end with them.
    fn is_end_stream(&self) -> bool {
        self.shutdown.is_none() || self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn health_watch_reports_changes_and_stays_open_for_unknown_service() {
        let (ready, receiver) = watch::channel(false);
        let health = HealthService(receiver);
        let start_watch = async |service: &str| {
            let service = service.to_owned();
            let request = Request::new(HealthCheckRequest { service });
            let responses = health.watch(request).await.unwrap().into_inner();
            responses.map(|response| response.unwrap().status())
        };
        let mut clients = start_watch(key_value_server::SERVICE_NAME).await;
        let mut unknown = start_watch("nobody").await;
        assert_eq!(clients.next().await, Some(ServingStatus::NotServing));
        assert_eq!(unknown.next().await, Some(ServingStatus::ServiceUnknown));
        ready.send_replace(true);
        assert_eq!(clients.next().await, Some(ServingStatus::Serving));
        assert_eq!(unknown.next().now_or_never(), None);
        ready.send_replace(false);
        drop(ready);
        assert_eq!(clients.next().await, Some(ServingStatus::NotServing));
        assert_eq!(clients.next().await, None);
        assert_eq!(unknown.next().await, None);
    }
}
