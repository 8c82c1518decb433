//! The `bucket` command, which manages bucket policies, and `locate`, which finds the copies of a key.

use std::{collections::BTreeSet, process::ExitCode};

use dynamo_proto::{
    admin::{
        Bucket as Policy, BucketLimits, DeleteBucketPolicyRequest, ListBucketsResponse, LocateRequest,
        LocateResponse, QuotaUsage, SetBucketRequest, SetBucketResponse,
        admin_client::AdminClient,
        bucket::{Conflict as WireConflict, ReadRepair as WireReadRepair},
    },
    v1::{BucketCount, located_copy::Role},
};
use serde_json::{Value, json};

use super::{
    contents::{self, BucketCounts},
    policies,
};
use crate::{
    cli::{
        Global,
        admin::{
            Bucket, BucketAction, BucketDeletePolicy, BucketEnsure, BucketSet, Conflict, Locate, ReadRepair,
            ttl_ms,
        },
    },
    connect::{self, Admin},
    failure::Failure,
    output::{Columns, Output},
    values,
};

/// The number of attempts to set a policy that is changed concurrently.
const SET_ATTEMPTS: u32 = 10;

pub(crate) async fn bucket(global: &Global, options: &Bucket, output: Output) -> Result<ExitCode, Failure> {
    match &options.action {
        BucketAction::Ensure(spec) => ensure(global, spec, output).await,
        BucketAction::Drop(dropped) => return contents::drop(global, dropped, output).await,
        BucketAction::DeletePolicy(options) => delete_policy(global, options, output).await,
        BucketAction::List { no_count } => {
            let (admin, listing) = policies::list(global).await?;
            if listing.is_isolated {
                output.note(&format!("warning: {}", policies::describe_isolation(&admin)));
            }
            let ListBucketsResponse {
                buckets,
                limits,
                stored_buckets,
                usage,
                ..
            } = listing;
            let policies = with_defaults(buckets, limits.iter().map(|limits| &limits.bucket));
            let counted = if *no_count {
                None
            } else {
                let visible = with_defaults(policies.clone(), stored_buckets.iter());
                contents::count_permitted(&admin, &visible, output).await?
            };
            let Some(contents) = counted else {
                let buckets = policies.iter().map(|policy| policy_json(policy, &limits));
                let json = json!({ "buckets": buckets.collect::<Vec<_>>() });
                return output
                    .print(&json, |output| table(&policies, &limits, output))
                    .map(|()| ExitCode::SUCCESS);
            };
            let listed = with_contents(policies, &contents);
            let buckets = listed.iter().map(|(policy, count)| {
                let mut json = policy_json(policy, &limits);
                json["keys"] = count.keys.into();
                json["deleted"] = count.deleted.into();
                json["bytes"] = count.bytes.into();
                json
            });
            output.print(&json!({ "buckets": buckets.collect::<Vec<_>>() }), |output| {
                let table = full_table(&listed, &limits, output);
                format!(
                    "{table}{}{}",
                    quota_notes(&listed, &limits, &usage),
                    contents.caveats()
                )
            })
        }
        BucketAction::Set(set) => retry_if_changed(|| set_policy(global, set, output)).await,
    }
    .map(|()| ExitCode::SUCCESS)
}

/// Sets a policy. Fails with `BUCKET_CHANGED` if the policy has changed since it was listed.
pub(super) async fn set_if_unchanged(
    admin: &Admin,
    request: SetBucketRequest,
) -> Result<SetBucketResponse, Failure> {
    let name = request.bucket.as_ref().map_or("", |policy| policy.name.as_str());
    let attempted = format!("cannot set the bucket {name:?}");
    let sets_limits = request.limits.is_some();
    let send = |mut stub: AdminClient<_>, request| async move {
        stub.set_bucket(dynamo_proto::require_listed_version(request))
            .await
    };
    let reply = admin.call(&attempted, request, send).await?;
    // A node that does not know limits applies the rest of the request.
    if sets_limits && reply.limits.is_none() {
        return Err(Failure::older_release(attempted));
    }
    Ok(reply)
}

/// Repeats `attempt`, which lists and sets a policy, while it fails with `BUCKET_CHANGED`.
pub(super) async fn retry_if_changed<T, F>(attempt: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let mut count = 1;
    loop {
        match Box::pin(attempt()).await {
            Err(failure) if failure.is_bucket_changed() && count < SET_ATTEMPTS => count += 1,
            result => return result,
        }
    }
}

/// Lists the policy, applies the options, and writes the result unless the policy has changed in between.
async fn set_policy(global: &Global, set: &BucketSet, output: Output) -> Result<(), Failure> {
    let (admin, listed) = policies::list(global).await?;
    if listed.is_isolated {
        output.note(&format!("warning: {}", policies::describe_isolation(&admin)));
    }
    let limits = apply_limit_options(&listed.limits, set);
    if limits.is_some() && !listed.supports_limits {
        return Err(Failure::older_release(format!(
            "cannot set the bucket {:?}",
            set.name
        )));
    }
    let current = listed.buckets.into_iter().find(|policy| policy.name == set.name);
    let had_ttl = current.as_ref().is_some_and(|policy| policy.ttl_ms > 0);
    let bucket = Some(apply_options(current.unwrap_or_default(), set));
    let reply = set_if_unchanged(&admin, SetBucketRequest { bucket, limits }).await?;
    let (policy, limits) = (reply.bucket.unwrap_or_default(), reply.limits.as_slice());
    if had_ttl && policy.ttl_ms == 0 {
        output.note("warning: each stored value still expires unless it is written again");
    }
    let mut json = policy_json(&policy, limits);
    json["unreached"] = reply.unreached.clone().into();
    output.print(&json, |output| {
        let table = table(std::slice::from_ref(&policy), limits, output);
        if reply.unreached.is_empty() {
            return table;
        }
        let names = reply.unreached.join(", ");
        format!(
            "{table}\nnot reached: {names}; these members use the old policy until they receive \
             the new one"
        )
    })
}

async fn delete_policy(global: &Global, options: &BucketDeletePolicy, output: Output) -> Result<(), Failure> {
    let name = &options.name;
    if !options.force {
        // Waits for the other regions' keys. The node rejects the request if a link is then unhealthy.
        let _ = super::region::unreplicated::check(global).await;
    }
    let request = DeleteBucketPolicyRequest {
        name: name.clone(),
        force: options.force,
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.delete_bucket_policy(request).await };
    let attempted = format!("cannot delete the policy of bucket {name:?}");
    let (admin, _) = policies::list(global).await?;
    let reply = admin.call(attempted, request, send).await?;
    let json = json!({
        "name": name, "existed": reply.existed, "unreached": reply.unreached,
        "slot_held_until": reply.slot_held_until,
    });
    output.print(&json, |_| {
        let mut lines = vec![if reply.existed {
            format!("deleted the policy of bucket {name:?}")
        } else {
            format!("bucket {name:?} has no policy")
        }];
        if !reply.unreached.is_empty() {
            let names = reply.unreached.join(", ");
            lines.push(format!(
                "not reached: {names}; these members use the old policy until they reconnect"
            ));
        }
        if !reply.slot_held_until.is_empty() {
            let condition = &reply.slot_held_until;
            lines.push(format!(
                "the deleted policy counts towards the limit of policies until {condition}"
            ));
        }
        lines.join("\n")
    })
}

async fn ensure(global: &Global, spec: &BucketEnsure, output: Output) -> Result<(), Failure> {
    use dynamo_client::Conflict as Rule;
    let conflict = match spec.conflict {
        Conflict::Siblings => Rule::Siblings,
        Conflict::Lww => Rule::LastWriteWins,
        Conflict::Counter => Rule::Counter,
        Conflict::Set => Rule::Set,
        Conflict::Map => Rule::Map,
        Conflict::Flag => Rule::Flag,
        Conflict::Register => Rule::Register,
    };
    let name = &spec.name;
    let client = connect::privileged_client(global).await?.with_bucket(name);
    let ensured = client.ensure_bucket_and_get_ttl(conflict, spec.ttl.0).await;
    let ttl =
        ensured.map_err(|error| Failure::client(format!("cannot ensure the bucket {name:?}"), &error))?;
    let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    output.print(&json!({ "name": name, "ttl_ms": ttl_ms }), |_| {
        if ttl == spec.ttl.0 {
            return format!("the bucket {name:?} has this policy");
        }
        let ttl_text = ttl_ms.map_or_else(|| "never".to_owned(), values::show_ttl);
        format!(
            "warning: the bucket {name:?} has the requested conflict rule, but keeps its TTL ({ttl_text}), \
             which differs from --ttl; to change it, run `dynamoctl bucket set {name} --ttl DURATION`"
        )
    })
}

/// Appends the default policy for each of `names` that has no policy.
pub(super) fn with_defaults<'a>(
    mut policies: Vec<Policy>,
    names: impl Iterator<Item = &'a String>,
) -> Vec<Policy> {
    let mut known: BTreeSet<String> = policies.iter().map(|policy| policy.name.clone()).collect();
    for name in names {
        if known.insert(name.clone()) {
            policies.push(Policy {
                name: name.clone(),
                conflict: WireConflict::Siblings.into(),
                read_repair: WireReadRepair::Async.into(),
                ..Policy::default()
            });
        }
    }
    policies
}

/// Pairs policies with counts, for every bucket that has a policy or any keys.
fn with_contents(policies: Vec<Policy>, contents: &BucketCounts) -> Vec<(Policy, BucketCount)> {
    let with_count = |policy: Policy| {
        let count = contents.buckets.get(&policy.name).cloned().unwrap_or_default();
        (policy, count)
    };
    let mut all = with_defaults(policies, contents.buckets.keys());
    all.sort_by(|left, right| left.name.cmp(&right.name));
    all.into_iter().map(with_count).collect()
}

/// Returns a line for each bucket that has reached its quota, by its count or by the node's `usage`, which
/// includes the buckets that share the quota. Each line starts with a newline.
fn quota_notes(listed: &[(Policy, BucketCount)], limits: &[BucketLimits], usage: &[QuotaUsage]) -> String {
    let notes = listed.iter().filter_map(|(policy, count)| {
        let (_, quota) = find_limits(limits, &policy.name);
        let usage = usage.iter().find(|usage| usage.bucket == policy.name);
        let is_full = quota > 0 && count.bytes.max(usage.map_or(0, |usage| usage.used_bytes)) >= quota;
        is_full.then(|| format!("\nbucket {:?} has reached its quota", policy.name))
    });
    notes.collect()
}

/// Returns the request rate limit and the storage quota of a bucket, with 0 for unlimited.
fn find_limits(all: &[BucketLimits], bucket: &str) -> (u64, u64) {
    let limits = all.iter().find(|limits| limits.bucket == bucket);
    limits.map_or((0, 0), |limits| {
        (limits.requests_per_second, limits.storage_bytes)
    })
}

/// Returns the bucket's limits after `bucket set`, or `None` if the command has no option for a limit.
fn apply_limit_options(current: &[BucketLimits], set: &BucketSet) -> Option<BucketLimits> {
    let (rate, quota) = find_limits(current, &set.name);
    (set.rate_limit.is_some() || set.storage_quota.is_some()).then(|| BucketLimits {
        bucket: set.name.clone(),
        requests_per_second: set.rate_limit.unwrap_or(rate),
        storage_bytes: set.storage_quota.unwrap_or(quota),
    })
}

/// Applies the options of `bucket set` to `policy`. Omitted options keep their values.
fn apply_options(mut policy: Policy, set: &BucketSet) -> Policy {
    policy.name.clone_from(&set.name);
    if let Some(conflict) = set.conflict {
        policy.set_conflict(match conflict {
            Conflict::Siblings => WireConflict::Siblings,
            Conflict::Lww => WireConflict::Lww,
            Conflict::Counter => WireConflict::Counter,
            Conflict::Set => WireConflict::Set,
            Conflict::Map => WireConflict::Map,
            Conflict::Flag => WireConflict::Flag,
            Conflict::Register => WireConflict::Register,
        });
    }
    if let Some(read_repair) = set.read_repair {
        policy.set_read_repair(match read_repair {
            ReadRepair::Async => WireReadRepair::Async,
            ReadRepair::Blocking => WireReadRepair::Blocking,
            ReadRepair::Off => WireReadRepair::Off,
        });
    }
    policy.ttl_ms = set.ttl.map_or(policy.ttl_ms, ttl_ms);
    policy.replicas = set.n.unwrap_or(policy.replicas);
    policy.read_quorum = set.r.unwrap_or(policy.read_quorum);
    policy.write_quorum = set.w.unwrap_or(policy.write_quorum);
    policy
}

/// Returns the `bucket set` options that turn policy `current` into `desired`, or `None` if they are
/// equivalent.
pub(super) fn diff_as_flags(current: &Policy, desired: &Policy) -> Option<String> {
    let ttl = match desired.ttl_ms {
        0 => "never".to_owned(),
        ttl_ms => values::show_ttl(ttl_ms),
    };
    let choices = [
        (
            conflict(current) != conflict(desired),
            "--conflict",
            conflict(desired).to_owned(),
        ),
        (
            read_repair(current) != read_repair(desired),
            "--read-repair",
            read_repair(desired).to_owned(),
        ),
        (current.ttl_ms != desired.ttl_ms, "--ttl", ttl),
        (
            current.replicas != desired.replicas,
            "-n",
            desired.replicas.to_string(),
        ),
        (
            current.read_quorum != desired.read_quorum,
            "-r",
            desired.read_quorum.to_string(),
        ),
        (
            current.write_quorum != desired.write_quorum,
            "-w",
            desired.write_quorum.to_string(),
        ),
    ];
    let flags = choices.into_iter().filter(|(differs, ..)| *differs);
    let flags: Vec<String> = flags.map(|(_, name, value)| format!(" {name} {value}")).collect();
    (!flags.is_empty()).then(|| flags.concat())
}

/// Returns the name of the policy's conflict rule, as accepted by `--conflict`.
pub(super) fn conflict(policy: &Policy) -> &'static str {
    match policy.conflict() {
        WireConflict::Unspecified | WireConflict::Siblings => "siblings",
        WireConflict::Lww => "lww",
        WireConflict::Counter => "counter",
        WireConflict::Set => "set",
        WireConflict::Map => "map",
        WireConflict::Flag => "flag",
        WireConflict::Register => "register",
    }
}

fn read_repair(policy: &Policy) -> &'static str {
    match policy.read_repair() {
        WireReadRepair::Unspecified | WireReadRepair::Async => "async",
        WireReadRepair::Blocking => "blocking",
        WireReadRepair::Off => "off",
    }
}

pub(super) fn policy_json(policy: &Policy, limits: &[BucketLimits]) -> Value {
    let (rate, quota) = find_limits(limits, &policy.name);
    json!({
        "name": policy.name, "conflict": conflict(policy), "read_repair": read_repair(policy),
        "ttl_ms": policy.ttl_ms, "replicas": policy.replicas, "read_quorum": policy.read_quorum,
        "write_quorum": policy.write_quorum, "version": policy.version,
        "requests_per_second": rate, "storage_bytes": quota,
    })
}

const HEADER: [&str; 8] = [
    "BUCKET",
    "CONFLICT",
    "READ REPAIR",
    "TTL",
    "N",
    "R",
    "W",
    "VERSION",
];
const RIGHT_ALIGNED: [usize; 5] = [3, 4, 5, 6, 7];

/// Returns the headers of the limits' columns. They come last, and only if a bucket has limits, so that the
/// other columns keep their positions.
fn limit_header(limits: &[BucketLimits]) -> &'static [&'static str] {
    let is_limited = |limits: &BucketLimits| limits.requests_per_second > 0 || limits.storage_bytes > 0;
    if limits.iter().any(is_limited) {
        &["RATE LIMIT", "QUOTA"]
    } else {
        &[]
    }
}

/// Returns a bucket's cells under [`limit_header`].
fn limit_cells(limits: &[BucketLimits], bucket: &str) -> impl Iterator<Item = String> {
    let (rate, quota) = find_limits(limits, bucket);
    let cells = [
        (rate > 0).then(|| format!("{rate}/s")),
        (quota > 0).then(|| values::size(quota)),
    ];
    let cells = cells.into_iter().take(limit_header(limits).len());
    cells.map(Option::unwrap_or_default)
}

fn table(policies: &[Policy], limits: &[BucketLimits], output: Output) -> String {
    let header = [&HEADER[..], limit_header(limits)].concat();
    let mut columns = Columns::new(&header, &[&RIGHT_ALIGNED[..], &[8, 9]].concat());
    for policy in policies {
        columns.row(row(policy).into_iter().chain(limit_cells(limits, &policy.name)));
    }
    output.table(&columns)
}

fn full_table(listed: &[(Policy, BucketCount)], limits: &[BucketLimits], output: Output) -> String {
    let header = [&HEADER[..], &["KEYS", "DELETED", "SIZE"], limit_header(limits)].concat();
    let mut columns = Columns::new(&header, &[&RIGHT_ALIGNED[..], &[8, 9, 10, 11, 12]].concat());
    for (policy, count) in listed {
        let numbers = [
            count.keys.to_string(),
            count.deleted.to_string(),
            values::size(count.bytes),
        ];
        let cells = row(policy).into_iter().chain(numbers);
        columns.row(cells.chain(limit_cells(limits, &policy.name)));
    }
    output.table(&columns)
}

fn row(policy: &Policy) -> [String; 8] {
    let number = |number: u32| {
        if number == 0 {
            String::new()
        } else {
            number.to_string()
        }
    };
    [
        policy.name.clone(),
        conflict(policy).to_owned(),
        read_repair(policy).to_owned(),
        values::show_ttl(policy.ttl_ms),
        number(policy.replicas),
        number(policy.read_quorum),
        number(policy.write_quorum),
        policy.version.to_string(),
    ]
}

pub(crate) async fn locate(global: &Global, options: &Locate, output: Output) -> Result<(), Failure> {
    let key = options.key.bytes()?;
    let attempted = format!("cannot locate {:?}", values::show(&key));
    let request = LocateRequest {
        bucket: global.bucket.clone(),
        key,
        ttl: options.ttl,
    };
    let admin = Admin::connect_any(global).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.locate(request).await };
    let reply: LocateResponse = admin.call(attempted, request, send).await?;
    let role = |role: Role| match role {
        Role::Unspecified => "unknown",
        Role::Primary => "primary",
        Role::Hint => "hint",
        Role::Stray => "stray",
    };
    let copies = reply.copies.iter().map(|copy| {
        json!({
            "member_id": copy.member_id, "role": role(copy.role()), "hint_for": copy.hint_for,
            "digest": format!("{:016x}", copy.digest), "siblings": copy.siblings, "deleted": copy.deleted,
        })
    });
    let json = json!({ "asked": reply.asked, "copies": copies.collect::<Vec<_>>() });
    output.print(&json, |output| {
        let header = ["MEMBER", "ROLE", "FOR", "DIGEST", "SIBLINGS", "DELETED"];
        let mut columns = Columns::new(&header, &[4]);
        for copy in &reply.copies {
            columns.row([
                copy.member_id.clone(),
                role(copy.role()).to_owned(),
                copy.hint_for.clone(),
                format!("{:016x}", copy.digest),
                copy.siblings.to_string(),
                if copy.deleted { "yes" } else { "no" }.to_owned(),
            ]);
        }
        let (copies, asked) = (reply.copies.len(), reply.asked);
        format!(
            "{}\n{copies} copies, {asked} members asked",
            output.table(&columns)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::Ttl;

    #[test]
    fn unspecified_policy_fields_are_unchanged() {
        let before = Policy {
            name: "b".to_owned(),
            conflict: WireConflict::Lww.into(),
            replicas: 3,
            ttl_ms: 60_000,
            version: 4,
            ..Policy::default()
        };
        let mut set = BucketSet {
            name: "b".to_owned(),
            conflict: None,
            read_repair: Some(ReadRepair::Blocking),
            ttl: None,
            n: None,
            r: Some(1),
            w: None,
            rate_limit: None,
            storage_quota: None,
        };
        let after = apply_options(before.clone(), &set);
        let mut expected = before;
        expected.set_read_repair(WireReadRepair::Blocking);
        expected.read_quorum = 1;
        assert_eq!(after, expected);
        set.ttl = Some(Ttl(None));
        assert_eq!(apply_options(after, &set).ttl_ms, 0);
    }

    #[test]
    fn policy_differences_are_formatted_as_command_line_flags() {
        let current = Policy {
            ttl_ms: 60_000,
            write_quorum: 1,
            ..Policy::default()
        };
        let mut desired = Policy::default();
        desired.set_conflict(WireConflict::Siblings);
        assert_eq!(diff_as_flags(&Policy::default(), &desired), None);
        desired.set_conflict(WireConflict::Lww);
        assert_eq!(
            diff_as_flags(&current, &desired).as_deref(),
            Some(" --conflict lww --ttl never -w 0")
        );
    }
}
