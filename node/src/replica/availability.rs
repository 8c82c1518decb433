//! Computes which keys are currently readable and writable, by applying the core's availability rule to the
//! members' status reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use dynamo_clock as clock;
use dynamo_core::{
    availability::{self, Availability, MemberReport, PartitionSet, QuorumNeeds, UnavailablePartitions},
    bucket::BucketPolicy,
    mutant,
    types::{MemberId, PartitionId},
};
use dynamo_proto::admin::{self as pb, StatusResponse, status_response::State};
use prost_types::Timestamp;

use crate::{
    cluster::{ActiveRings, clock::UNCONFIRMED_CLOCK},
    replica::LocalReplica,
};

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
        let mut reports: BTreeMap<_, _> = report.collect();
        self.add_buckets_blocked_by_recovery(rings, &mut reports);
        let mut availability = self.evaluate_availability(rings, &reports);
        if self.cluster.is_incomplete_region() || self.is_undecided_region() {
            // The counts describe only the members, because they decide whether a member may restart.
            availability.summary = format!(
                "no key can be read until this new region has copied the database; after that, {}",
                availability.summary
            );
        }
        let with_warning = |text: &str| {
            let mut responses = statuses.values().flatten();
            responses.find(|status| status.warning.contains(text))
        };
        if let Some(status) = with_warning(dynamo_proto::SALVAGE_COMMAND).or(with_warning(UNCONFIRMED_CLOCK))
        {
            availability.summary = format!(
                "{}; however, {} reports: {}",
                availability.summary, status.member_id, status.warning
            );
        }
        availability_to_proto(availability)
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
                    is_full: self.disk_full_reason().is_some(),
                    is_stalled: self.records.writer.is_stalled(),
                    is_damaged: self.damage_warning().is_some() && self.trust.partitions_suspect() == 0,
                    declines_hints: self
                        .is_hint_budget_spent(hint_counts.values().map(|count| count.bytes).sum()),
                    is_restoring: self.restore.is_in_progress(),
                    is_starting: self.trust.blocks_reads() || !self.trust.can_coordinate(),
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
        let blocked = reports
            .values()
            .flatten()
            .flat_map(|report| report.blocked_buckets.keys());
        let needs = self.quorum_needs(rings, &blocked.collect());
        availability::evaluate(rings.layouts(), &needs, reports, format_time)
    }

    /// Returns the quorum requirements of all buckets. Buckets with the same quorum share one entry,
    /// except the `blocked` buckets.
    fn quorum_needs(&self, rings: &ActiveRings, blocked: &BTreeSet<&String>) -> Vec<QuorumNeeds> {
        let quorum = |policy: &BucketPolicy| rings.quorum_of(policy).ok();
        let mut quorum_needs = vec![QuorumNeeds {
            buckets: Vec::new(),
            quorum: quorum(&BucketPolicy::default_for("")),
        }];
        for policy in self.cluster.membership.buckets() {
            if blocked.contains(&policy.name) {
                continue;
            }
            let quorum = quorum(&policy);
            match quorum_needs.iter().position(|existing| existing.quorum == quorum) {
                Some(0) => {}
                Some(existing) => quorum_needs[existing].buckets.push(policy.name),
                None => quorum_needs.push(QuorumNeeds {
                    buckets: vec![policy.name],
                    quorum,
                }),
            }
        }
        quorum_needs.extend(blocked.iter().copied().map(|name| QuorumNeeds {
            buckets: vec![name.clone()],
            quorum: quorum(&self.cluster.bucket(name)),
        }));
        quorum_needs
    }

    /// Returns the partitions that this node holds but does not serve all reads for.
    pub(crate) fn unreadable_partitions(&self, rings: &ActiveRings) -> PartitionSet {
        let damaged = self.records.trees.unreadable_partition();
        if !self.trust.blocks_reads() && !self.is_incomplete() {
            return damaged.into_iter().collect();
        }
        let partitions = (0..rings.placement().ring().partitions()).map(PartitionId);
        let is_unreadable =
            |partition: &PartitionId| rings.is_primary_in_any_ring(*partition) && self.is_suspect(*partition);
        partitions.filter(is_unreadable).chain(damaged).collect()
    }

    /// Returns true if a member that stores `hint_bytes` of hints is within 1/64 of its hint budget. All
    /// nodes have the same budget.
    fn is_hint_budget_spent(&self, hint_bytes: u64) -> bool {
        let bytes_max = self.config.hints.bytes_max;
        hint_bytes >= bytes_max - bytes_max / 64
    }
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
    // A wiped member responds before it has received the ring and detected its data loss.
    let lacks_ring = status.ring_epoch == 0 && matches!(status.state(), State::Unassigned | State::Joining);
    let report = MemberReport {
        is_starting: status.confirming || lacks_ring,
        is_damaged: status.warning.contains(LocalReplica::UNREADABLE_BLOCKS)
            && status.partitions_suspect == 0,
        started_ms: started_ms.next_multiple_of(60_000).min(now_ms),
        unavailable: unavailable.unwrap_or_default(),
        ..MemberReport::default()
    };
    let Some(data) = &status.data else {
        return report;
    };
    let is_stalled = data.refuses_writes == LocalReplica::DISK_STALLED;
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
        blocked_buckets: data
            .blocked_buckets
            .iter()
            .map(|bucket| (bucket.name.clone(), PartitionSet::from_bytes(&bucket.partitions)))
            .collect(),
        is_full: !is_stalled && !data.refuses_writes.is_empty(),
        is_stalled,
        is_restoring: data.restore_id.is_some(),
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
            // The set of partitions takes precedence over this count.
            partitions_suspect: 9,
            data: Some(data.clone()),
            ..StatusResponse::default()
        };
        let report = report_from_status(&status(7), 7, 16);
        assert_eq!(report.unreadable, [1, 2].map(PartitionId).into_iter().collect());
        assert_eq!(report.stuck, [PartitionId(2)].into_iter().collect());
        assert!(report.is_full && report.is_restoring && !report.is_starting);
        assert_eq!(report.last_compared, [(MemberId::new("n2").unwrap(), 5)].into());
        assert_eq!(
            report_from_status(&status(8), 7, 16).unreadable,
            PartitionSet::all(16),
            "another ring"
        );
    }

    #[test]
    fn member_without_a_ring_does_not_count_as_serving() {
        for (ring_epoch, expected) in [(0, true), (1, false)] {
            let status = StatusResponse {
                state: State::Joining.into(),
                ring_epoch,
                ..StatusResponse::default()
            };
            assert_eq!(report_from_status(&status, 7, 16).is_starting, expected);
        }
    }

    #[test]
    fn timestamp_is_formatted_as_rfc_3339() {
        assert_eq!(format_time(1_798_898_590_123), "2027-01-02T14:03:10Z");
    }
}
