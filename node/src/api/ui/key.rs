//! Looks up a key's replicas and their versions.

use dynamo_core::{
    types::MemberId,
    version::{Dot, KeyState, Sibling},
};
use dynamo_proto::v1::located_copy::Role;
use dynamo_storage::DataKey;
use futures::future::join_all;

use super::{
    json::{KeyJson, KeyQuery, Number, ReplicaJson, VersionJson},
    text::{decode_prefix, encode_hex},
};
use crate::{
    api::{Api, request::Operation},
    cluster::ActiveRings,
    config::REQUEST_TIMEOUT_MS_MAX,
    coordinator::locate,
    deadline::Deadline,
    failure::Failure,
    messages::convert,
    replica::LocalReplica,
    security::Requester,
};

/// The maximum number of bytes of a value that the web UI shows. Longer values are truncated.
const SHOWN_BYTES_MAX: usize = 4 << 10;

/// The result of reading the key from one member.
struct MemberRead {
    member: MemberId,
    role: Role,
    hint_for: String,
    state: Result<Option<KeyState>, String>,
}

/// Looks a key up as an anonymous reader, because the page has no login.
///
/// # Errors
/// INVALID_ARGUMENT for a malformed query; UNAVAILABLE while this node is not serving. Also fails if the node
/// would reject an anonymous get of the key.
pub(super) async fn find(api: &Api, body: &[u8]) -> Result<KeyJson, Failure> {
    let query: KeyQuery = serde_json::from_slice(body)
        .map_err(|error| Failure::invalid(format!("cannot parse the request body: {error}")))?;
    let key = parse_key(&query)?;
    let anonymous = Requester::from_connection(None);
    let deadline = Deadline::from_timeout(None, REQUEST_TIMEOUT_MS_MAX);
    let copies = read_copies(api, &key, query.everywhere);
    Operation::new(api, &anonymous, deadline)
        .inspect(key.bucket(), &key.key(), copies)
        .await
}

/// Reads the key from its primaries. Also searches the fallback nodes if a primary does not respond, or all
/// members if `everywhere` is set.
async fn read_copies(api: &Api, key: &DataKey, everywhere: bool) -> Result<KeyJson, Failure> {
    let rings = api.cluster.serving_rings()?;
    let candidates = api.cluster.get_candidates(&rings, key)?;
    let primaries = candidates.primaries.into_iter();
    let primaries: Vec<MemberId> = primaries.map(|candidate| candidate.member).collect();
    let reads = primaries.iter().cloned();
    let reads =
        reads.map(|member| read_replica(&api.replica, &rings, key, member, Role::Primary, String::new()));
    let mut results = join_all(reads).await;

    let others: Vec<MemberId> = if everywhere {
        let entries = api.cluster.visible_entries().into_iter();
        entries.map(|entry| entry.member).collect()
    } else if results.iter().any(|read| read.state.is_err()) {
        // Fallback nodes may hold hints.
        let fallbacks = candidates.fallbacks.into_iter();
        fallbacks.map(|candidate| candidate.member).collect()
    } else {
        Vec::new()
    };
    let others = others.into_iter().filter(|member| !primaries.contains(member));
    let located = locate::query_members(&api.replica, others.collect(), key).await;
    let located = located.into_iter().filter_map(|copy| {
        let member = MemberId::new(copy.member_id.clone()).ok()?;
        Some(read_replica(
            &api.replica,
            &rings,
            key,
            member,
            copy.role(),
            copy.hint_for,
        ))
    });
    results.extend(join_all(located).await);

    let zone = |member: &MemberId| {
        let entry = api.cluster.membership.entry(member);
        entry.map_or_default(|entry| entry.zone.to_string())
    };
    let with_values = super::mode(api).shows_values();
    Ok(KeyJson {
        partition: rings.partition_of(key).0,
        copies: replicas_to_json(&results, zone, api.cluster.clock.expired_until_ms(), with_values),
    })
}

/// Parses the key, which is given either as text or in hexadecimal.
fn parse_key(query: &KeyQuery) -> Result<DataKey, Failure> {
    let key = match (&query.key, &query.key_hex) {
        (Some(text), None) => text.as_bytes().to_vec(),
        (None, Some(digits)) => decode_hex(digits).ok_or_else(|| {
            Failure::invalid("key_hex must have two hexadecimal digits for each byte of the key")
        })?,
        _ => return Err(Failure::invalid("set exactly one of `key` and `key_hex`")),
    };
    convert::record_key(&query.bucket, &key)
}

fn decode_hex(digits: &str) -> Option<Vec<u8>> {
    let digits = digits.chars().map(|digit| Some(digit.to_digit(16)? as u8));
    let digits = digits.collect::<Option<Vec<u8>>>()?;
    let pairs = digits.chunks(2).map(|pair| match pair {
        [high, low] => Some(high << 4 | low),
        _ => None,
    });
    pairs.collect()
}

async fn read_replica(
    replica: &LocalReplica,
    rings: &ActiveRings,
    key: &DataKey,
    member: MemberId,
    role: Role,
    hint_for: String,
) -> MemberRead {
    let state = replica
        .read_from_member(rings, key, &member, role != Role::Primary)
        .await;
    MemberRead {
        member,
        role,
        hint_for,
        state,
    }
}

fn replicas_to_json(
    results: &[MemberRead],
    zone: impl Fn(&MemberId) -> String,
    wall_ms: u64,
    with_values: bool,
) -> Vec<ReplicaJson> {
    let states = results
        .iter()
        .filter_map(|read| read.state.as_ref().ok()?.as_ref());
    let mut dots: Vec<Dot> = states
        .flat_map(|state| state.siblings().keys().copied())
        .collect();
    dots.sort_unstable();
    dots.dedup();
    let replica = |read: &MemberRead| {
        let state = read.state.as_ref().ok().and_then(Option::as_ref);
        let siblings = state.into_iter().flat_map(KeyState::siblings);
        let versions = siblings.map(|(dot, sibling)| {
            let live = state.is_some_and(|state| state.is_live(sibling, wall_ms));
            version_to_json(dot, sibling, live, wall_ms, with_values)
        });
        let is_superseded = |dot: &&Dot| {
            state.is_some_and(|state| state.seen().contains(dot) && !state.siblings().contains_key(*dot))
        };
        ReplicaJson {
            member: read.member.to_string(),
            zone: zone(&read.member),
            role: match read.role {
                Role::Primary => "primary",
                Role::Hint => "hint",
                Role::Stray | Role::Unspecified => "stray",
            },
            hint_for: read.hint_for.clone(),
            versions: read.state.is_ok().then(|| versions.collect()),
            replaced: dots.iter().filter(is_superseded).map(format_dot).collect(),
            error: read.state.as_ref().err().map(|error| error.replace('_', " ")),
        }
    };
    results.iter().map(replica).collect()
}

fn format_dot(dot: &Dot) -> String {
    format!(
        "{:016x}/{}/{}",
        dot.actor.incarnation, dot.actor.epoch, dot.counter
    )
}

fn version_to_json(dot: &Dot, sibling: &Sibling, live: bool, wall_ms: u64, with_values: bool) -> VersionJson {
    let value = sibling.value().filter(|_| live && with_values);
    let (text, hex) = value.map_or_default(|value| preview(value));
    VersionJson {
        dot: format_dot(dot),
        bytes: Number(sibling.value().map_or(0, |value| value.len() as u64)),
        age_ms: wall_ms.saturating_sub(sibling.stamp.ms()),
        deleted: !live,
        text,
        hex,
    }
}

/// Returns the start of a value as `(text, hex)`: as text if it is printable UTF-8, otherwise in hexadecimal.
fn preview(value: &[u8]) -> (Option<String>, Option<String>) {
    let prefix = &value[..value.len().min(SHOWN_BYTES_MAX)];
    let text = decode_prefix(prefix, prefix.len() < value.len());
    let is_unprintable = |c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r');
    if let Some(text) = text.filter(|text| !text.contains(is_unprintable)) {
        return (Some(text.to_owned()), None);
    }
    (None, Some(encode_hex(prefix)))
}

#[cfg(test)]
mod tests;
