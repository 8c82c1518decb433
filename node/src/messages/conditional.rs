//! Converts the requests and replies of conditional writes and linearizable gets.

use dynamo_proto::{
    peer::{self, coordinate_request::Request, coordinate_response::Response},
    v1::{
        self, DeleteIfResponse, PutIfResponse, UpdateIfResponse, delete_if_response, put_if_response,
        update_if_response,
    },
};

use super::write::{ClientWrite, WriteReply};
use crate::failure::Failure;

/// A client's conditional operation, before validation.
#[derive(Debug, Clone)]
pub(crate) enum ConditionalRequest {
    /// A write whose condition is its context, unless `AnyValue` replaces that.
    Write(ClientWrite, Option<peer::AnyValue>),
    Get(v1::GetRequest),
}

/// The result of a conditional operation.
#[derive(Debug, Clone)]
pub(crate) enum ConditionalReply {
    Written(WriteReply),
    /// The key's current value: the result of a get, or the reason why a condition did not hold.
    Current(v1::GetResponse),
}

impl ConditionalRequest {
    /// Wraps the write that a conditional request must contain.
    pub(crate) fn from_write(
        write: Option<ClientWrite>,
        any_value: Option<peer::AnyValue>,
    ) -> Result<Self, Failure> {
        let missing = || Failure::invalid("a conditional request must contain a write").not_applied();
        write
            .map(|write| Self::Write(write, any_value))
            .ok_or_else(missing)
    }

    /// Returns the bucket name and the key, neither validated.
    pub(crate) fn key(&self) -> (&str, &[u8]) {
        match self {
            Self::Write(write, _) => write.key(),
            Self::Get(get) => (&get.bucket, &get.key),
        }
    }

    pub(crate) fn any_value(&self) -> Option<peer::AnyValue> {
        match self {
            Self::Write(_, any_value) => *any_value,
            Self::Get(_) => None,
        }
    }

    /// Converts the operation to a request for forwarding to a coordinator.
    pub(crate) fn into_forwarded(self, bucket_version: u64) -> Request {
        match self {
            Self::Get(get) => Request::GetLinearizable(v1::GetRequest {
                bucket_version,
                ..get
            }),
            Self::Write(write, _) => match write.into_forwarded(bucket_version) {
                Request::Put(put) => Request::PutIf(v1::PutIfRequest { put: Some(put) }),
                Request::Delete(delete) => Request::DeleteIf(v1::DeleteIfRequest { delete: Some(delete) }),
                Request::Update(update) => Request::UpdateIf(v1::UpdateIfRequest { update: Some(update) }),
                other => other,
            },
        }
    }

    /// Returns the function that converts this operation's reply for the node that forwarded it.
    pub(crate) fn response_encoder(&self) -> fn(ConditionalReply) -> Response {
        match self {
            Self::Write(ClientWrite::Put(_), _) => |reply| Response::PutIf(reply.into_put_if()),
            Self::Write(ClientWrite::Delete(_), _) => |reply| Response::DeleteIf(reply.into_delete_if()),
            Self::Write(ClientWrite::Update(_), _) => |reply| Response::UpdateIf(reply.into_update_if()),
            Self::Get(_) => |reply| Response::GetLinearizable(reply.into_get()),
        }
    }
}

impl ConditionalReply {
    /// Converts the coordinator's response to a forwarded operation, and increments its hop count.
    pub(crate) fn from_forwarded(response: peer::CoordinateResponse) -> Result<Self, Failure> {
        use delete_if_response::Result as OfDelete;
        use put_if_response::Result as OfPut;
        use update_if_response::Result as OfUpdate;
        let response = match response.response {
            Some(
                Response::GetLinearizable(mut current)
                | Response::PutIf(PutIfResponse {
                    result: Some(OfPut::There(mut current)),
                })
                | Response::DeleteIf(DeleteIfResponse {
                    result: Some(OfDelete::There(mut current)),
                })
                | Response::UpdateIf(UpdateIfResponse {
                    result: Some(OfUpdate::There(mut current)),
                }),
            ) => {
                if let Some(info) = &mut current.info {
                    info.hops += 1;
                }
                return Ok(Self::Current(current));
            }
            Some(Response::PutIf(PutIfResponse {
                result: Some(OfPut::Written(put)),
            })) => Some(Response::Put(put)),
            Some(Response::DeleteIf(DeleteIfResponse {
                result: Some(OfDelete::Written(delete)),
            })) => Some(Response::Delete(delete)),
            Some(Response::UpdateIf(UpdateIfResponse {
                result: Some(OfUpdate::Written(update)),
            })) => Some(Response::Update(update)),
            _ => None,
        };
        WriteReply::from_forwarded(peer::CoordinateResponse { response }).map(Self::Written)
    }

    pub(crate) fn into_put_if(self) -> PutIfResponse {
        let result = Some(match self {
            Self::Written(written) => put_if_response::Result::Written(written.into_put()),
            Self::Current(current) => put_if_response::Result::There(current),
        });
        PutIfResponse { result }
    }

    pub(crate) fn into_delete_if(self) -> DeleteIfResponse {
        let result = Some(match self {
            Self::Written(written) => delete_if_response::Result::Written(written.into_delete()),
            Self::Current(current) => delete_if_response::Result::There(current),
        });
        DeleteIfResponse { result }
    }

    pub(crate) fn into_update_if(self) -> UpdateIfResponse {
        let result = Some(match self {
            Self::Written(written) => update_if_response::Result::Written(written.into_update()),
            Self::Current(current) => update_if_response::Result::There(current),
        });
        UpdateIfResponse { result }
    }

    /// Returns the reply to a get, which is never `Written`.
    pub(crate) fn into_get(self) -> v1::GetResponse {
        match self {
            Self::Current(current) => current,
            Self::Written(_) => v1::GetResponse::default(),
        }
    }
}
