//! Brief admin responses, for callers that query every member of a large cluster.
//!
//! A full `Status` or `Peers` response makes the node query all members, and a full `Transition` response
//! lists them all, so requesting one from every member has quadratic cost. `admin.proto` describes what each
//! brief response omits. Older releases ignore the request metadata and send the full response.

use tonic::{Request, metadata::MetadataValue};

use crate::admin::Availability;

/// The gRPC metadata key that requests a brief response, with the value `true`.
pub const METADATA: &str = "dynamo-brief";

/// Wraps `message` in a request for a brief response.
pub fn request<T>(message: T) -> Request<T> {
    mark(Request::new(message))
}

/// Turns `request` into a request for a brief response.
pub fn mark<T>(mut request: Request<T>) -> Request<T> {
    let value = MetadataValue::from_static("true");
    request.metadata_mut().insert(METADATA, value);
    request
}

/// Returns true if `request` is a request for a brief response.
pub fn is_requested<T>(request: &Request<T>) -> bool {
    let value = request.metadata().get(METADATA);
    value.is_some_and(|value| value == "true")
}

/// Returns true if `availability` was computed from the statuses of all members. Returns false for one node's
/// local estimate, as in a brief response.
pub fn is_cluster_wide(availability: &Availability) -> bool {
    !availability.sentence.is_empty()
}
