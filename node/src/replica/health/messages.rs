//! Describes this node's conditions to people. No decision reads these texts, except in release 32d10815, which
//! needs the [`phrases`].

use dynamo_core::{health::Condition, types::MemberId};
use dynamo_proto::health::phrases;
use dynamo_storage::quarantine::{self, READ_ERROR_REMEDY};

use super::is_dead;
use crate::{
    cluster::{ActiveRings, clock::CHECKING_CLOCK, step_name},
    failure::{Failure, Reason, not_ready},
    replica::{LocalReplica, availability::format_time},
    security::tls_marker::PLAINTEXT_MARKER,
};

const MIB: u64 = 1 << 20;

const ROLLED_BACK: &str =
    "the disk was rolled back; checking the other replicas before its data is merged or quarantined";
const UNCONFIRMED: &str = "waiting for a peer to confirm that local data is not stale";

impl LocalReplica {
    /// Returns the cause of a condition and its remedy. Omits the details if the condition has just ended.
    pub(crate) fn describe(&self, condition: Condition) -> String {
        let description = self.describe_if_present(condition);
        description.unwrap_or_else(|| condition.name().to_owned())
    }

    /// Returns the failure of a request that `condition` rules out.
    pub(crate) fn rejection(&self, condition: Condition) -> Failure {
        match condition {
            Condition::UndecidedRegion | Condition::NewRegion => {
                Failure::new(Reason::NotReady, self.describe(condition))
            }
            Condition::RolledBack => not_ready(ROLLED_BACK),
            Condition::Confirming => not_ready(UNCONFIRMED),
            Condition::DiskStalled => {
                let mut failure = not_ready(phrases::DISK_STALLED);
                failure.condition = Some(condition);
                failure
            }
            _ => not_ready(&self.describe(condition)),
        }
    }

    fn describe_if_present(&self, condition: Condition) -> Option<String> {
        let cluster = &self.cluster;
        Some(match condition {
            Condition::Draining => "draining: the node is stopping".to_owned(),
            Condition::NoRing if self.dead.is_handing_off() => format!(
                "leaving: this member was declared dead, and is handing off its records ({}% done)",
                u32::from(self.dead.sent_ranges()) * 100 / 256
            ),
            Condition::CopiedStore | Condition::NoRing => cluster.membership.not_ready_reason(),
            Condition::Joining => self.describe_joining(cluster.rings.active().as_deref()?)?,
            Condition::Leaving => describe_leaving(cluster.rings.active().as_deref()?).to_owned(),
            Condition::UndecidedRegion => {
                "this cluster has become a region, and is checking whether it has data, \
                                           which needs all its members"
                    .to_owned()
            }
            Condition::NewRegion => self.describe_new_region(),
            Condition::IdConflict => format!(
                "namesake: {}; stop one of the two nodes, and the other continues automatically",
                self.trust.read(|trust| trust.id_conflict().map(str::to_owned))?
            ),
            Condition::RolledBack => format!("confirming: {ROLLED_BACK}"),
            Condition::Confirming => format!("confirming: {UNCONFIRMED}"),
            Condition::AwaitingPeers | Condition::Unconfirmed | Condition::PossiblyOutdated => {
                UNCONFIRMED.to_owned()
            }
            Condition::CheckingTls => format!(
                "confirming: waiting for a peer to show that the cluster does not require TLS. Start the other members, \
                 or pass --security-dir. If the cluster has no TLS and its other members are lost, create the file \
                 {PLAINTEXT_MARKER} in the data directory and restart the node"
            ),
            Condition::CheckingClock => CHECKING_CLOCK.to_owned(),
            Condition::CheckingDns => "it has just started, and is checking its DNS".to_owned(),
            Condition::DnsFailing => format!(
                "it cannot resolve the names of its peers ({}): check the DNS servers, and its own DNS settings",
                cluster.peers.locations.dns_error()?
            ),
            Condition::Restoring | Condition::RestoreUnmerged => format!(
                "{} reads are rejected until the restore completes. If it was interrupted, run `dynamoctl backup \
                 restore` again. Before its commit, you can cancel it with `dynamoctl backup cancel-restore`",
                phrases::RESTORING
            ),
            Condition::Recovering => self.describe_recovery(),
            Condition::CertificateExpired => {
                "its certificate has expired, so clients and peers reject it: renew \
                                              tls.crt, and check the clock"
                    .to_owned()
            }
            Condition::DiskStalled => phrases::DISK_STALLED.to_owned(),
            Condition::DiskFull => self.describe_full_disk()?,
            Condition::DiskUnreadable => format!(
                "partition {} has {}; {READ_ERROR_REMEDY}",
                self.damaged_partition()?.0,
                phrases::UNREADABLE_BLOCKS
            ),
            Condition::DuplicateId => self.trust.id_conflicts.warning()?,
            Condition::ClockUnconfirmed => phrases::CLOCK_UNCONFIRMED.to_owned(),
            Condition::ClockWrong => {
                "its clock differs from the cluster's time: check NTP on its machine".to_owned()
            }
            Condition::NeedsSalvage => {
                let name = self.unsalvaged_store.lock().clone()?;
                format!(
                    "keys with N = 1 may exist only in quarantine: on {}, run `{} {name} --yes`, then `dynamoctl \
                     quarantine delete {name}`",
                    cluster.membership.me()?.member,
                    phrases::SALVAGE_COMMAND
                )
            }
            Condition::Isolated => {
                "it cannot reach most of its peers: if they are running, check its outgoing \
                                    connections and DNS"
                    .to_owned()
            }
            Condition::LongIsolation => {
                "it has reached no majority of its peers for background.deadMemberWaitMs, and rejects writes because it \
                 may have been removed: restore its connections, or declare the lost members dead"
                    .to_owned()
            }
            Condition::PublicCertificateExpired => {
                "public.crt has expired, so clients that use its names reject it: renew it".to_owned()
            }
            Condition::CertificateExpiring => format!(
                "a certificate is valid only until {}: check tls.crt, ca.crt and public.crt",
                format_time(self.security.expiring_at_s()?.saturating_mul(1000))
            ),
            Condition::SecurityRejected => format!(
                "it still uses its previous certificates and grants: {}",
                self.security.reload_error()?
            ),
        })
    }

    fn describe_new_region(&self) -> String {
        let links = self.cluster.regions.links();
        let advice = if links.iter().all(|link| link.client.address().is_empty()) {
            "it has no address or credentials of any other region, so run `dynamoctl region link`"
        } else {
            "`dynamoctl status` shows the progress"
        };
        format!(
            "this region is new, and rejects reads until it has copied all data from another region; {advice}"
        )
    }

    fn describe_full_disk(&self) -> Option<String> {
        let (free_bytes, required_bytes) = self.disk_shortfall()?;
        Some(format!(
            "its disk has {} MiB left and writes need {} MiB: enlarge the disk, delete data \
             (`dynamoctl bucket list`), or delete quarantined stores (`dynamoctl quarantine`)",
            free_bytes / MIB,
            required_bytes.div_ceil(MIB)
        ))
    }

    fn describe_recovery(&self) -> String {
        let suspect = self.trust.partitions_suspect();
        let mut summary =
            format!("suspect: {suspect} partitions still have to be recovered from other members");
        summary += &self.describe_transfer(self.recovery_remaining_ms());
        match self.trust.with_recovery(|recovery| recovery.progress().stuck) {
            None | Some(0) => summary,
            Some(stuck) => format!("{summary}; {}", self.stuck_remedy(stuck)),
        }
    }

    /// Describes the progress of a transfer in parentheses. Returns an empty string until it has copied 1 MiB.
    fn describe_transfer(&self, remaining_ms: Option<u64>) -> String {
        let (bytes, bytes_per_s) = self.cluster.rings.pulled_bytes_and_rate();
        if bytes < MIB {
            return String::new();
        }
        let remaining = remaining_ms.map(|ms| format!(", about {} min left", ms.div_ceil(60_000)));
        let rate = bytes_per_s as f64 / MIB as f64;
        format!(
            " ({} MiB copied at {rate:.1} MiB/s{})",
            bytes / MIB,
            remaining.unwrap_or_default()
        )
    }

    /// Returns the advice for an administrator when `stuck` partitions cannot be recovered, because all their
    /// replicas may have lost writes and wait for each other.
    fn stuck_remedy(&self, stuck: usize) -> String {
        let quarantined = quarantine::list_names(&self.config.data_dir).unwrap_or_default();
        let salvage_step = quarantined.last().map_or_else(String::new, |store| {
            format!("salvage this node's quarantined data (`dynamoctl salvage {store} --yes`), then ")
        });
        format!(
            "{stuck} cannot be recovered because the other replicas are also suspect. To continue, \
             {salvage_step}run `dynamoctl accept-loss --yes` on any member"
        )
    }

    fn describe_joining(&self, rings: &ActiveRings) -> Option<String> {
        let next = rings.layouts().next()?;
        let epoch = next.ring().epoch();
        let (progress, remaining_ms) = self.cluster.rings.pull_progress();
        let pending_step = self.cluster.membership.transition().and_then(|transition| {
            transition.pending_step().map(|(step, members)| {
                let members: Vec<&str> = members.into_iter().map(MemberId::as_str).collect();
                format!("waiting for step {} of {}", step_name(step), members.join(", "))
            })
        });
        let mut reason = format!(
            "joining: ring {epoch} adds this member; {} of {} partitions transferred{}; {}",
            progress.done,
            progress.partitions,
            self.describe_transfer(remaining_ms),
            pending_step.unwrap_or_default()
        );
        if let Some(disk_full) = self.describe_full_disk() {
            reason += "; ";
            reason += &disk_full;
        }
        Some(reason)
    }
}

fn describe_leaving(rings: &ActiveRings) -> &'static str {
    if is_dead(rings) {
        "leaving: this member was declared dead"
    } else if rings.is_in_base_ring() {
        "leaving: the next ring does not list this member"
    } else {
        "leaving: this node is outside the ring, but is keeping its data until a ring without the dead members \
         replaces the active ring"
    }
}
