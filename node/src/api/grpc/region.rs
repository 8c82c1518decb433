//! `dynamo.peer.v1.Region`: the service for calls from other regions.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_core::{
    health::{Condition, Use},
    regions::{RegionProfile, check_link, check_partitions},
    types::PartitionId,
};
use dynamo_proto::peer::{
    RegionRequest, RegionResponse, UpgradeCheckResponse, region_request::Step as RequestStep,
    region_response::Step as ResponseStep, region_server::Region,
};
use tonic::{Request, Response, Status};

use crate::{
    api::{Api, admin::upgrade},
    failure::Failure,
    maintenance::regions::{encoding, gc, handshake, local_profile, notify, relay, source_report},
    messages::regions::{profile_from_proto, profile_to_proto},
};

const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct RegionService {
    api: Arc<Api>,
}

impl RegionService {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api }
    }

    /// Returns an error once the disk is stalled. After an error the caller reconnects, and its load balancer
    /// selects another node.
    async fn wait_for_stall(&self) -> Failure {
        while self.api.replica.permits(Use::Write) {
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
        self.api.replica.rejection(Condition::DiskStalled)
    }

    /// Serves one step, and sets the other fields of `response` that belong to it. Returns `None` if the
    /// regions may not run the step.
    async fn serve(
        &self,
        remote: &RegionProfile,
        step: RequestStep,
        patch_bases: &BTreeMap<u32, u64>,
        response: &mut RegionResponse,
    ) -> Result<Option<ResponseStep>, Failure> {
        let replica = &self.api.replica;
        let local = local_profile(replica)?;
        handshake::on_request(replica, &local, remote);
        let member = &mut response.member_id;
        Ok(Some(match step {
            RequestStep::Handshake(request) => {
                let response = handshake::respond(replica, remote, &request).await?;
                return Ok(response.map(ResponseStep::Handshake));
            }
            RequestStep::UpgradeCheck(request) => ResponseStep::UpgradeCheck(UpgradeCheckResponse {
                blockers: upgrade::member_blockers(&replica.cluster, request.formats).await,
            }),
            _ if check_link(&local, remote).is_err() => return Ok(None),
            RequestStep::Notify(request) => {
                ResponseStep::Notify(notify::respond(&self.api.maintenance, remote, request).await?)
            }
            RequestStep::SourceReport(_) => {
                ResponseStep::SourceReport(source_report::collect(replica, remote.names.own()).await?)
            }
            RequestStep::Fetch(request) => {
                let mut fetched = relay::fetch(&self.api.maintenance, member, request).await?;
                response.patched =
                    encoding::make_patches(&replica.cluster.regions, patch_bases, &mut fetched);
                ResponseStep::Fetch(fetched)
            }
            _ if check_partitions(&local, remote).is_err() => return Ok(None),
            RequestStep::TreeHashes(request) => {
                let (rings, partition) = (replica.confirmed_rings()?, PartitionId(request.partition));
                response.primaries = relay::primaries(&rings, partition)?
                    .map(ToString::to_string)
                    .collect();
                let (chosen, hashes) = relay::tree_hashes(replica, member, request).await?;
                *member = chosen;
                ResponseStep::TreeHashes(hashes)
            }
            RequestStep::TreeKeys(request) => {
                ResponseStep::TreeKeys(relay::tree_keys(replica, member, request).await?)
            }
            RequestStep::Reap(request) => ResponseStep::Reap(gc::respond(replica, request).await?),
        }))
    }
}

#[tonic::async_trait]
impl Region for RegionService {
    async fn call(&self, request: Request<RegionRequest>) -> Result<Response<RegionResponse>, Status> {
        let RegionRequest {
            header,
            member_id,
            step,
            patch_bases,
        } = request.into_inner();
        let remote = profile_from_proto(header.as_ref()).map_err(Failure::invalid)?;
        let step =
            step.ok_or_else(|| Failure::invalid("the request has no step that this release supports"))?;
        let mut response = RegionResponse {
            member_id,
            ..RegionResponse::default()
        };
        response.step = tokio::select! {
            biased;
            failure = self.wait_for_stall() => Err(failure),
            step = Box::pin(self.serve(&remote, step, &patch_bases, &mut response)) => step,
        }?;
        // A region that is too old to be linked must still be able to read the reason from the handshake.
        if remote.protocol > 0 {
            response = encoding::compress(&self.api.replica, response).await;
        }
        response.header = Some(profile_to_proto(&local_profile(&self.api.replica)?));
        Ok(Response::new(response))
    }
}
