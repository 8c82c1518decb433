//! The types of request: the permissions that each needs, and the function that serves it.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use dynamo_core::{
    access::{Action, Right},
    listing::PrefixSet,
    ring::Placement,
    types::{MemberId, PartitionId},
};
use dynamo_proto::v1;

use super::{
    KeyStream, Operation,
    record::{MeasuredResponse, RequestRecord, RequestSummary, Unmeasured},
};
use crate::{
    config::PAGE_KEYS_MAX,
    coordinator::{
        Permit,
        admission::DemandKind,
        conditional, list,
        read::{self, touch},
        write::{self, CompletedWrite, ContextSource},
    },
    failure::Failure,
    limit::Limit,
    messages::{
        conditional::ConditionalReply,
        convert,
        write::{ClientWrite, WriteReply},
    },
    net::ConnectionInfo,
    telemetry::metrics::ClientOperation,
    watch::{self, EncodedEvents, EventEncoding},
};

struct OpenListing(KeyStream);

impl MeasuredResponse for OpenListing {}

struct OpenWatch(EncodedEvents);

impl MeasuredResponse for OpenWatch {}

impl Operation<'_> {
    pub(crate) fn get(self, get: v1::GetRequest) -> impl Future<Output = Result<v1::GetResponse, Failure>> {
        let summary = RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key);
        self.run(summary, &[Right::Read], move |_| {
            read::serve(&self.api.coordinator, get, self.deadline)
        })
    }

    pub(crate) fn replica_get(
        self,
        get: v1::ReplicaGetRequest,
    ) -> impl Future<Output = Result<v1::ReplicaGetResponse, Failure>> {
        let summary = RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key);
        self.run(summary, &[Right::Read], move |_| {
            read::replica_get(&self.api.replica, get)
        })
    }

    /// Serves an unconditional put, delete or update.
    pub(crate) fn write(
        self,
        write: ClientWrite,
        source: ContextSource,
    ) -> impl Future<Output = Result<WriteReply, Failure>> {
        self.run(
            RequestSummary::write(&write),
            required_rights(&write),
            move |_| write::serve(&self.api.coordinator, write, source, self.deadline, self.arrival),
        )
    }

    /// Serves a write that takes its context or its expiry from the key's current value. The read needs no
    /// permission, because its values are not returned.
    pub(crate) fn write_on_current(
        self,
        write: ClientWrite,
        context: Option<Bytes>,
        keeps_expiry: bool,
    ) -> impl Future<Output = Result<CompletedWrite, Failure>> {
        self.run(
            RequestSummary::write(&write),
            required_rights(&write),
            move |_| write::serve_on_current(&self.api.coordinator, write, context, keeps_expiry),
        )
    }

    /// Needs only the right to write, like a forced delete: the values that it reads are not returned.
    pub(crate) async fn overwrite(self, request: v1::OverwriteRequest) -> Result<WriteReply, Failure> {
        let put = match request.put {
            Some(put) if put.context.is_empty() => put,
            put => {
                let message = "an Overwrite must contain a put without a context; send a context with Put";
                let write = ClientWrite::Put(put.unwrap_or_default());
                return Err(self.reject_write(&write, Failure::invalid(message)));
            }
        };
        let (r, pr) = (request.r, request.pr);
        self.write(ClientWrite::Put(put), ContextSource::Read { r, pr })
            .await
    }

    pub(crate) async fn write_if(self, write: Option<ClientWrite>) -> Result<ConditionalReply, Failure> {
        let write = write.ok_or_else(|| {
            // The kind of a missing write is unknown here, so it is recorded as an empty put.
            let empty = ClientWrite::Put(v1::PutRequest::default());
            self.reject_write(&empty, Failure::invalid("the request must contain a write"))
        })?;
        write
            .bucket()
            .map_err(|failure| self.reject_write(&write, failure))?;
        self.write_if_in_steps(write, |write, permit| {
            conditional::serve_write(
                &self.api.coordinator,
                write,
                None,
                self.deadline,
                self.arrival,
                permit,
            )
        })
        .await
    }

    /// Serves a conditional write as one request, however many steps `serve` needs to resolve its condition.
    pub(crate) fn write_if_in_steps<T: MeasuredResponse, F: Future<Output = Result<T, Failure>>>(
        self,
        write: ClientWrite,
        serve: impl FnOnce(ClientWrite, Permit) -> F,
    ) -> impl Future<Output = Result<T, Failure>> {
        let kind = match &write {
            // With an op ID, even a failed delete can store a record, for its receipt.
            ClientWrite::Delete(delete) if delete.op_id.is_empty() => DemandKind::Shrink,
            ClientWrite::Put(_) | ClientWrite::Delete(_) => DemandKind::Replace,
            ClientWrite::Update(_) => DemandKind::Grow,
        };
        let summary = RequestSummary {
            kind,
            condition: write.context().clone(),
            ..RequestSummary::write(&write)
        };
        // A failed condition returns the current value, so the caller also needs read access.
        self.run(summary, &[Right::Write, Right::Read], move |permit| {
            serve(write, permit.take())
        })
    }

    pub(crate) async fn get_linearizable(self, get: v1::GetRequest) -> Result<v1::GetResponse, Failure> {
        let summary = RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key);
        self.run(summary, &[Right::Read], |permit| {
            conditional::serve_get(
                &self.api.coordinator,
                get,
                self.deadline,
                self.arrival,
                permit.take(),
            )
        })
        .await
    }

    pub(crate) async fn get_and_touch(
        self,
        request: v1::GetAndTouchRequest,
    ) -> Result<v1::GetResponse, Failure> {
        let summary = match &request.get {
            Some(get) => RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key),
            None => RequestSummary::read(ClientOperation::Get, "", &Bytes::new()),
        };
        self.run(
            summary.with_kind(DemandKind::Shrink),
            &[Right::Read, Right::Write],
            |permit| {
                touch::serve(
                    &self.api.coordinator,
                    request,
                    self.deadline,
                    self.arrival,
                    permit.take(),
                )
            },
        )
        .await
    }

    /// Starts a listing. Its pages are not recorded, because the client sets their pace.
    pub(crate) async fn list(
        self,
        request: v1::ListKeysRequest,
        connection: ConnectionInfo,
    ) -> Result<KeyStream, Failure> {
        let summary = RequestSummary::read(ClientOperation::ListKeys, &request.bucket, &Bytes::new());
        let listing = self.run(summary.with_kind(DemandKind::Scan), &[Right::Read], |permit| {
            ready(
                self.start_listing(request, connection, permit.take())
                    .map(OpenListing),
            )
        });
        Ok(listing.await?.0)
    }

    fn start_listing(
        self,
        request: v1::ListKeysRequest,
        connection: ConnectionInfo,
        permit: Permit,
    ) -> Result<KeyStream, Failure> {
        let rings = self.api.cluster.serving_rings()?;
        let bucket = convert::bucket_name(&request.bucket)?.to_owned();
        let page_size = match request.page_size {
            0 => PAGE_KEYS_MAX,
            size if size <= PAGE_KEYS_MAX => size,
            size => {
                Limit::PageKeys.record();
                return Err(Failure::invalid(format!(
                    "page_size is {size} but must be 1..={PAGE_KEYS_MAX}"
                )));
            }
        };
        let listing = list::Listing {
            bucket,
            prefixes: PrefixSet::new([request.prefix]),
            page_token: request.page_token,
            page_size,
            limit: if request.limit == 0 {
                u64::MAX
            } else {
                request.limit
            },
            with_contexts: request.with_contexts,
            is_background: self.is_background,
            connection: Some(connection),
        };
        self.api
            .coordinator
            .memory
            .admit_response(list::BLOCKED_LISTING_BYTES)?;
        let coordinator = Arc::clone(&self.api.coordinator);
        Ok(Box::pin(list::stream(coordinator, rings, listing, permit)?))
    }

    /// Starts a watch whose events are written in `encoding`. The start counts as one get.
    pub(crate) async fn watch(
        self,
        request: v1::WatchRequest,
        connection: ConnectionInfo,
        encoding: EventEncoding,
    ) -> Result<EncodedEvents, Failure> {
        let summary = RequestSummary::read(ClientOperation::Get, &request.bucket, &Bytes::new());
        let events = self.run(
            summary.with_kind(DemandKind::Watch),
            &[Right::Read],
            move |_| async move {
                let events = watch::open(
                    &self.api.watches,
                    request,
                    self.requester.clone(),
                    connection,
                    encoding,
                )
                .await;
                events.map(OpenWatch)
            },
        );
        Ok(events.await?.0)
    }

    /// Runs a read of the UI as one get of `bucket`. `key` may be empty.
    pub(crate) async fn inspect<T>(
        self,
        bucket: &str,
        key: &Bytes,
        read: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let summary = RequestSummary::read(ClientOperation::Get, bucket, key).with_kind(DemandKind::Scan);
        let read = Box::pin(read);
        let result = self.run(summary, &[Right::Read], move |_| async move {
            read.await.map(Unmeasured)
        });
        Ok(result.await?.0)
    }

    pub(crate) fn get_ring(self, request: v1::GetRingRequest) -> Result<v1::GetRingResponse, Failure> {
        self.api.security.check(self.requester, Action::Ring)?;
        match self.api.cluster.serving_rings() {
            Ok(rings) => Ok(self.ring_response(request, rings.me(), rings.read_placement()?)),
            // A removed member may be a client's only source of routes. Other requests for the ring are pings,
            // probes and handshakes, which must fail.
            Err(failure) if request.with_primaries => {
                let (me, ring) = self.api.cluster.membership.ring().ok_or(failure)?;
                Ok(self.ring_response(request, &me, &Placement::new(ring)))
            }
            Err(failure) => Err(failure),
        }
    }

    fn ring_response(
        self,
        request: v1::GetRingRequest,
        me: &MemberId,
        placement: &Placement,
    ) -> v1::GetRingResponse {
        let ring = placement.ring();
        let mut response = v1::GetRingResponse {
            epoch: ring.epoch(),
            member_id: me.to_string(),
            cluster_id: ring.cluster_id().0.to_vec().into(),
            ..v1::GetRingResponse::default()
        };
        if request.known_epoch != ring.epoch() {
            response.ring = Some(convert::ring(ring, |member| {
                self.api.cluster.client_address(member)
            }));
            if request.with_primaries {
                let primaries = (0..ring.partitions()).flat_map(|id| placement.primaries(PartitionId(id)));
                response.primaries = primaries.copied().map(u32::from).collect();
            }
        }
        response
    }

    /// Records a write that is rejected before its admission, and marks its failure as not applied.
    fn reject_write(self, write: &ClientWrite, failure: Failure) -> Failure {
        let record = RequestRecord::start(self.api, self.requester, RequestSummary::write(write));
        record.reject(failure.not_applied())
    }
}

/// Returns the permissions that an unconditional write needs.
fn required_rights(write: &ClientWrite) -> &'static [Right] {
    match write {
        ClientWrite::Update(update) if update.return_value => &[Right::Write, Right::Read],
        _ => &[Right::Write],
    }
}
