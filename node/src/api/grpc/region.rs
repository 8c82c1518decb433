//! `dynamo.peer.v1.Region`: the service for calls from other regions.

use std::sync::Arc;

use dynamo_core::regions::{RegionProfile, check_link, check_partitions};
use dynamo_proto::peer::{
    RegionRequest, RegionResponse, UpgradeCheckResponse, region_request::Step as RequestStep,
    region_response::Step as ResponseStep, region_server::Region,
};
use tonic::{Request, Response, Status};

use crate::{
    api::{Api, admin::upgrade},
    failure::Failure,
    maintenance::regions::{gc, handshake, local_profile, notify, relay},
    messages::regions::{profile_from_proto, profile_to_proto},
};

pub(crate) struct RegionService {
    api: Arc<Api>,
}

impl RegionService {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api }
    }

    /// Serves one step, and updates `member` if it chooses one. Returns `None` if the regions may not run it.
    async fn serve(
        &self,
        remote: &RegionProfile,
        member: &mut String,
        step: RequestStep,
    ) -> Result<Option<ResponseStep>, Failure> {
        let replica = &self.api.replica;
        let local = local_profile(replica)?;
        handshake::on_request(replica, &local, remote);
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
            RequestStep::Fetch(request) => ResponseStep::Fetch(relay::fetch(replica, member, request).await?),
            _ if check_partitions(&local, remote).is_err() => return Ok(None),
            RequestStep::TreeHashes(request) => {
                let (chosen, response) = relay::tree_hashes(replica, member, request).await?;
                *member = chosen;
                ResponseStep::TreeHashes(response)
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
            mut member_id,
            step,
        } = request.into_inner();
        let remote = profile_from_proto(header.as_ref()).map_err(Failure::invalid)?;
        let step =
            step.ok_or_else(|| Failure::invalid("the request has no step that this release supports"))?;
        let step = Box::pin(self.serve(&remote, &mut member_id, step)).await?;
        Ok(Response::new(RegionResponse {
            header: Some(profile_to_proto(&local_profile(&self.api.replica)?)),
            member_id,
            step,
        }))
    }
}
