//! Reads a value and renews its TTL, without reviving a deleted or expired value.

use std::sync::Arc;

use dynamo_core::mutant;
use dynamo_proto::v1;

use crate::{
    coordinator::{Arrival, Coordinator, Permit, conditional, read},
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::{conditional::ConditionalReply, write::ClientWrite},
};

/// Serves a `GetAndTouch`: a get, and a conditional put of the same value unless its expiry is close enough. A
/// concurrent write counts as the renewal, and a concurrent delete wins.
///
/// # Errors
/// As a get or a conditional put. Also if the key holds a CRDT.
pub(crate) async fn serve(
    coordinator: &Arc<Coordinator>,
    request: v1::GetAndTouchRequest,
    deadline: Deadline,
    arrival: Arrival,
    permit: Permit,
) -> Result<v1::GetResponse, Failure> {
    let (ttl_ms, tolerance_ms) = (request.ttl_ms, request.tolerance_ms);
    let Some(get) = request.get.filter(|_| tolerance_ms < ttl_ms) else {
        let message = format!(
            "a touch needs a key, and a TTL ({ttl_ms} ms) that is greater than its tolerance ({tolerance_ms} ms)"
        );
        return Err(Failure::invalid(message).not_applied());
    };
    let (bucket, key) = (get.bucket.clone(), get.key.clone());
    let get = v1::GetRequest {
        absent_ok: true,
        ..get
    };
    let is_checked = coordinator.cluster.clock.wait_until_checked(deadline).await;
    is_checked.map_err(Failure::not_applied)?;
    let current = read::serve(coordinator, get, deadline).await;
    let mut current = current.map_err(Failure::not_applied)?;
    if current.typed.is_some() {
        let message = "only plain values can be touched; to renew a data type, set a TTL in an update";
        return Err(Failure::new(Reason::WrongKind, message).not_applied());
    }
    let now_ms = coordinator.cluster.clock.trusted_now_ms()?;
    let expires_at_ms = now_ms.saturating_add(ttl_ms);
    if !needs_renewal(&current, expires_at_ms, tolerance_ms) {
        return Ok(current);
    }
    // The call may have ended before the read did, so the value may be from a later write with its own TTL.
    let is_delayed = arrival.may_be_overtaken();
    mutant!("DelayedAttemptIsFirst", let is_delayed = false);
    if is_delayed {
        let message = "the TTL was not renewed, because the client may have repeated the request; try again";
        return Err(Failure::new(Reason::WriteTimedOut, message).not_applied());
    }
    let value = current.versions[0].value.clone();
    let put = v1::PutRequest {
        bucket,
        key,
        value: value.clone(),
        context: current.context.clone(),
        expires_at_ms,
        w: request.w,
        pw: request.pw,
        dw: request.dw,
        zones: request.zones,
        bucket_version: current.info.as_ref().map_or(0, |info| info.bucket_version),
        ..v1::PutRequest::default()
    };
    let write = ClientWrite::Put(put);
    let reply = conditional::serve_write(coordinator, write, None, deadline, arrival, permit);
    match Box::pin(reply).await? {
        ConditionalReply::Current(latest) => Ok(latest),
        ConditionalReply::Written(written) => {
            current.versions = vec![v1::Version {
                value,
                written_at_ms: now_ms,
                expires_at_ms,
            }];
            (current.context, current.info) = (written.context, written.info);
            Ok(current)
        }
    }
}

/// Returns true if the key has one undisputed value, whose expiry differs from `expires_at_ms` by at least
/// `tolerance_ms`. Equal siblings count as one value, which lasts as long as the last of them.
fn needs_renewal(current: &v1::GetResponse, expires_at_ms: u64, tolerance_ms: u64) -> bool {
    let Some((first, others)) = current.versions.split_first() else {
        return false;
    };
    let expiries = current
        .versions
        .iter()
        .map(|version| match version.expires_at_ms {
            0 => u64::MAX,
            expires_at_ms => expires_at_ms,
        });
    !current.deleted_concurrently
        && others.iter().all(|other| other.value == first.value)
        && expiries.max().unwrap_or(0).abs_diff(expires_at_ms) >= tolerance_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(versions: &[(&'static str, u64)]) -> v1::GetResponse {
        let version = |&(value, expires_at_ms): &(&'static str, u64)| v1::Version {
            value: value.into(),
            written_at_ms: 1,
            expires_at_ms,
        };
        v1::GetResponse {
            versions: versions.iter().map(version).collect(),
            ..v1::GetResponse::default()
        }
    }

    #[test]
    fn renewal_is_skipped_only_within_the_tolerance() {
        for (expiry, tolerance_ms, expected) in [
            (1000, 0, true),
            (991, 10, false),
            (990, 10, true),
            (1009, 10, false),
            (1010, 10, true),
            (0, 999, true),
        ] {
            let current = found(&[("a", expiry)]);
            assert_eq!(needs_renewal(&current, 1000, tolerance_ms), expected, "{expiry}");
        }
        assert!(needs_renewal(&found(&[("a", 1000), ("a", 0)]), 1000, 10));
        assert!(!needs_renewal(&found(&[("a", 5), ("a", 1000)]), 1000, 10));
    }

    #[test]
    fn absent_and_disputed_values_are_not_renewed() {
        let deleted = v1::GetResponse {
            deleted_concurrently: true,
            ..found(&[("a", 5)])
        };
        for current in [found(&[]), found(&[("a", 5), ("b", 5)]), deleted] {
            assert!(!needs_renewal(&current, 1000, 0), "{current:?}");
        }
    }
}
