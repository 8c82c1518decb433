//! Computes which keys are currently readable and writable, by applying the core's availability rule to the
//! members' status reports.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use dynamo_clock as clock;
use dynamo_core::{
    availability::{self, Availability, MemberReport, PartitionSet, QuorumNeeds, UnavailablePartitions},
    bucket::BucketPolicy,
    health::{Condition, Conditions, Use},
    mutant,
    types::{MemberId, PartitionId},
};
use dynamo_proto::{
    admin::{self as pb, StatusResponse},
    health,
};
use prost_types::Timestamp;

use super::dead_members::DETECTION_S;
use crate::{cluster::ActiveRings, replica::LocalReplica};

/// A member's status, or the error that prevented getting it.
pub(crate) type MemberStatusResult = Result<StatusResponse, String>;

impl LocalReplica {
    /// Returns the cluster-wide availability. `statuses` must have an entry for every member of every ring.
    pub(crate) fn availability(
        &self,
        rings: &ActiveRings,
        statuses: &BTreeMap<MemberId, MemberStatusResult>,
    ) -> pb::Availability {
        let partitions = rings.placement().ring().partitions();
        let hash = rings.placement().ring().hash();
        let report = statuses.iter().map(|(member, status)| {
            mutant!(
                "StatusIgnoresPeers",
                if status.is_ok() && member != rings.me() {
                    return (member.clone(), Some(MemberReport::default()));
                }
            );
            let report = status.as_ref().ok().map(|status| {
                let hint_bytes = status.hint_owners.iter().map(|owner| owner.bytes).sum();
                MemberReport {
                    declines_hints: self.is_hint_budget_spent(hint_bytes),
                    ..report_from_status(status, hash, partitions)
                }
            });
            (member.clone(), report)
        });
        let reports: BTreeMap<_, _> = report.collect();
        let mut availability = self.evaluate_availability(rings, &reports);
        if self.check_region_complete().is_err() {
            // The counts describe only the members, because they decide whether a member may restart.
            availability.summary = format!(
                "no key can be read until this new region has copied the database; after that, {}",
                availability.summary
            );
        }
        let with_condition = |condition| {
            let mut responses = statuses.values().flatten();
            responses.find(|status| Conditions::from_names(health::names(status)).contains(condition))
        };
        let unsalvaged = with_condition(Condition::NeedsSalvage);
        if let Some(status) = unsalvaged.or_else(|| with_condition(Condition::ClockUnconfirmed)) {
            availability.summary = format!(
                "{}; however, {} reports: {}",
                availability.summary, status.member_id, status.warning
            );
        }
        if self.cluster.process.uptime_s() >= DETECTION_S && is_unreachable_for_peers(rings.me(), statuses) {
            availability.summary = format!(
                "{}; however, no other member can connect to {}: check its advertised address and its firewall",
                availability.summary,
                rings.me()
            );
        }
        pb::Availability {
            needs_salvage: unsalvaged.is_some(),
            ..availability_to_proto(availability)
        }
    }

    /// Returns the availability as this node alone estimates it: the partitions for which it would reject
    /// reads or writes. Omits the summary sentence and the suggested command, which need a cluster-wide view.
    pub(crate) fn rejected_requests(&self, rings: &ActiveRings) -> pb::Availability {
        pb::Availability {
            sentence: String::new(),
            command: String::new(),
            ..availability_to_proto(self.local_availability(rings))
        }
    }

    /// Estimates availability from local state and the failure detector, without contacting peers. Other
    /// members may know of further unavailable partitions.
    pub(crate) fn local_availability(&self, rings: &ActiveRings) -> Availability {
        let hint_counts = self.records.hints.owners();
        let report = rings.layouts().members().map(|member| {
            let report = if member == rings.me() {
                Some(MemberReport {
                    unreadable: self.unreadable_partitions(rings),
                    conditions: self.conditions(),
                    declines_hints: self
                        .is_hint_budget_spent(hint_counts.values().map(|count| count.bytes).sum()),
                    ..MemberReport::default()
                })
            } else {
                self.cluster
                    .peers
                    .is_reachable(member)
                    .then(MemberReport::default)
            };
            (member.clone(), report)
        });
        let mut availability = self.evaluate_availability(rings, &report.collect());
        if let Err(failure) = rings.read_placement() {
            availability.unavailable.reads = availability.partitions;
            availability.summary.clone_from(&failure.message);
            availability.failed = vec![failure.message];
        }
        availability
    }

    fn evaluate_availability(
        &self,
        rings: &ActiveRings,
        reports: &BTreeMap<MemberId, Option<MemberReport>>,
    ) -> Availability {
        availability::evaluate(rings.layouts(), &self.quorum_needs(rings), reports, format_time)
    }

    /// Returns the quorum requirements of all buckets. Buckets with the same quorums share one entry.
    fn quorum_needs(&self, rings: &ActiveRings) -> Vec<QuorumNeeds> {
        let mut quorum_needs = vec![QuorumNeeds {
            buckets: Vec::new(),
            quorum: rings.quorum_of(&BucketPolicy::default_for("")).ok(),
            widened: None,
        }];
        let mut names = self.buckets_with_former_policies();
        names.extend(
            self.cluster
                .membership
                .buckets()
                .into_iter()
                .map(|policy| policy.name),
        );
        for name in names {
            let quorum = rings.quorum_of(&self.cluster.bucket(&name)).ok();
            let widened = quorum.map(|quorum| self.widen(rings, &name, quorum));
            let widened = widened.filter(|widened| Some(*widened) != quorum);
            let is_same = |existing: &QuorumNeeds| (existing.quorum, existing.widened) == (quorum, widened);
            match quorum_needs.iter().position(is_same) {
                Some(0) => {}
                Some(existing) => quorum_needs[existing].buckets.push(name),
                None => quorum_needs.push(QuorumNeeds {
                    buckets: vec![name],
                    quorum,
                    widened,
                }),
            }
        }
        quorum_needs
    }

    /// Returns the partitions that this node holds but does not serve all reads for.
    pub(crate) fn unreadable_partitions(&self, rings: &ActiveRings) -> PartitionSet {
        let damaged = self.damaged_partition();
        if self.permits(Use::Read) {
            return damaged.into_iter().collect();
        }
        let partitions = (0..rings.placement().ring().partitions()).map(PartitionId);
        let is_unreadable = |partition: &PartitionId| {
            rings.is_primary_in_any_ring(*partition) && !self.permits_in(Use::Read, *partition)
        };
        partitions.filter(is_unreadable).chain(damaged).collect()
    }

    /// Returns true if a member that stores `hint_bytes` of hints is within 1/64 of its hint budget. All
    /// nodes have the same budget.
    fn is_hint_budget_spent(&self, hint_bytes: u64) -> bool {
        let bytes_max = self.config.hints.bytes_max;
        hint_bytes >= bytes_max - bytes_max / 64
    }
}

/// Returns true if other members have responded, and all of them report `me` as down.
fn is_unreachable_for_peers(me: &MemberId, statuses: &BTreeMap<MemberId, MemberStatusResult>) -> bool {
    let others = statuses.iter().filter(|(member, _)| *member != me);
    let mut others = others.filter_map(|(_, status)| status.as_ref().ok()).peekable();
    others.peek().is_some() && others.all(|status| status.peers_down.iter().any(|down| down == me.as_str()))
}

/// Converts a member's status into an availability report. `hash` and `partitions` describe the ring under
/// evaluation.
fn report_from_status(status: &StatusResponse, hash: u64, partitions: u32) -> MemberReport {
    let unavailable = status
        .availability
        .as_ref()
        .map(|availability| UnavailablePartitions {
            reads: availability.unreadable,
            writes: availability.unwritable,
        });
    let now_ms = clock::wall_ms();
    // Uptime has a resolution of one second. Round to the minute, so that the start time is stable and causes
    // no status updates.
    let started_ms = now_ms.saturating_sub(status.uptime_s * 1000);
    let report = MemberReport {
        conditions: Conditions::from_names(health::names(status)),
        started_ms: started_ms.next_multiple_of(60_000).min(now_ms),
        unavailable: unavailable.unwrap_or_default(),
        ..MemberReport::default()
    };
    let Some(data) = &status.data else {
        return report;
    };
    let unreadable = PartitionSet::from_bytes(&data.unreadable);
    let compared = data.last_compared.iter().filter_map(|compared| {
        let member = MemberId::new(compared.member_id.clone()).ok()?;
        Some((member, compared.at_ms))
    });
    MemberReport {
        // The member may briefly use another ring, in which partitions are numbered differently.
        unreadable: if unreadable.is_empty() || status.ring_hash == hash {
            unreadable
        } else {
            PartitionSet::all(partitions)
        },
        stuck: PartitionSet::from_bytes(&data.stuck),
        // A rolled-back member lists itself with its snapshot timestamp.
        rolled_back_to_ms: data
            .last_compared
            .iter()
            .find(|compared| compared.member_id == status.member_id && compared.at_ms > 0)
            .map(|compared| compared.at_ms),
        remaining_ms: data.remaining_ms,
        last_compared: compared.collect(),
        ..report
    }
}

/// Converts the availability to its protobuf form.
fn availability_to_proto(availability: Availability) -> pb::Availability {
    let (lost_from_ms, lost_until_ms) = availability.lost_ms.unwrap_or_default();
    pb::Availability {
        partitions: availability.partitions,
        unreadable: availability.unavailable.reads,
        unwritable: availability.unavailable.writes,
        failed: availability.failed,
        sentence: availability.summary,
        command: availability.command.unwrap_or_default().to_owned(),
        remaining_ms: availability.remaining_ms,
        degraded: availability.degraded,
        stuck: availability.stuck,
        lost_from_ms,
        lost_until_ms,
        needs_salvage: false,
    }
}

/// Formats Unix milliseconds as a timestamp such as `2026-12-22T14:03:10Z`.
pub(super) fn format_time(ms: u64) -> String {
    Timestamp::from(SystemTime::UNIX_EPOCH + Duration::from_secs(ms / 1000)).to_string()
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::{DataStatus, LastCompared};

    use super::*;

    #[test]
    fn member_is_unreachable_only_if_all_responding_peers_report_it() {
        let id = |name: &str| MemberId::new(name.to_owned()).unwrap();
        let reporting = |down: &str| {
            Ok(StatusResponse {
                peers_down: vec![down.to_owned()],
                ..StatusResponse::default()
            })
        };
        let is_unreachable = |b: MemberStatusResult, c: MemberStatusResult| {
            let statuses = [(id("a"), reporting("c")), (id("b"), b), (id("c"), c)];
            is_unreachable_for_peers(&id("a"), &statuses.into())
        };
        assert!(is_unreachable(reporting("a"), reporting("a")));
        assert!(is_unreachable(reporting("a"), Err("down".into())));
        assert!(!is_unreachable(reporting("c"), reporting("a")));
        assert!(!is_unreachable(Err("down".into()), Err("down".into())));
    }

    #[test]
    fn reported_data_status_is_used_only_if_the_ring_matches() {
        let data = DataStatus {
            unreadable: vec![0b110].into(),
            stuck: vec![0b100].into(),
            refuses_writes: "no room".into(),
            restore_id: Some(4),
            last_compared: vec![LastCompared {
                member_id: "n2".into(),
                at_ms: 5,
            }],
            ..DataStatus::default()
        };
        let status = |ring_hash| StatusResponse {
            ring_hash,
            ring_epoch: 1,
            // The set of partitions takes precedence over this count.
            partitions_suspect: 9,
            data: Some(data.clone()),
            ..StatusResponse::default()
        };
        let report = report_from_status(&status(7), 7, 16);
        assert_eq!(report.unreadable, [1, 2].map(PartitionId).into_iter().collect());
        assert_eq!(report.stuck, [PartitionId(2)].into_iter().collect());
        let expected = [Condition::Restoring, Condition::Recovering, Condition::DiskFull];
        assert_eq!(report.conditions, Conditions::of(&expected));
        assert_eq!(report.last_compared, [(MemberId::new("n2").unwrap(), 5)].into());
        assert_eq!(
            report_from_status(&status(8), 7, 16).unreadable,
            PartitionSet::all(16),
            "another ring"
        );
    }

    #[test]
    fn conditions_of_the_previous_release_are_derived_from_its_texts() {
        let status = StatusResponse {
            confirming: true,
            not_ready_reason: "restoring: reads are rejected until the restore completes".into(),
            partitions_suspect: 1,
            clock_ahead_ms: -2000,
            warning: "partition 3 has unreadable blocks; too few members have confirmed its clock since it \
                      started, so it rejects values with a TTL and last-write-wins writes (start the missing \
                      members, or check NTP); on n1, run `dynamoctl salvage set-aside-1 --yes`"
                .into(),
            data: Some(DataStatus {
                refuses_writes: "its disk is stalled: check or replace the volume".into(),
                ..DataStatus::default()
            }),
            ..StatusResponse::default()
        };
        let expected = [
            Condition::NoRing,
            Condition::Confirming,
            Condition::Restoring,
            Condition::Recovering,
            Condition::DiskStalled,
            Condition::DiskUnreadable,
            Condition::ClockUnconfirmed,
            Condition::ClockWrong,
            Condition::NeedsSalvage,
        ];
        assert_eq!(
            report_from_status(&status, 7, 16).conditions,
            Conditions::of(&expected)
        );
        let current = StatusResponse {
            health: Some(pb::MemberHealth::default()),
            ..status
        };
        assert_eq!(report_from_status(&current, 7, 16).conditions, Conditions::NONE);
    }

    #[test]
    fn timestamp_is_formatted_as_rfc_3339() {
        assert_eq!(format_time(1_798_898_590_123), "2027-01-02T14:03:10Z");
    }
}
