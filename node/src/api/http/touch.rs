//! `POST ?touch=`: reads a value and renews its TTL.

use bytes::Bytes;
use dynamo_proto::v1;

use super::{
    call::Call,
    response::{self, HttpError, HttpResponse},
};
use crate::failure::Failure;

/// Serves `POST ?touch=`: responds like a GET, and makes the value expire `ttl_ms` from now. A value with a
/// concurrent delete counts as absent.
pub(super) async fn serve(mut call: Call<'_>, key: Bytes, ttl_ms: u64) -> Result<HttpResponse, HttpError> {
    let as_json = call.parsed.flag("json")?;
    let [r, pr, w, pw, dw, zones] =
        ["r", "pr", "w", "pw", "dw", "zones"].map(|name| call.parsed.replicas(name));
    let (r, pr, w, pw, dw, zones) = (r?, pr?, w?, pw?, dw?, zones?);
    let tolerance_ms = call.parsed.duration_ms("tolerance")?;
    call.parsed.finish()?;
    let conditions = ["if-match", "if-none-match", "dynamo-context"];
    if let Some(name) = conditions
        .iter()
        .find(|name| call.head.headers.contains_key(**name))
    {
        return Err(Failure::invalid(format!("touch cannot be combined with the header {name}")).into());
    }
    let request = v1::GetAndTouchRequest {
        get: Some(v1::GetRequest {
            r,
            pr,
            ..call.get_request(key)
        }),
        ttl_ms,
        tolerance_ms,
        w,
        pw,
        dw,
        zones,
    };
    let reply = Box::pin(call.begin().await.get_and_touch(request)).await;
    let mut current = reply.map_err(HttpError::from_write_failure)?;
    if current.deleted_concurrently {
        current.versions.clear();
    }
    Ok(response::from_get(&current, as_json))
}
