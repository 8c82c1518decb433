//! Detects this node's [conditions](dynamo_core::health), and answers what the node may be used for.
//! [`messages`] describes the conditions.

mod messages;

use dynamo_core::{
    health::{Condition, Conditions, Use},
    mutant,
    restore::RestoreMember,
    trust::Trust,
    types::PartitionId,
};

use crate::{cluster::ActiveRings, failure::Failure, replica::LocalReplica};

impl LocalReplica {
    /// Returns true if the node can be used for `purpose` in all of its partitions.
    pub(crate) fn permits(&self, purpose: Use) -> bool {
        self.find(purpose.blockers(), None).is_empty()
    }

    /// Returns true if the node can be used for `purpose` in `partition`.
    pub(crate) fn permits_in(&self, purpose: Use, partition: PartitionId) -> bool {
        self.blocker(purpose, Some(partition)).is_none()
    }

    /// Returns the first condition that rules out `purpose` in `partition`, or in any partition.
    pub(crate) fn blocker(&self, purpose: Use, partition: Option<PartitionId>) -> Option<Condition> {
        self.find(purpose.blockers(), partition).iter().next()
    }

    /// Checks that the node can be used for `purpose`.
    ///
    /// # Errors
    /// `NOT_READY`, with the condition that rules it out.
    pub(crate) fn check(&self, purpose: Use) -> Result<(), Failure> {
        let blocker = self.blocker(purpose, None);
        blocker.map_or(Ok(()), |condition| Err(self.rejection(condition)))
    }

    /// Checks that the node's region serves reads.
    ///
    /// # Errors
    /// `NOT_READY` if the region may lack data of its database.
    pub(crate) fn check_region_complete(&self) -> Result<(), Failure> {
        let blocker = self.find(Conditions::OF_REGION, None).iter().next();
        blocker.map_or(Ok(()), |condition| Err(self.rejection(condition)))
    }

    /// Returns true if the node is in `condition`. To decide whether it may do something, use
    /// [`permits`](Self::permits).
    pub(crate) fn has(&self, condition: Condition) -> bool {
        !self.find(condition.into(), None).is_empty()
    }

    /// Returns all of the node's conditions.
    pub(crate) fn conditions(&self) -> Conditions {
        self.find(Conditions::ALL, None)
    }

    /// Returns the reason why the node is not ready, or `None` if it is ready.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        let blocker = self.blocker(Use::Ready, None);
        blocker.map(|condition| self.describe(condition))
    }

    /// Returns those of `candidates` that apply. Checks no others, because this runs for every request.
    fn find(&self, candidates: Conditions, partition: Option<PartitionId>) -> Conditions {
        let others = candidates.difference(Trust::CONDITIONS).iter();
        let others: Conditions = others.filter(|condition| self.detect(*condition)).collect();
        mutant!(
            "EmptiedCountsInReads",
            if partition.is_some() {
                return others;
            }
        );
        // The store is checked last, because a restore can start a recovery just before it ends.
        let knows_all_rings = || self.cluster.membership.knows_all_rings();
        let of_store = self.trust.conditions(partition, knows_all_rings);
        others.union(of_store.intersection(candidates))
    }

    /// Returns true if the node is in `condition`, unless that is one of [`Trust::CONDITIONS`].
    fn detect(&self, condition: Condition) -> bool {
        let cluster = &self.cluster;
        let rings_satisfy =
            |test: fn(&ActiveRings) -> bool| cluster.rings.active().as_deref().is_some_and(test);
        match condition {
            Condition::Draining => cluster.process.is_draining(),
            Condition::CopiedStore => {
                let is_copy = || {
                    cluster
                        .membership
                        .inactive_store()
                        .is_some_and(|store| store.is_copy)
                };
                cluster.rings.active().is_none() && is_copy()
            }
            Condition::NoRing => cluster.rings.active().is_none(),
            // Ends when the leaving members stop being ready, so that a load balancer always has a target.
            Condition::Joining => {
                rings_satisfy(|rings| is_joining(rings) && rings.epoch() != rings.newest().epoch)
            }
            Condition::Leaving => {
                let is_outside =
                    |rings: &ActiveRings| is_dead(rings) || !(rings.is_in_base_ring() || is_joining(rings));
                cluster.process.is_leaving() || rings_satisfy(is_outside)
            }
            Condition::UndecidedRegion => self.is_undecided_region(),
            Condition::NewRegion => cluster.is_incomplete_region(),
            Condition::CheckingTls => {
                self.security.is_plaintext_unconfirmed()
                    && cluster.rings.active().is_some()
                    && self.trust.read(Trust::is_awaiting_first_response)
            }
            Condition::CheckingClock => cluster.clock.is_starting(),
            Condition::CheckingDns | Condition::DnsFailing => {
                cluster.rings.active().is_some() && cluster.peers.locations.condition() == Some(condition)
            }
            Condition::Restoring => self.restore.is_in_progress(),
            Condition::RestoreUnmerged => {
                self.restore.is_in_progress() && !self.restore.read(RestoreMember::is_source)
            }
            Condition::CertificateExpired => self.security.is_certificate_expired(),
            Condition::DiskStalled => self.records.writer.is_stalled(),
            Condition::DiskFull => self.disk_shortfall().is_some(),
            Condition::DiskUnreadable => {
                let records = &self.records;
                records.trees.unreadable_partition().is_some() || records.failed_reads.confirmed().is_some()
            }
            Condition::DuplicateId => self.trust.id_conflicts.warning().is_some(),
            // Every clock is unconfirmed during startup.
            Condition::ClockUnconfirmed => {
                cluster.clock.trusted_now_ms().is_err() && self.permits(Use::Ready)
            }
            Condition::ClockWrong => cluster.clock.error_ms().is_some_and(|ahead_ms| ahead_ms != 0),
            Condition::NeedsSalvage => self.unsalvaged_store.lock().is_some(),
            Condition::Isolated => cluster.is_isolated_member(),
            Condition::LongIsolation => self.is_isolated_for_too_long(),
            Condition::PublicCertificateExpired => self.security.is_public_certificate_expired(),
            Condition::CertificateExpiring => self.security.expiring_at_s().is_some(),
            Condition::SecurityRejected => self.security.reload_error().is_some(),
            Condition::IdConflict
            | Condition::RolledBack
            | Condition::Confirming
            | Condition::AwaitingPeers
            | Condition::Recovering
            | Condition::Unconfirmed
            | Condition::PossiblyOutdated => false,
        }
    }
}

fn is_dead(rings: &ActiveRings) -> bool {
    rings.layouts().dead().contains(rings.me())
}

fn is_joining(rings: &ActiveRings) -> bool {
    !rings.is_in_base_ring() && !is_dead(rings) && rings.layouts().next().is_some()
}
