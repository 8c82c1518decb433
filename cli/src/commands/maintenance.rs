//! The commands for replica repair and background maintenance: `hints`, `exchanges`, `repair`, `accept-loss`
//! and `tasks`.

use std::{collections::BTreeMap, fmt::Write as _, process::ExitCode};

use dynamo_proto::admin::{
    AcceptLossRequest, AcceptLossResponse, ExchangeInfo, ExchangesRequest, ExchangesResponse, HintsRequest,
    HintsResponse, PauseTaskRequest, PreferenceListRequest, RepairRequest, RepairResponse, RingRequest,
    TasksRequest, TasksResponse, admin_client::AdminClient,
};
use serde_json::{Map, Value, json};

use crate::{
    cli::{
        Global, Key,
        admin::{AcceptLoss, Exchanges, Hints, Repair, TaskAction, Tasks},
    },
    commands::fan_out::{self, NodeResult},
    connect::Admin,
    failure::Failure,
    output::{Columns, Output},
    values,
};

pub(crate) async fn hints(global: &Global, options: &Hints, output: Output) -> Result<ExitCode, Failure> {
    let query = |admin: Admin| async move {
        let send = |mut stub: AdminClient<_>, request| async move { stub.hints(request).await };
        admin.call("cannot count the hints", HintsRequest {}, send).await
    };
    let results = fan_out::query(global, options.all, query).await?;
    let json = fan_out::nodes_json(&results, |hints: &HintsResponse| {
        let owners = hints.owners.iter();
        let owners = owners
            .map(|owner| json!({ "member_id": owner.member_id, "hints": owner.hints, "bytes": owner.bytes }));
        object([
            ("hints", owners.collect()),
            ("bytes", hints.bytes.into()),
            ("bytes_max", hints.bytes_max.into()),
            ("declined", hints.declined.into()),
        ])
    });
    output.print(&json, |output| hints_text(&results, output))?;
    Ok(fan_out::exit_code(&results))
}

fn hints_text(results: &[NodeResult<HintsResponse>], output: Output) -> String {
    let mut columns = Columns::new(&["KEPT BY", "FOR", "HINTS", "BYTES"], &[2, 3]);
    let mut notes = String::new();
    for result in results {
        let Ok(hints) = &result.response else { continue };
        for owner in &hints.owners {
            columns.row([
                result.name(),
                owner.member_id.clone(),
                owner.hints.to_string(),
                values::size(owner.bytes),
            ]);
        }
        let usage = format!(
            "{} of {}",
            values::size(hints.bytes),
            values::size(hints.bytes_max)
        );
        let _ = write!(
            notes,
            "\n{}: hints use {usage}, {} declined for lack of space",
            result.name(),
            hints.declined
        );
    }
    output.table(&columns) + &notes + &fan_out::error_lines(results)
}

pub(crate) async fn exchanges(
    global: &Global,
    options: &Exchanges,
    output: Output,
) -> Result<ExitCode, Failure> {
    let query = |admin: Admin| async move {
        let send = |mut stub: AdminClient<_>, request| async move { stub.exchanges(request).await };
        let attempted = "cannot list the exchanges";
        admin.call(attempted, ExchangesRequest {}, send).await
    };
    let results = fan_out::query(global, options.all, query).await?;
    let json = fan_out::nodes_json(&results, |response: &ExchangesResponse| {
        let exchanges = response.exchanges.iter();
        let exchanges = exchanges.map(|exchange| {
            json!({
                "partition": exchange.partition, "member_id": exchange.member_id, "age_ms": exchange.age_ms,
            })
        });
        object([("exchanges", exchanges.collect())])
    });
    output.print(&json, |output| {
        let table = if options.partitions {
            partitions_table(&results)
        } else {
            peers_table(&results)
        };
        output.table(&table) + &fan_out::error_lines(&results)
    })?;
    Ok(fan_out::exit_code(&results))
}

fn partitions_table(results: &[NodeResult<ExchangesResponse>]) -> Columns {
    let mut columns = Columns::new(&["MEMBER", "PARTITION", "WITH", "LAST"], &[1, 3]);
    for result in results {
        for exchange in result.response.iter().flat_map(|response| &response.exchanges) {
            columns.row([
                result.name(),
                exchange.partition.to_string(),
                exchange.member_id.clone(),
                exchange.age_ms.map_or_else(|| "never".to_owned(), age),
            ]);
        }
    }
    columns
}

/// Builds the anti-entropy summary, with one row per pair of members: their shared partitions, how many were
/// never compared, and the age of the oldest exchange.
fn peers_table(results: &[NodeResult<ExchangesResponse>]) -> Columns {
    let header = ["MEMBER", "WITH", "PARTITIONS", "NEVER", "OLDEST"];
    let mut columns = Columns::new(&header, &[2, 3, 4]);
    for result in results {
        let mut peers: BTreeMap<&str, Vec<&ExchangeInfo>> = BTreeMap::new();
        for exchange in result.response.iter().flat_map(|response| &response.exchanges) {
            peers.entry(&exchange.member_id).or_default().push(exchange);
        }
        for (peer, exchanges) in peers {
            let ages = || exchanges.iter().filter_map(|exchange| exchange.age_ms);
            columns.row([
                result.name(),
                peer.to_owned(),
                exchanges.len().to_string(),
                (exchanges.len() - ages().count()).to_string(),
                ages().max().map_or_default(age),
            ]);
        }
    }
    columns
}

/// Formats an age in milliseconds with a single coarse unit, such as `2m`.
pub(super) fn age(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms}ms"),
        s @ 1..=119 => format!("{s}s"),
        s @ 120..=7199 => format!("{}m", s / 60),
        s @ 7200..=172_799 => format!("{}h", s / 3600),
        s => format!("{}d", s / 86_400),
    }
}

pub(crate) async fn repair(global: &Global, options: &Repair, output: Output) -> Result<ExitCode, Failure> {
    let admin = Admin::connect_any(global).await?;
    let number = options.target.parse::<u32>().ok();
    let (partition, primaries) = match number.filter(|_| !options.key && !options.hex) {
        Some(partition) => (partition, vec![owner(&admin, partition).await?]),
        None => primaries(global, options, &admin).await?,
    };
    let peers = fan_out::peers(&admin).await?.peers;
    let reachable = peers.iter().filter(|peer| peer.reachable);
    let addresses: BTreeMap<_, _> = reachable
        .map(|peer| (peer.member_id.as_str(), peer.admin_address.as_str()))
        .collect();
    // For a partition number, only the owner is known. If it is unreachable, try the connected node, which
    // may be another primary.
    let found = primaries
        .iter()
        .find_map(|member| Some((member.as_str(), *addresses.get(member.as_str())?)));
    let (member, node) = match found {
        Some((member, address)) => (member, fan_out::connect_to_member(global, address).await?),
        None => ("", admin),
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.repair(request).await };
    let attempted = format!("cannot repair partition {partition}");
    let reply: RepairResponse = node.call(attempted, RepairRequest { partition }, send).await?;
    let json = json!({
        "partition": partition, "asked": member, "admin_address": node.address, "exchanged": reply.exchanged,
        "failed": reply.failed, "keys_pulled": reply.keys_pulled, "keys_pushed": reply.keys_pushed,
    });
    output.print(&json, |_| {
        let mut text = format!(
            "partition {partition}: {} keys pulled and {} pushed by {}",
            reply.keys_pulled,
            reply.keys_pushed,
            if member.is_empty() { &node.address } else { member },
        );
        if !reply.exchanged.is_empty() {
            let _ = write!(text, "\nexchanged with {}", reply.exchanged.join(", "));
        }
        for failed in &reply.failed {
            let _ = write!(text, "\nnot exchanged: {failed}");
        }
        text
    })?;
    Ok(if reply.failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

pub(crate) async fn accept_loss(
    global: &Global,
    options: &AcceptLoss,
    output: Output,
) -> Result<ExitCode, Failure> {
    let admin = Admin::connect_any(global).await?;
    let request = AcceptLossRequest {
        partitions: options.partitions.clone(),
        everywhere: true,
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.accept_loss(request).await };
    let reply = admin.call("cannot accept the loss", request, send).await?;
    let unreached = reply.unreached.iter();
    let json = json!({
        "admin_address": admin.address,
        "accepted": reply.accepted,
        "unreached": unreached
            .map(|member| json!({ "member_id": member.member_id, "error": member.error }))
            .collect::<Value>(),
    });
    output.print(&json, |_| accepted_text(&reply))?;
    Ok(ExitCode::SUCCESS)
}

fn accepted_text(reply: &AcceptLossResponse) -> String {
    let mut text = match reply.accepted.len() {
        0 => "No member waits for lost data in these partitions. Nothing was changed.".to_owned(),
        count => {
            let phrase = if count == 1 {
                "partition no longer waits"
            } else {
                "partitions no longer wait"
            };
            format!(
                "{count} {phrase} for lost data. The members now merge their remaining copies; then the \
                 keys can be read again.\nData that is in no copy is lost. `dynamoctl status` shows when \
                 all keys can be read."
            )
        }
    };
    for member in &reply.unreached {
        let _ = write!(text, "\nnot reached: {}: {}", member.member_id, member.error);
    }
    text
}

/// Returns the first primary of a partition, which is the owner of its token.
async fn owner(admin: &Admin, partition: u32) -> Result<String, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move { stub.ring(request).await };
    let reply = admin.call("cannot read the ring", RingRequest {}, send).await?;
    let ring = reply.ring.unwrap_or_default();
    let owner = ring.owners.get(partition as usize);
    let member = owner.and_then(|owner| ring.members.get(*owner as usize));
    member.map(|member| member.member_id.clone()).ok_or_else(|| {
        Failure::new(
            format!("cannot repair partition {partition}"),
            format!(
                "no such partition: the ring has the partitions 0 to {}",
                ring.owners.len().saturating_sub(1)
            ),
        )
        .hint("for a key that looks like a number, pass --key")
    })
}

async fn primaries(global: &Global, options: &Repair, admin: &Admin) -> Result<(u32, Vec<String>), Failure> {
    let key = Key {
        key: options.target.clone(),
        hex: options.hex,
    };
    let key = key.bytes()?;
    let attempted = format!("cannot get the preference list of {:?}", values::show(&key));
    let request = PreferenceListRequest {
        bucket: global.bucket.clone(),
        key,
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.preference_list(request).await };
    let list = admin.call(attempted, request, send).await?;
    let primaries = list
        .entries
        .into_iter()
        .filter(|entry| entry.primary && entry.reachable);
    Ok((list.partition, primaries.map(|entry| entry.member_id).collect()))
}

/// The name of the task `gc` in the protocol and in JSON output.
const GC_TASK: &str = "reap";

pub(crate) async fn tasks(global: &Global, options: &Tasks, output: Output) -> Result<ExitCode, Failure> {
    let change = match &options.action {
        None => None,
        Some(TaskAction::Pause { name }) => Some((name, true)),
        Some(TaskAction::Resume { name }) => Some((name, false)),
    };
    let query = |admin: Admin| async move {
        if let Some((name, paused)) = change {
            let request = PauseTaskRequest {
                name: if name == "gc" { GC_TASK } else { name }.to_owned(),
                paused,
            };
            let send = |mut stub: AdminClient<_>, request| async move { stub.pause_task(request).await };
            let action = if paused { "pause" } else { "resume" };
            admin
                .call(format!("cannot {action} {name:?}"), request, send)
                .await?;
        }
        let send = |mut stub: AdminClient<_>, request| async move { stub.tasks(request).await };
        admin.call("cannot list the tasks", TasksRequest {}, send).await
    };
    let results = fan_out::query(global, options.all, query).await?;
    let json = fan_out::nodes_json(&results, tasks_json);
    output.print(&json, |output| tasks_text(&results, output))?;
    Ok(fan_out::exit_code(&results))
}

pub(super) fn tasks_json(response: &TasksResponse) -> Map<String, Value> {
    let tasks = response.tasks.iter();
    let tasks =
        tasks.map(|task| json!({ "name": task.name, "paused": task.paused, "operations": task.operations }));
    object([
        ("tasks", tasks.collect()),
        ("foreground_p99_us", response.foreground_p99_us.into()),
        ("operations_per_s", response.operations_per_s.into()),
    ])
}

fn tasks_text(results: &[NodeResult<TasksResponse>], output: Output) -> String {
    let mut columns = Columns::new(&["MEMBER", "TASK", "STATE", "OPERATIONS"], &[3]);
    let mut notes = String::new();
    for result in results {
        let Ok(response) = &result.response else { continue };
        for task in &response.tasks {
            columns.row([
                result.name(),
                task.name.replace(GC_TASK, "gc"),
                if task.paused { "paused" } else { "runs" }.to_owned(),
                task.operations.to_string(),
            ]);
        }
        let _ = write!(
            notes,
            "\n{}: background tasks are limited to {} operations a second; client requests' p99 latency is \
             {:.1} ms",
            result.name(),
            response.operations_per_s,
            response.foreground_p99_us as f64 / 1000.0,
        );
    }
    output.table(&columns) + &notes + &fan_out::error_lines(results)
}

fn object<const N: usize>(fields: [(&str, Value); N]) -> Map<String, Value> {
    fields
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_formatted_with_a_single_unit() {
        let ages = [
            (5, "5ms"),
            (119_000, "119s"),
            (120_000, "2m"),
            (7_200_000, "2h"),
            (172_800_000, "2d"),
        ];
        for (ms, text) in ages {
            assert_eq!(age(ms), text);
        }
    }
}
