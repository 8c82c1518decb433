//! `POST ?touch=`: reads a value and renews its TTL, without reviving a deleted or expired value.

use bytes::Bytes;
use dynamo_proto::v1::{self, key_value_server::KeyValue as _, put_if_response::Result as Decision};

use super::{
    call::Call,
    response::{self, HttpError, HttpResponse},
};
use crate::failure::{Failure, Reason};

/// Serves `POST ?touch=`: responds like a GET, and uses a conditional write to make the value expire `ttl_ms`
/// from now. A concurrent write counts as the renewal, and a concurrent delete wins. Siblings whose values
/// differ are returned without a renewal.
pub(super) async fn serve(mut call: Call<'_>, key: Bytes, ttl_ms: u64) -> Result<HttpResponse, HttpError> {
    let as_json = call.parsed.flag("json")?;
    let [r, pr, w, pw, dw, zones] =
        ["r", "pr", "w", "pw", "dw", "zones"].map(|name| call.parsed.replicas(name));
    let (r, pr, w, pw, dw, zones) = (r?, pr?, w?, pw?, dw?, zones?);
    call.parsed.finish()?;
    let conditions = ["if-match", "if-none-match", "dynamo-context"];
    if let Some(name) = conditions
        .iter()
        .find(|name| call.head.headers.contains_key(**name))
    {
        return Err(Failure::invalid(format!("touch cannot be combined with the header {name}")).into());
    }
    let get = v1::GetRequest {
        r,
        pr,
        ..call.get_request(key.clone())
    };
    let mut current = call.kv.get(call.request(get)).await?.into_inner();
    if current.typed.is_some() {
        let message = "touch renews only plain values; pass ?ttl= with an update of a data type";
        return Err(Failure::new(Reason::WrongKind, message).into());
    }
    if let Some(value) = renewable_value(&current) {
        let now_ms = call.api.cluster.clock.now_ms();
        let version = v1::Version {
            value,
            written_at_ms: now_ms,
            expires_at_ms: now_ms.saturating_add(ttl_ms),
        };
        let put = Some(v1::PutRequest {
            bucket: call.parsed.bucket.clone(),
            key,
            value: version.value.clone(),
            context: current.context.clone(),
            expires_at_ms: version.expires_at_ms,
            w,
            pw,
            dw,
            zones,
            ..v1::PutRequest::default()
        });
        let reply = call.kv.put_if(call.request(v1::PutIfRequest { put })).await;
        match reply.map_err(HttpError::from_write_status)?.into_inner().result {
            Some(Decision::Written(written)) => {
                current.versions = vec![version];
                (current.context, current.info) = (written.context, written.info);
            }
            Some(Decision::There(latest)) => current = latest,
            None => {}
        }
    }
    if current.deleted_concurrently {
        current.versions.clear();
    }
    Ok(response::from_get(&current, as_json))
}

/// Returns the value if all siblings are equal and none was deleted concurrently.
fn renewable_value(current: &v1::GetResponse) -> Option<Bytes> {
    let (first, others) = current.versions.split_first()?;
    let is_single = others.iter().all(|other| other.value == first.value);
    (is_single && !current.deleted_concurrently).then(|| first.value.clone())
}
