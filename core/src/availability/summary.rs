//! Summarizes the availability of all partitions in one human-readable sentence.

use std::collections::{BTreeMap, BTreeSet};

use super::{Availability, PartitionOutcome, QuorumNeeds, ReplicaProblem, UnavailablePartitions};
use crate::types::MemberId;

/// Maximum number of names that the availability summary lists without abbreviating the list.
const NAMES_MAX: usize = 3;

/// Members grouped by their problem.
type MembersByProblem<'a> = BTreeMap<ReplicaProblem, BTreeSet<&'a MemberId>>;

/// The results of the availability evaluation, accumulated over all partitions, from which the summary is
/// built.
pub(super) struct Findings<'a> {
    pub(super) partitions: u32,
    pub(super) members: usize,
    pub(super) unavailable: UnavailablePartitions,
    pub(super) rejections: Vec<RejectedRequests<'a>>,
    pub(super) degraded: u32,
    pub(super) stuck: u32,
    pub(super) remaining_ms: Option<u64>,
    pub(super) lost_ms: Option<(u64, u64)>,
    /// Members that cannot reach enough peers, and so reject requests which other members can serve.
    pub(super) isolated_members: Vec<&'a MemberId>,
    /// The problems that cause requests to be rejected.
    blocking_problems: MembersByProblem<'a>,
    /// All unhealthy members by problem, including those that cause no request to be rejected.
    all_problems: MembersByProblem<'a>,
}

/// The counts of unreadable and unwritable partitions for one group of buckets with the same quorum
/// requirements.
pub(super) struct RejectedRequests<'a> {
    needs: &'a QuorumNeeds,
    unavailable: UnavailablePartitions,
    /// Only some reads are rejected: keys that exist on all replicas can still be read.
    is_partial: bool,
}

impl<'a> RejectedRequests<'a> {
    pub(super) fn new(needs: &'a QuorumNeeds) -> Self {
        Self {
            needs,
            unavailable: UnavailablePartitions::default(),
            is_partial: false,
        }
    }

    pub(super) fn add(&mut self, outcome: PartitionOutcome) {
        self.unavailable.reads += u32::from(outcome.rejects_reads);
        self.unavailable.writes += u32::from(outcome.rejects_writes);
        self.is_partial |= outcome.rejects_reads && !outcome.rejects_all_reads;
    }

    /// Returns phrases that describe the unavailable operations. `buckets_phrase` is the phrase that names
    /// the buckets.
    fn describe(&self, partitions: u32, buckets_phrase: &str) -> Vec<String> {
        let phrase = |count: u32, is_partial: bool, verb: &str| match (count == partitions, is_partial) {
            (true, false) => format!("no key{buckets_phrase} can be {verb}"),
            (true, true) => format!("some keys{buckets_phrase} cannot be {verb}"),
            (false, false) => {
                format!("the keys{buckets_phrase} in {count} of {partitions} partitions cannot be {verb}")
            }
            (false, true) => {
                format!("some keys{buckets_phrase} in {count} of {partitions} partitions cannot be {verb}")
            }
        };
        let UnavailablePartitions { reads, writes } = self.unavailable;
        if reads == writes && !self.is_partial {
            return vec![phrase(reads, false, "read or written")];
        }
        let reads = (reads > 0).then(|| phrase(reads, self.is_partial, "read"));
        let writes = (writes > 0).then(|| phrase(writes, false, "written"));
        reads.into_iter().chain(writes).collect()
    }
}

impl<'a> Findings<'a> {
    pub(super) fn new(partitions: u32, members: usize, rejections: Vec<RejectedRequests<'a>>) -> Self {
        Self {
            partitions,
            members,
            unavailable: UnavailablePartitions::default(),
            rejections,
            degraded: 0,
            stuck: 0,
            remaining_ms: None,
            lost_ms: None,
            isolated_members: Vec::new(),
            blocking_problems: MembersByProblem::new(),
            all_problems: MembersByProblem::new(),
        }
    }

    pub(super) fn add_problem(&mut self, problem: ReplicaProblem, member: &'a MemberId, is_blocking: bool) {
        self.all_problems.entry(problem).or_default().insert(member);
        if is_blocking {
            self.blocking_problems.entry(problem).or_default().insert(member);
        }
    }

    pub(super) fn into_availability(self, format_time: impl Fn(u64) -> String) -> Availability {
        let has_rejections = self.unavailable != UnavailablePartitions::default();
        // Problems of members that are only in the next ring do not affect clients yet, so they are not
        // reported.
        let no_problems = MembersByProblem::new();
        let problems = match (has_rejections, self.degraded) {
            (true, _) => &self.blocking_problems,
            (false, 0) => &no_problems,
            (false, _) => &self.all_problems,
        };
        let needs_intervention = |problem: &ReplicaProblem| {
            matches!(
                problem,
                ReplicaProblem::Stuck
                    | ReplicaProblem::Unreachable
                    | ReplicaProblem::Restoring
                    | ReplicaProblem::Stalled
                    | ReplicaProblem::Full
            )
        };
        let is_self_healing = !problems.is_empty() && !problems.keys().any(needs_intervention);
        let remaining_ms = self.remaining_ms.filter(|_| is_self_healing);
        let mut causes = self.describe_causes(problems);
        if has_rejections
            && self
                .rejections
                .iter()
                .any(|rejection| rejection.needs.quorum.is_none())
        {
            causes.push("a bucket's replication settings do not fit the ring".to_owned());
        }
        let (headline, causes) = (self.describe_availability(), causes.join(", "));
        let separator = if causes.is_empty() { "" } else { ": " };
        let is_restoring = problems.contains_key(&ReplicaProblem::Restoring);
        let advice = if is_restoring {
            "; if the restore command has stopped, run it again".to_owned()
        } else if self.stuck > 0 {
            match self.lost_ms {
                Some((from, until)) => format!(
                    "; writes acknowledged between {} and {} may be lost, so an administrator must decide \
                     whether to accept the loss",
                    format_time(from),
                    format_time(until)
                ),
                None => {
                    "; acknowledged writes may be lost, so an administrator must decide whether to accept \
                     the loss"
                        .to_owned()
                }
            }
        } else if let Some(full) = problems.get(&ReplicaProblem::Full) {
            let pronoun = if full.len() > 1 { "them" } else { "it" };
            format!("; expand {pronoun} or delete keys")
        } else if let Some(remaining_ms) = remaining_ms {
            format!("; {} remaining", format_duration(remaining_ms))
        } else {
            String::new()
        };
        let command = if is_restoring {
            None
        } else if self.stuck > 0 {
            Some("dynamoctl accept-loss --yes")
        } else {
            problems
                .contains_key(&ReplicaProblem::Full)
                .then_some("dynamoctl delete --help")
        };
        let failed = self.blocking_problems.iter().flat_map(|(problem, members)| {
            let label = problem.label();
            members.iter().map(move |member| format!("{member} {label}"))
        });
        Availability {
            partitions: self.partitions,
            unavailable: self.unavailable,
            failed: failed.collect::<BTreeSet<_>>().into_iter().collect(),
            degraded: self.degraded,
            stuck: self.stuck,
            lost_ms: self.lost_ms.filter(|_| self.stuck > 0),
            remaining_ms: remaining_ms.filter(|_| has_rejections),
            summary: format!("{headline}{separator}{causes}{advice}"),
            command,
        }
    }

    /// Returns the first part of the availability summary, which states the keys that can be read and
    /// written.
    fn describe_availability(&self) -> String {
        if !self.isolated_members.is_empty() {
            let partition_count = self.unavailable.reads.max(self.unavailable.writes);
            let member_names = format_names(&self.isolated_members);
            let (refuse, it, reach) = if self.isolated_members.len() == 1 {
                ("refuses", "it", "does")
            } else {
                ("refuse", "they", "do")
            };
            return format!(
                "{member_names} {refuse} requests for the keys of {partition_count} of {} partitions now, since {it} {reach} not reach enough \
                 members; others serve these keys",
                self.partitions
            );
        }
        if self.unavailable == UnavailablePartitions::default() {
            let all = "every key can be read and written now";
            return match self.degraded {
                0 => all.to_owned(),
                degraded if degraded == self.partitions => format!("{all}, with fewer copies than usual"),
                degraded => format!(
                    "{all}, with fewer copies than usual in {degraded} of {} partitions",
                    self.partitions
                ),
            };
        }
        let first = self.rejections.first().filter(|first| {
            let mut all = self.rejections.iter();
            all.all(|rejection| rejection.unavailable == first.unavailable)
        });
        if let Some(all) = first {
            let phrases = all.describe(self.partitions, "").join(", ");
            let suffix = match all.unavailable {
                // Only writes are monitored, so it is unknown whether a stalled disk can still read.
                UnavailablePartitions { reads: 0, .. }
                    if self.blocking_problems.contains_key(&ReplicaProblem::Stalled) =>
                {
                    ", and reads may fail too"
                }
                UnavailablePartitions { reads: 0, .. } => ", every key can be read",
                // `unavailable.writes` covers only blind writes. An ordinary put or delete reads the key
                // first.
                UnavailablePartitions { writes: 0, .. } => {
                    ", so writes that read first fail too (blind writes succeed)"
                }
                _ => "",
            };
            return format!("{phrases} now{suffix}");
        }
        let rejected_groups = self.rejections.iter();
        let rejected_groups =
            rejected_groups.filter(|rejection| rejection.unavailable != UnavailablePartitions::default());
        let phrases = rejected_groups.clone();
        let phrases = phrases
            .flat_map(|rejection| rejection.describe(self.partitions, &describe_buckets(rejection.needs)));
        let phrases = phrases.collect::<Vec<_>>().join(", ");
        let only_named_buckets = rejected_groups
            .clone()
            .all(|rejection| !rejection.needs.buckets.is_empty());
        let suffix = if only_named_buckets {
            ", all other keys can be read and written"
        } else {
            ""
        };
        format!("{phrases} now{suffix}")
    }

    fn describe_causes(&self, problems: &MembersByProblem<'_>) -> Vec<String> {
        let cause = |(problem, members): (&ReplicaProblem, &BTreeSet<&MemberId>)| {
            let is_plural = members.len() > 1;
            let member_names = if is_plural && members.len() == self.members {
                format!("all {} members", members.len())
            } else {
                format_names(&members.iter().collect::<Vec<_>>())
            };
            let [have, get, not_responding, wait] = if is_plural {
                ["have", "get", "do not answer", "wait"]
            } else {
                ["has", "gets", "does not answer", "waits"]
            };
            match problem {
                ReplicaProblem::Stuck => {
                    format!("{member_names} {have} lost data that cannot be recovered from other members")
                }
                ReplicaProblem::Damaged => format!("{member_names} {have} unreadable disk blocks"),
                ReplicaProblem::Unreachable => format!("{member_names} {not_responding}"),
                ReplicaProblem::Restoring => "a backup is being restored".to_owned(),
                ReplicaProblem::Recovering => {
                    format!("{member_names} {have} lost data and {get} it back from other members")
                }
                ReplicaProblem::Starting => {
                    format!(
                        "{member_names} {have} just started and {wait} for a peer to confirm that local data is not \
                         stale"
                    )
                }
                ReplicaProblem::Stalled => format!("disk writes are stalled on {member_names}"),
                ReplicaProblem::Full if is_plural => format!("the disks of {member_names} are full"),
                ReplicaProblem::Full => format!("the disk of {member_names} is full"),
            }
        };
        problems.iter().map(cause).collect()
    }
}

impl ReplicaProblem {
    /// Returns the label for a replica that did not count towards a quorum, as in
    /// [`FailureKind`](crate::coordinator::FailureKind).
    fn label(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Damaged => "storage",
            Self::Stalled => "disk_stalled",
            Self::Full => "disk_full",
            Self::Stuck | Self::Restoring | Self::Recovering | Self::Starting => "suspect",
        }
    }
}

fn describe_buckets(needs: &QuorumNeeds) -> String {
    if needs.buckets.is_empty() {
        return String::new();
    }
    let noun = if needs.buckets.len() == 1 {
        "bucket"
    } else {
        "buckets"
    };
    let quorum_text = needs
        .quorum
        .map(|quorum| format!(" (R={}, W={})", quorum.r, quorum.w));
    format!(
        " of the {noun} {}{}",
        format_names(&needs.buckets),
        quorum_text.unwrap_or_default()
    )
}

/// Formats a list of names, abbreviating a long one as `a, b and 3 more`.
fn format_names(items: &[impl ToString]) -> String {
    let shown_count = if items.len() > NAMES_MAX {
        NAMES_MAX - 1
    } else {
        items.len()
    };
    let mut words: Vec<String> = items[..shown_count].iter().map(ToString::to_string).collect();
    if shown_count < items.len() {
        words.push(format!("{} more", items.len() - shown_count));
    }
    let last = words.pop().unwrap_or_default();
    if words.is_empty() {
        return last;
    }
    format!("{} and {last}", words.join(", "))
}

/// Formats a duration in words, rounded up, such as "about 12 minutes".
fn format_duration(ms: u64) -> String {
    const MINUTE: u64 = 60_000;
    let (count, unit) = match ms {
        0..=MINUTE => return "less than a minute".to_owned(),
        _ if ms <= 100 * MINUTE => (ms.div_ceil(MINUTE), "minutes"),
        _ if ms <= 48 * 60 * MINUTE => (ms.div_ceil(60 * MINUTE), "hours"),
        _ => (ms.div_ceil(24 * 60 * MINUTE), "days"),
    };
    format!("about {count} {unit}")
}
