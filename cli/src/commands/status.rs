//! The `status` command, which shows node state, cluster availability and replication with other regions.

use std::{collections::HashSet, process::ExitCode};

use dynamo_core::{
    formats::FORMATS_MIN,
    health::{CERTIFICATE_WARNING_S, Condition, Conditions},
};
use dynamo_proto::admin::{
    Availability, DataStatus, StatusRequest, StatusResponse, admin_client::AdminClient,
    status_response::State,
};
use dynamo_proto::{brief, health};
use serde_json::{Map, Value, json};

use crate::{
    cli::{Global, Status},
    commands::{
        fan_out::{self, NodeResult},
        majority::{self, Candidates},
    },
    connect::{Admin, with_connection_options},
    failure::{FULL_RESTART, Failure},
    output::{Columns, Output},
    values,
};

mod availability;

mod quotas;

mod restore;

pub(super) mod regions;

mod security;

/// Prints the status. The exit code is 1 if a node is unreachable, outside the ring or [counts as
/// down](Conditions::is_down), or if some keys cannot be read or written.
/// A link to another region affects it only while this region rejects reads, as it does
/// during its initial copy. A bucket over its quota does not affect it.
pub(crate) async fn status(global: &Global, options: &Status, output: Output) -> Result<ExitCode, Failure> {
    let mut results = Box::pin(query(global, options.all)).await?;
    for result in &mut results {
        if let Ok(status) = &result.response {
            result.member.clone_from(&status.member_id);
        }
    }
    if results.iter().any(|result| result.response.is_err()) {
        fill_from_relay(global, &mut results).await?;
    }
    let statuses = || results.iter().filter_map(|result| result.response.as_ref().ok());
    let (worst, shown) = (worst_availability(statuses()), shown_availability(statuses()));
    let is_valid = |result: &NodeResult<StatusResponse>| {
        let response = result.response.as_ref();
        response.is_ok_and(|status| status.state() == State::Valid && !conditions(status).is_down())
    };
    let replication = regions::collect(global, &results, options.all).await;
    let rejects_reads = replication
        .as_ref()
        .is_some_and(regions::ReplicationReport::rejects_reads);
    let salvage = results.iter().find_map(salvage_summary);
    let is_complete = salvage.is_none();
    let has_quorums = worst.is_none_or(is_available);
    let ready = results.iter().all(is_valid) && has_quorums && is_complete && !rejects_reads;
    let nodes = results.iter().map(|result| result.json(status_json));
    let command = shown.map_or_default(|availability| with_connection_options(global, &availability.command));
    let operator_warning = match global.kubernetes.get() {
        Some(kubernetes) => kubernetes.operator_warning().await,
        None => None,
    };
    let usage = quotas::collect(&results);
    let summary = salvage
        .filter(|_| has_quorums)
        .unwrap_or_else(|| quotas::qualify_summary(available_text(shown), &usage));
    let mut json = json!({
        "ready": ready,
        "available": worst.map(|_| has_quorums && is_complete),
        "summary": summary, "sentence": summary,
        "command": Some(&command).filter(|command| !command.is_empty()),
        "nodes": nodes.collect::<Vec<_>>(),
    });
    if !usage.is_empty() {
        json["quota_warnings"] = usage.iter().map(quotas::json).collect();
    }
    if let Some(warning) = &operator_warning {
        json["warning"] = warning.as_str().into();
    }
    if let Some(replication) = &replication {
        json["regions"] = replication.json();
    }
    output.print(&json, |output| {
        let mut lines = vec![summary.clone()];
        lines.extend((!command.is_empty()).then(|| format!("next: {command}")));
        let restore_note = |result: &NodeResult<StatusResponse>| {
            restore::note(result.response.as_ref().ok()?.data.as_ref()?.restore.as_ref()?)
        };
        lines.extend(results.iter().find_map(restore_note));
        lines.extend(restore::progress_lines(statuses()));
        lines.extend(clock_warnings(&results));
        lines.extend(security::warnings(&results, values::now_ms()));
        lines.extend(usage.iter().map(quotas::warning));
        lines.push(status_text(&results, output));
        lines.extend(
            output
                .is_terminal()
                .then(|| "KEYS and DATA are estimates".to_owned()),
        );
        lines.extend(upgrade_note(statuses()));
        lines.extend(super::forget::notes(statuses()));
        lines.extend(quarantine_notes(&results));
        lines.extend(
            operator_warning
                .iter()
                .map(|warning| format!("warning: {warning}")),
        );
        lines.extend(
            replication
                .iter()
                .map(|report| format!("\n{}", report.text(output))),
        );
        lines.join("\n")
    })?;
    Ok(if ready {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Requests a node's status. With `is_brief`, the node does not query the other members.
pub(super) async fn request_status(admin: Admin, is_brief: bool) -> Result<StatusResponse, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move {
        let request = if is_brief { brief::mark(request) } else { request };
        stub.status(request).await
    };
    admin.call("cannot read the status", StatusRequest {}, send).await
}

/// Returns the statuses of all members, or else that of one given node, preferably not an isolated one.
async fn query(global: &Global, all: bool) -> Result<Vec<NodeResult<StatusResponse>>, Failure> {
    let request = |admin: Admin| request_status(admin, all);
    if !all {
        let is_isolated = |status: &StatusResponse| conditions(status).contains(Condition::Isolated);
        let (admin, status) = majority::query(global, Candidates::Given, request, is_isolated).await?;
        return Ok(vec![NodeResult {
            member: String::new(),
            address: admin.address,
            response: Ok(status),
        }]);
    }
    let mut results = fan_out::query(global, true, request).await?;
    reject_foreign_nodes(global, &mut results).await?;
    results.iter_mut().for_each(reject_other_member);
    let full_status = |address: String| async move {
        request_status(fan_out::connect_to_member(global, &address).await?, false).await
    };
    availability::complete(&mut results, full_status).await;
    Ok(results)
}

/// Replaces the statuses of nodes that belong to another cluster than the selected node with errors.
async fn reject_foreign_nodes(
    global: &Global,
    results: &mut [NodeResult<StatusResponse>],
) -> Result<(), Failure> {
    let cluster_id = |result: &NodeResult<StatusResponse>| {
        Some(result.response.as_ref().ok()?.cluster_id.clone()).filter(|id| !id.is_empty())
    };
    if results
        .iter()
        .filter_map(cluster_id)
        .collect::<HashSet<_>>()
        .len()
        < 2
    {
        return Ok(());
    }
    let own = request_status(Admin::connect_any(global).await?, true)
        .await?
        .cluster_id;
    for result in results {
        if let Some(other) = cluster_id(result).filter(|id| *id != own) {
            result.response = Err(Failure::new(
                format!(
                    "a node of cluster {} responds at its address",
                    values::show_cluster_id(&other)
                ),
                "if that node was bootstrapped by mistake, export any keys that clients have written to it, then delete \
                 its data and run `dynamoctl join`",
            ));
        }
    }
    Ok(())
}

/// Replaces a status with an error if another member has responded at the queried member's address.
fn reject_other_member(result: &mut NodeResult<StatusResponse>) {
    if let Ok(status) = &result.response
        && !result.member.is_empty()
        && !status.member_id.is_empty()
        && status.member_id != result.member
    {
        result.response = Err(Failure::new(
            format!("{} responds at its address", status.member_id),
            "if both members are running, correct the --advertise-host of one of them",
        ));
    }
}

/// Fills in the status of unreachable members from the statuses that the first reachable node relays. Behind
/// `kubectl port-forward`, no member is reachable at its advertised address.
async fn fill_from_relay(global: &Global, results: &mut [NodeResult<StatusResponse>]) -> Result<(), Failure> {
    let admin = Admin::connect_any(global).await?;
    let peers = fan_out::peers_with_statuses(&admin).await?.peers;
    let own = request_status(admin, false).await?;
    let others = peers.into_iter().filter_map(|peer| peer.status);
    // Drop the relayed availability, which only a node that has queried all members can compute.
    let others = others.map(|status| StatusResponse {
        availability: None,
        ..status
    });
    for status in std::iter::once(own).chain(others) {
        let row = results
            .iter_mut()
            .find(|result| result.member == status.member_id && result.response.is_err());
        if let Some(row) = row {
            row.response = Ok(status);
        }
    }
    Ok(())
}

fn worst_availability<'a>(statuses: impl Iterator<Item = &'a StatusResponse>) -> Option<&'a Availability> {
    let availability = statuses.filter_map(|status| status.availability.as_ref());
    availability.max_by_key(|availability| {
        (
            availability.unreadable.max(availability.unwritable),
            availability.stuck,
            availability.degraded,
        )
    })
}

/// Returns the availability for the summary. An isolated member would blame all others, so its view is used only if
/// no other member has one.
fn shown_availability<'a>(
    statuses: impl Iterator<Item = &'a StatusResponse> + Clone,
) -> Option<&'a Availability> {
    let connected = statuses
        .clone()
        .filter(|status| !conditions(status).contains(Condition::Isolated));
    worst_availability(connected).or_else(|| worst_availability(statuses))
}

fn is_available(availability: &Availability) -> bool {
    availability.unreadable + availability.unwritable == 0
}

/// Returns the node's warning, or its summary of the cluster, if that reports keys that need a salvage.
fn salvage_summary(result: &NodeResult<StatusResponse>) -> Option<String> {
    let status = result.response.as_ref().ok()?;
    if conditions(status).contains(Condition::NeedsSalvage) {
        return Some(format!("{}: {}", result.name(), status.warning));
    }
    health::is_salvage_in_summary(status).then(|| available_text(status.availability.as_ref()))
}

pub(super) fn conditions(status: &StatusResponse) -> Conditions {
    Conditions::from_names(health::names(status))
}

/// Returns the first line of the output, which summarizes whether keys can be read and written.
fn available_text(availability: Option<&Availability>) -> String {
    match availability {
        Some(availability) if brief::is_cluster_wide(availability) => availability.sentence.clone(),
        _ => "it is not known whether keys can be read and written".to_owned(),
    }
}

/// Returns a line about members that are too old for a rolling upgrade, or else about an unfinished upgrade.
pub(super) fn upgrade_note<'a>(statuses: impl IntoIterator<Item = &'a StatusResponse>) -> Option<String> {
    let (too_old, others): (Vec<_>, Vec<_>) = statuses
        .into_iter()
        .partition(|status| status.formats_written == 0);
    if !too_old.is_empty() {
        let names = too_old.iter().map(|status| match status.member_id.as_str() {
            "" => "this node",
            member => member,
        });
        // Upgraded members serve without the old ones, which were missed in a full stop.
        let is_upgraded =
            |status: &&StatusResponse| status.ring_epoch > 0 && status.formats_written >= FORMATS_MIN;
        let remedy = if others.iter().any(is_upgraded) {
            "the other members are already upgraded, so restart only the old ones with this release"
        } else {
            FULL_RESTART
        };
        return Some(format!(
            "warning: the release of {} is too old for a rolling upgrade and for this dynamoctl; {remedy}",
            names.collect::<Vec<_>>().join(", ")
        ));
    }
    let status = others.iter().find(|status| status.upgrade_unfinished)?;
    let effect = if status.formats_written < FORMATS_MIN {
        "a rolling upgrade to this release is not possible"
    } else {
        "nodes can be rolled back"
    };
    Some(format!(
        "note: the cluster's upgrade is not finished: {effect} until you run `dynamoctl finish-upgrade`"
    ))
}

/// Returns a warning for each member whose clock is wrong.
fn clock_warnings(results: &[NodeResult<StatusResponse>]) -> impl Iterator<Item = String> {
    results.iter().filter_map(|result| {
        let ahead_ms = result.response.as_ref().ok()?.clock_ahead_ms;
        let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
        (ahead_ms != 0).then(|| {
            format!(
                "warning: the clock of {} is {} s {direction} the cluster's time; check NTP on its machine",
                result.name(),
                (ahead_ms.unsigned_abs() + 500) / 1000
            )
        })
    })
}

/// Returns notes about members that have quarantined stores, or deleted keys that may have reappeared.
fn quarantine_notes(results: &[NodeResult<StatusResponse>]) -> Vec<String> {
    let data = results.iter().filter_map(|result| {
        let data = result.response.as_ref().ok()?.data.as_ref()?;
        Some((result.name(), data))
    });
    let line = |(member, data): (String, &DataStatus)| {
        let bytes = data.set_aside.iter().map(|store| store.bytes).sum();
        let copies = match data.set_aside.len() {
            0 => None,
            1 => Some(format!(
                "quarantined store: {member} keeps an older copy of its data: {}",
                values::size(bytes)
            )),
            many => Some(format!(
                "quarantined stores: {member} keeps {many} older copies of its data: {}",
                values::size(bytes)
            )),
        };
        let returned = (data.returned_keys > 0).then(|| {
            let keys = data.returned_keys;
            format!("{member}: {keys} deleted keys may have come back with an older copy of the data")
        });
        copies.into_iter().chain(returned)
    };
    data.flat_map(line).collect()
}

fn state(status: &StatusResponse) -> &'static str {
    match status.state() {
        State::Unspecified => "unknown",
        State::Unassigned => "unassigned",
        State::Joining => "joining",
        State::Valid => "valid",
        State::Draining => "draining",
    }
}

pub(super) fn status_json(status: &StatusResponse) -> Map<String, Value> {
    let available = status.availability.as_ref().map(|availability| {
        json!({
            "partitions": availability.partitions, "unreadable": availability.unreadable, "unwritable": availability.unwritable,
            "failed": availability.failed, "command": availability.command,
            "summary": availability.sentence, "sentence": availability.sentence,
            "remaining_ms": availability.remaining_ms, "degraded": availability.degraded, "stuck": availability.stuck,
            "lost_from_ms": availability.lost_from_ms, "lost_until_ms": availability.lost_until_ms,
        })
    });
    let data = status.data.as_ref().map(|data| {
        let quarantined = data.set_aside.iter();
        let quarantined: Vec<_> = quarantined
            .map(|store| json!({ "name": store.name, "bytes": store.bytes }))
            .collect();
        json!({
            "refuses_writes": data.refuses_writes, "restore_id": data.restore_id,
            "restore": data.restore.as_ref().map(restore::json),
            "remaining_ms": data.remaining_ms, "returned_keys": data.returned_keys,
            "quarantined": quarantined, "set_aside": quarantined,
        })
    });
    let security = status.security.as_ref().map(|security| {
        let clients = security.plaintext_clients.iter();
        let clients: Vec<_> = clients.map(|client| &client.address).collect();
        json!({
            "step": security.step, "revision": security.revision, "rejected": security.rejected,
            "certificate_not_after_s": security.certificate_not_after_s,
            "plaintext_connections": security.plaintext_connections, "plaintext_clients": clients,
            "tls_connections": security.tls_connections, "warning": security.warning,
        })
    });
    let object = json!({
        "availability": available, "data": data, "security": security,
        "state": state(status), "zone": status.zone,
        "cluster_id": values::show_cluster_id(&status.cluster_id),
        "incarnation_generation": status.incarnation_generation,
        "incarnation_id": format!("{:016x}", status.incarnation_id),
        "ring_epoch": status.ring_epoch, "ring_hash": format!("{:016x}", status.ring_hash),
        "tokens": status.tokens, "partitions": status.partitions, "release": status.release,
        "uptime_s": status.uptime_s, "keys_estimate": status.keys_estimate, "data_bytes": status.data_bytes,
        "hints": status.hints, "partitions_suspect": status.partitions_suspect,
        "conditions": health::names(status), "confirming": status.confirming, "warning": status.warning,
        "peers_down": status.peers_down, "not_ready_reason": status.not_ready_reason,
        "upgrade_unfinished": status.upgrade_unfinished, "clock_ahead_ms": status.clock_ahead_ms,
        "backup_progress": status.backup_progress.iter().map(restore::progress_json).collect::<Value>(),
    });
    match object {
        Value::Object(object) => object,
        _ => Map::new(),
    }
}

fn status_text(results: &[NodeResult<StatusResponse>], output: Output) -> String {
    let header = [
        "MEMBER",
        "STATE",
        "ZONE",
        "EPOCH",
        "TOKENS",
        "PARTITIONS",
        "KEYS",
        "DATA",
        "HINTS",
        "SUSPECT",
        "UPTIME",
        "PEERS DOWN",
        "NOTE",
    ];
    let mut columns = Columns::new(&header, &[3, 4, 5, 6, 7, 8, 9, 10]);
    for result in results {
        let Ok(status) = &result.response else {
            let mut row = vec![result.name(), "unreachable".to_owned()];
            row.extend(vec![String::new(); header.len() - 3]);
            row.push(result.error_line().unwrap_or_default());
            columns.row(row);
            continue;
        };
        columns.row([
            result.name(),
            state(status).to_owned(),
            status.zone.clone(),
            status.ring_epoch.to_string(),
            status.tokens.to_string(),
            status.partitions.to_string(),
            status.keys_estimate.to_string(),
            values::size(status.data_bytes),
            status.hints.to_string(),
            status.partitions_suspect.to_string(),
            format!("{}s", status.uptime_s),
            status.peers_down.join(","),
            status_note(status),
        ]);
    }
    output.table(&columns)
}

/// Returns the NOTE column: the reason why the node is not ready, and the warnings that have no line of their own.
fn status_note(status: &StatusResponse) -> String {
    let own_lines = [
        Condition::ClockWrong,
        Condition::CertificateExpiring,
        Condition::SecurityRejected,
    ];
    let mut warning = format!("; {}", status.warning);
    for condition in status.health.iter().flat_map(|health| &health.conditions) {
        if own_lines.iter().any(|own| own.name() == condition.name) {
            warning = warning.replace(&format!("; {}", condition.message), "");
        }
    }
    let mut parts = vec![status.not_ready_reason.as_str(), warning.trim_start_matches("; ")];
    if status.health.is_none() {
        // The previous release reports a full or stalled disk only here.
        parts.extend(status.data.iter().map(|data| data.refuses_writes.as_str()));
    }
    parts.retain(|part| !part.is_empty());
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::{MemberCondition, MemberHealth};

    use super::*;

    #[test]
    fn response_of_another_member_is_not_the_queried_members_status() {
        for (queried, responder, is_kept) in [
            ("n4", "n3", false),
            ("n3", "n3", true),
            ("", "n3", true),
            ("n4", "", true),
        ] {
            let mut result = NodeResult {
                member: queried.to_owned(),
                address: "n3:7702".to_owned(),
                response: Ok(StatusResponse {
                    member_id: responder.to_owned(),
                    ..StatusResponse::default()
                }),
            };
            reject_other_member(&mut result);
            assert_eq!(result.response.is_ok(), is_kept, "{queried} {responder}");
        }
    }

    #[test]
    fn note_omits_the_warnings_that_have_their_own_line() {
        let condition = |name: &str, message: &str| MemberCondition {
            name: name.to_owned(),
            message: message.to_owned(),
        };
        let mut status = StatusResponse {
            warning: "wrong clock; isolated; old certificate".to_owned(),
            ..StatusResponse::default()
        };
        status.health.get_or_insert_default().conditions = vec![
            condition("ClockWrong", "wrong clock"),
            condition("Isolated", "isolated"),
            condition("CertificateExpiring", "old certificate"),
        ];
        assert_eq!(status_note(&status), "isolated");
    }

    #[test]
    fn warnings_name_only_the_members_with_wrong_clocks() {
        let results =
            [("n1", 7_199_600), ("n2", 0), ("n3", -3000)].map(|(member, clock_ahead_ms)| NodeResult {
                member: member.to_owned(),
                address: String::new(),
                response: Ok(StatusResponse {
                    clock_ahead_ms,
                    ..StatusResponse::default()
                }),
            });
        assert_eq!(
            clock_warnings(&results).collect::<Vec<_>>(),
            [
                "warning: the clock of n1 is 7200 s ahead of the cluster's time; check NTP on its machine",
                "warning: the clock of n3 is 3 s behind the cluster's time; check NTP on its machine",
            ]
        );
    }

    #[test]
    fn upgrade_note_distinguishes_an_older_release_from_an_unfinished_upgrade() {
        let status = |member: &str, formats_written, upgrade_unfinished| StatusResponse {
            member_id: member.to_owned(),
            formats_written,
            upgrade_unfinished,
            ring_epoch: (!member.is_empty()).into(),
            ..StatusResponse::default()
        };
        for (statuses, expected) in [
            (
                vec![
                    status("n1", 4, true),
                    status("n2", 0, false),
                    status("n3", 0, true),
                ],
                "the release of n2, n3 is too old for a rolling upgrade",
            ),
            (
                vec![status("n1", FORMATS_MIN, false), status("n3", 0, false)],
                "restart only the old ones",
            ),
            (
                vec![status("", FORMATS_MIN, false), status("n3", 0, false)],
                FULL_RESTART,
            ),
            (vec![status("", 0, false)], "the release of this node is too old"),
            (
                vec![status("n1", 4, true)],
                "is not possible until you run `dynamoctl finish-upgrade`",
            ),
            (vec![status("n1", FORMATS_MIN, true)], "can be rolled back until"),
        ] {
            let note = upgrade_note(&statuses).unwrap();
            assert!(note.contains(expected), "{note}");
        }
        // A node of the previous release reports generation 1 until it has a ring.
        assert_eq!(
            upgrade_note(&[status("", 1, false), status("n1", FORMATS_MIN, false)]),
            None
        );
    }

    #[test]
    fn summary_comes_from_an_isolated_member_only_if_no_other_responds() {
        let status = |conditions: &[&str], unreadable| StatusResponse {
            health: Some(MemberHealth {
                conditions: conditions
                    .iter()
                    .map(|name| MemberCondition {
                        name: (*name).to_owned(),
                        message: String::new(),
                    })
                    .collect(),
            }),
            availability: Some(Availability {
                unreadable,
                ..Availability::default()
            }),
            ..StatusResponse::default()
        };
        let statuses = [status(&["Isolated"], 16), status(&[], 4)];
        assert_eq!(shown_availability(statuses.iter()).unwrap().unreadable, 4);
        assert_eq!(shown_availability(statuses[..1].iter()).unwrap().unreadable, 16);
    }

    #[test]
    fn only_a_salvage_warning_replaces_the_summary() {
        for (warning, sentence, expected) in [
            ("run dynamoctl salvage", "", Some("n1: run dynamoctl salvage")),
            ("", "n2: dynamoctl salvage", Some("n2: dynamoctl salvage")),
            ("other", "other", None),
        ] {
            let result = NodeResult {
                member: "n1".to_owned(),
                address: String::new(),
                response: Ok(StatusResponse {
                    warning: warning.to_owned(),
                    availability: Some(Availability {
                        sentence: sentence.to_owned(),
                        ..Availability::default()
                    }),
                    ..StatusResponse::default()
                }),
            };
            assert_eq!(salvage_summary(&result).as_deref(), expected);
        }
    }

    #[test]
    fn note_separates_not_ready_reason_from_warning() {
        for (reason, warning, note) in [("a", "b", "a; b"), ("a", "", "a"), ("", "b", "b"), ("", "", "")] {
            let status = StatusResponse {
                not_ready_reason: reason.to_owned(),
                warning: warning.to_owned(),
                ..StatusResponse::default()
            };
            assert_eq!(status_note(&status), note);
        }
    }
}
