//! The part of `status` that shows the replication with other regions.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_proto::{
    admin::{RegionLink, RegionsStatus, StatusResponse, region_link::State, status_response},
    regions::{combine, known_lag_ms, state_name},
};
use serde_json::{Value, json};

use crate::{
    cli::Global,
    commands::{
        fan_out::{self, NodeResult},
        maintenance::age,
    },
    connect::Admin,
    output::{Columns, Output, one_line},
    values,
};

/// The cluster's replication status.
#[derive(Debug)]
pub(crate) struct ReplicationReport {
    status: RegionsStatus,
    /// The number of members whose links were combined.
    member_count: usize,
    /// The members that have no region list, although others have one.
    unconfigured: BTreeSet<String>,
}

/// Returns the cluster's replication status, or `None` if the cluster is not a region. Unless `results`
/// covers all members, a node relays the other members' statuses.
pub(in crate::commands) async fn collect(
    global: &Global,
    results: &[NodeResult<StatusResponse>],
    has_all_members: bool,
) -> Option<ReplicationReport> {
    let statuses = || results.iter().filter_map(|result| result.response.as_ref().ok());
    let report = ReplicationReport::new(statuses())?;
    if has_all_members {
        return Some(report);
    }
    // If the relay fails, the report covers one member and shows that count.
    let relayed = relayed_statuses(global).await.unwrap_or_default();
    ReplicationReport::new(relayed.iter().chain(statuses()))
}

async fn relayed_statuses(global: &Global) -> Option<Vec<StatusResponse>> {
    let admin = Admin::connect_any(global).await.ok()?;
    let peers = fan_out::peers_with_statuses(&admin).await.ok()?.peers;
    Some(peers.into_iter().filter_map(|peer| peer.status).collect())
}

impl ReplicationReport {
    /// Combines the last status of each member. Returns `None` if no member reports regions. A joining
    /// node may have no watermark, so it counts only if all nodes are joining.
    fn new<'a>(statuses: impl Iterator<Item = &'a StatusResponse>) -> Option<Self> {
        let (joining, in_ring): (Vec<_>, Vec<_>) =
            statuses.partition(|status| status.state() == status_response::State::Joining);
        let statuses = if in_ring.is_empty() { joining } else { in_ring };
        let unconfigured = statuses
            .iter()
            .filter(|status| status.regions.is_none() && status.state() == status_response::State::Valid);
        let unconfigured = unconfigured.map(|status| status.member_id.clone()).collect();
        let by_member: BTreeMap<_, _> = statuses
            .into_iter()
            .filter_map(|status| Some((&status.member_id, status.regions.as_ref()?)))
            .collect();
        Some(Self {
            member_count: by_member.len(),
            unconfigured,
            status: combine(by_member.into_values())?,
        })
    }

    pub(super) fn rejects_reads(&self) -> bool {
        self.status.rejects_reads
    }

    pub(crate) fn json(&self) -> Value {
        let links = self.status.links.iter().map(|link| {
            json!({
                "region": link.region, "address": link.address, "state": state_name(link.state()),
                "message": link.message, "lag_ms": known_lag_ms(link), "queued_keys": link.queued_keys,
                "partitions_left": link.partitions_left, "exchange_age_ms": link.exchange_age_ms,
                "replicated_until_ms": link.replicated_until_ms, "outgoing_lag_ms": link.outgoing_lag_ms,
            })
        });
        let removed = self.status.removed.iter();
        let removed =
            removed.map(|removed| json!({ "region": removed.region, "remaining_ms": removed.remaining_ms }));
        let conflicts = self.status.policy_conflicts.iter();
        let conflicts =
            conflicts.map(|conflict| json!({ "bucket": conflict.bucket, "setting": conflict.setting }));
        json!({
            "region": self.status.region,
            "database_id": values::show_cluster_id(&self.status.database_id),
            "rejects_reads": self.status.rejects_reads,
            "members_reporting": self.member_count,
            "links": links.collect::<Vec<_>>(),
            "removed": removed.collect::<Vec<_>>(),
            "policy_conflicts": conflicts.collect::<Vec<_>>(),
        })
    }

    /// Renders a title, a table of the links, and notes. Escapes all text that other regions can supply.
    pub(super) fn text(&self, output: Output) -> String {
        let RegionsStatus {
            region,
            links,
            removed,
            ..
        } = &self.status;
        let members = match self.member_count {
            1 => "1 member".to_owned(),
            count => format!("{count} members"),
        };
        let mut lines = vec![if region.is_empty() {
            format!("this cluster is no longer a region, as reported by {members}")
        } else {
            format!(
                "replication from region {}, as reported by {members}:",
                one_line(region)
            )
        }];
        if !links.is_empty() {
            lines.push(link_table(links, output));
        } else if !region.is_empty() {
            lines.push("no other region is listed".to_owned());
        }
        let unlinked = links
            .iter()
            .filter(|link| link.state() != State::Linked && !link.message.is_empty());
        lines.extend(unlinked.map(|link| one_line(&format!("{}: {}", link.region, link.message))));
        if self.status.rejects_reads {
            lines.push(
                "note: this region is new: it accepts blind writes, but rejects reads until it has copied the \
                 database"
                    .to_owned(),
            );
        }
        lines.extend(removed.iter().map(|removed| {
            format!(
                "note: the removed region {} blocks tombstone garbage collection for another {}; it is then \
                 permanently unlinked, unless you list it again",
                one_line(&removed.region),
                age(removed.remaining_ms)
            )
        }));
        lines.extend(self.unconfigured.iter().filter(|_| !region.is_empty()).map(|member| {
            format!(
                "warning: {member} has no region list, which blocks `dynamoctl region wait`; copy the region's files \
                 into its security directory, and start it with --region-listen"
            )
        }));
        lines.extend(self.status.policy_conflicts.iter().map(|conflict| {
            one_line(&format!(
                "warning: two regions changed the policy of bucket {:?} concurrently ({}), and the later change \
                 won; check it with `dynamoctl bucket list`",
                conflict.bucket, conflict.setting
            ))
        }));
        lines.join("\n")
    }
}

fn link_table(links: &[RegionLink], output: Output) -> String {
    let header = [
        "REGION",
        "STATE",
        "ADDRESS",
        "LAG",
        "QUEUED KEYS",
        "PARTITIONS LEFT",
        "LAST ANTI-ENTROPY",
    ];
    let mut columns = Columns::new(&header, &[3, 4, 5]);
    for link in links {
        let exchange = link.exchange_age_ms.map(|ms| format!("{} ago", age(ms)));
        columns.row([
            one_line(&link.region),
            state_name(link.state()).to_owned(),
            one_line(&link.address),
            known_lag_ms(link).map_or_else(|| "unknown".to_owned(), age),
            link.queued_keys.to_string(),
            link.partitions_left.to_string(),
            exchange.unwrap_or_default(),
        ]);
    }
    output.table(&columns)
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::{PolicyConflict, RemovedRegion};

    use super::*;

    fn link(region: &str, state: State, message: &str) -> RegionLink {
        RegionLink {
            region: region.to_owned(),
            address: format!("{region}.example:7704"),
            state: state.into(),
            message: message.to_owned(),
            ..RegionLink::default()
        }
    }

    fn eu(links: Vec<RegionLink>) -> RegionsStatus {
        RegionsStatus {
            region: "eu".to_owned(),
            links,
            ..RegionsStatus::default()
        }
    }

    fn member(member_id: &str, regions: RegionsStatus) -> StatusResponse {
        StatusResponse {
            member_id: member_id.to_owned(),
            regions: Some(regions),
            ..StatusResponse::default()
        }
    }

    /// Returns the rendered lines, with single spaces between the columns.
    fn lines(report: &ReplicationReport) -> Vec<String> {
        let text = report.text(Output::piped());
        text.lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect()
    }

    #[test]
    fn cluster_without_regions_has_no_report() {
        assert!(ReplicationReport::new([StatusResponse::default()].iter()).is_none());
    }

    #[test]
    fn report_shows_worst_link_and_counts_each_member_once() {
        let linked = RegionLink {
            lag_ms: 40,
            replicated_until_ms: Some(1234),
            outgoing_lag_ms: 30,
            exchange_age_ms: Some(185_000),
            ..link("ap", State::Linked, "")
        };
        let unreachable = RegionLink {
            lag_ms: 61_000,
            queued_keys: 12,
            partitions_left: 3,
            ..link(
                "us",
                State::RegionUnreachable,
                "connection refused; check the address",
            )
        };
        let a = member("a", eu(vec![linked.clone(), link("us", State::Linked, "")]));
        let b = member("b", eu(vec![linked, unreachable]));
        let mut joining = member("c", eu(vec![link("ap", State::CatchingUp, "not ready")]));
        joining.set_state(status_response::State::Joining);
        let report = ReplicationReport::new([&a, &b, &b, &joining].into_iter()).unwrap();
        let expected = [
            "replication from region eu, as reported by 2 members:",
            "REGION STATE ADDRESS LAG QUEUED KEYS PARTITIONS LEFT LAST ANTI-ENTROPY",
            "ap Linked ap.example:7704 40ms 0 0 3m ago",
            "us RegionUnreachable us.example:7704 unknown 12 3 -",
            "us: connection refused; check the address",
        ];
        assert_eq!(lines(&report), expected);
        let expected = json!({
            "region": "eu", "database_id": "", "rejects_reads": false, "members_reporting": 2, "removed": [],
            "policy_conflicts": [],
            "links": [
                {
                    "region": "ap", "address": "ap.example:7704", "state": "Linked", "message": "",
                    "lag_ms": 40, "queued_keys": 0, "partitions_left": 0, "exchange_age_ms": 185_000,
                    "replicated_until_ms": 1234, "outgoing_lag_ms": 30,
                },
                {
                    "region": "us", "address": "us.example:7704", "state": "RegionUnreachable",
                    "message": "connection refused; check the address",
                    "lag_ms": null, "queued_keys": 12, "partitions_left": 3, "exchange_age_ms": null,
                    "replicated_until_ms": null, "outgoing_lag_ms": 0,
                },
            ],
        });
        assert_eq!(report.json(), expected);
    }

    #[test]
    fn member_without_a_region_list_is_reported() {
        let a = member("a", eu(vec![link("us", State::Linked, "")]));
        let mut b = StatusResponse {
            regions: None,
            ..member("b", eu(Vec::new()))
        };
        b.set_state(status_response::State::Valid);
        let report = ReplicationReport::new([&a, &b].into_iter()).unwrap();
        assert!(
            lines(&report)
                .pop()
                .unwrap()
                .starts_with("warning: b has no region list")
        );
    }

    #[test]
    fn new_region_reports_that_it_rejects_reads() {
        let status = RegionsStatus {
            rejects_reads: true,
            ..eu(vec![link("us", State::CatchingUp, "")])
        };
        let report = ReplicationReport::new([member("a", status)].iter()).unwrap();
        assert!(lines(&report)[3].contains("rejects reads until it has copied the database"));
        assert_eq!(report.json()["rejects_reads"], true);
    }

    #[test]
    fn policy_conflict_is_a_warning() {
        let status = RegionsStatus {
            policy_conflicts: vec![PolicyConflict {
                bucket: "orders".to_owned(),
                setting: "ttl".to_owned(),
            }],
            ..eu(vec![link("us", State::Linked, "")])
        };
        let report = ReplicationReport::new([member("a", status)].iter()).unwrap();
        assert!(lines(&report)[3].contains(r#"changed the policy of bucket "orders" concurrently (ttl)"#));
        assert_eq!(
            report.json()["policy_conflicts"],
            json!([{"bucket": "orders", "setting": "ttl"}])
        );
    }

    #[test]
    fn removed_region_is_shown_after_the_list_is_gone() {
        let status = RegionsStatus {
            removed: vec![RemovedRegion {
                region: "us".to_owned(),
                remaining_ms: 83_000_000,
            }],
            ..RegionsStatus::default()
        };
        let report = ReplicationReport::new([member("a", status)].iter()).unwrap();
        let expected = [
            "this cluster is no longer a region, as reported by 1 member",
            "note: the removed region us blocks tombstone garbage collection for another 23h; it is then \
             permanently unlinked, unless you list it again",
        ];
        assert_eq!(lines(&report), expected);
        assert_eq!(
            report.json()["removed"],
            json!([{"region": "us", "remaining_ms": 83_000_000}])
        );
    }

    #[test]
    fn text_from_other_regions_cannot_control_the_terminal() {
        let status = eu(vec![link("us\x1b[2J", State::RegionsDiffer, "a\x1b[0m\nb")]);
        let report = ReplicationReport::new([member("a", status)].iter()).unwrap();
        assert!(!report.text(Output::piped()).contains('\x1b'));
        assert_eq!(lines(&report)[3..], [r"us\u{1b}[2J: a\u{1b}[0m\nb"]);
    }
}
