//! The health of a member: the [conditions](Condition) that it can be in, and the [uses](Use) that each rules out.
//!
//! ```text
//!   store trust, disk, clock, ─▶ Conditions ─┬─▶ Use::blockers ─▶ requests and background tasks
//!   certificates, lifecycle                  └─▶ status, probes, metrics, alerts, the operator
//! ```
//!
//! A healthy member has no condition. Callers name the use that they need, and never combine conditions
//! themselves, so a new condition needs only a new row in [`Condition::verdicts`].

/// Declares an enum without fields, with a list of its variants and their names.
macro_rules! named_enum {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            /// All variants, in the order of their declaration.
            pub const ALL: [Self; [$(Self::$variant),*].len()] = [$(Self::$variant),*];

            /// Returns the variant's name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => stringify!($variant),)*
                }
            }
        }
    };
}

named_enum! {
    /// A state in which a member is restricted or needs attention. If several rule out a use, the first is reported.
    /// The names appear in statuses and metrics, and must not change.
    Condition {
        /// The process is shutting down.
        Draining,
        /// The store is a copy of the volume of a member that runs elsewhere.
        CopiedStore,
        /// No ring lists the node.
        NoRing,
        /// Only the next ring lists the member.
        Joining,
        /// The member is about to leave the ring, or was declared dead.
        Leaving,
        /// The cluster has become a region, and does not know yet whether it has data.
        UndecidedRegion,
        /// The cluster is a new region that has not copied all data yet.
        NewRegion,
        /// Peers treat another node as this member.
        IdConflict,
        /// The disk was rolled back, and it is undecided whether its data is merged or quarantined.
        RolledBack,
        /// The node runs without TLS, and neither its data directory nor a peer has shown that the cluster allows that.
        CheckingTls,
        /// The node has just started, and waits for a peer to confirm that its store is not stale.
        Confirming,
        /// Until a peer responds, a write could reuse a dot, or be lost because the member or its ring was removed.
        AwaitingPeers,
        /// The node is comparing its clock with those of its peers for the first time.
        CheckingClock,
        /// The node has just started, and has not checked yet that the names of its peers resolve.
        CheckingDns,
        /// A full restore is in progress.
        Restoring,
        /// The store lacks restored records that a peer would not receive from the restore itself.
        RestoreUnmerged,
        /// The store may lack acknowledged writes, and recovers them from its peers. Applies per partition.
        Recovering,
        /// No peer has confirmed the store, so it may still turn out to be rolled back.
        Unconfirmed,
        /// The store is unconfirmed, and peers may have compacted or collected its old values.
        PossiblyOutdated,
        /// Peers and clients reject the node's own certificate, because it has expired.
        CertificateExpired,
        /// A write to the disk has been blocked for ten seconds.
        DiskStalled,
        /// The disk has less free space than its reserve.
        DiskFull,
        /// Blocks of the store cannot be read. Each read that touches such a block fails by itself.
        DiskUnreadable,
        /// Another node with this member's ID responds at the member's previous address.
        DuplicateId,
        /// Too few peers have confirmed the node's clock, so it rejects writes that depend on the time.
        ClockUnconfirmed,
        /// The node's clock differs from the cluster's time, which the node uses instead.
        ClockWrong,
        /// A quarantined store may have the only copy of some keys.
        NeedsSalvage,
        /// The node cannot reach more than half of its peers.
        Isolated,
        /// The node cannot resolve the names of its peers, and reaches only those whose IP addresses it knows.
        DnsFailing,
        /// Clients that use the names of the public certificate reject it, because it has expired.
        PublicCertificateExpired,
        /// A certificate or its CA expires within [`CERTIFICATE_WARNING_S`].
        CertificateExpiring,
        /// The security directory is invalid, so the node keeps its previous certificates and grants.
        SecurityRejected,
        /// The node has been isolated for longer than its peers wait for a dead member, so it could lose any
        /// write.
        LongIsolation,
    }
}

named_enum! {
    /// A purpose for which a member can be used.
    Use {
        /// Receives traffic from load balancers, and counts as serving for the operator.
        Ready,
        /// Acts on its stored records and rings at all: returns records, announces progress, takes ring steps.
        Participate,
        /// Coordinates gets and listings.
        CoordinateReads,
        /// Coordinates writes, which includes assigning their dots.
        CoordinateWrites,
        /// Counts towards a read quorum, and represents its region to others.
        Read,
        /// Promises and votes in conditional writes.
        Vote,
        /// Is a complete source for a member that pulls a partition.
        Source,
        /// Agrees to the garbage collection of tombstones and expired values.
        CollectGarbage,
        /// Is the source of a backup.
        BackUp,
        /// Treats its records as complete, without a quorum: starts anti-entropy, and counts keys.
        Compare,
        /// Proposes a ring.
        ProposeRing,
        /// Confirms that it has all data of the next ring.
        ConfirmSync,
        /// Hands off and erases the records of partitions that it does not own.
        HandOff,
        /// Relies on its store not being quarantined: delivers hints, and keeps no extra copy of a write.
        KeepStore,
        /// Treats values that are older than the grace period as current.
        TrustOldValues,
        /// Commits changes, including deletes.
        Write,
        /// Stores more data.
        AddData,
        /// Sends and receives partitions without errors.
        Transfer,
        /// Is relied on while another member is restarted or drained.
        Cover,
    }
}

/// The remaining validity, in seconds, below which a certificate is [`Condition::CertificateExpiring`]. Issuers
/// such as cert-manager renew a 90-day certificate 30 days before its expiry, which must not raise an alert.
pub const CERTIFICATE_WARNING_S: u64 = 14 * 86_400;

impl Condition {
    /// Returns whether the condition allows (`O`) or rules out (`X`) each use, in the order of [`Use::ALL`].
    ///
    /// Readiness never depends on peers or on free space: these affect all members at once, which would then
    /// receive no reads and deletes either.
    #[rustfmt::skip]
    #[allow(clippy::match_same_arms, reason = "one row per condition")]
    const fn verdicts(self) -> [bool; Use::ALL.len()] {
        const O: bool = true;
        const X: bool = false;
        match self {
            //                           Ready
            //                           |  Participate
            //                           |  |  CoordinateReads
            //                           |  |  |  CoordinateWrites
            //                           |  |  |  |    Read
            //                           |  |  |  |    |  Vote
            //                           |  |  |  |    |  |  Source
            //                           |  |  |  |    |  |  |  CollectGarbage
            //                           |  |  |  |    |  |  |  |    BackUp
            //                           |  |  |  |    |  |  |  |    |  Compare
            //                           |  |  |  |    |  |  |  |    |  |  ProposeRing
            //                           |  |  |  |    |  |  |  |    |  |  |  ConfirmSync
            //                           |  |  |  |    |  |  |  |    |  |  |  |    HandOff
            //                           |  |  |  |    |  |  |  |    |  |  |  |    |  KeepStore
            //                           |  |  |  |    |  |  |  |    |  |  |  |    |  |  TrustOldValues
            //                           |  |  |  |    |  |  |  |    |  |  |  |    |  |  |  Write
            //                           |  |  |  |    |  |  |  |    |  |  |  |    |  |  |  |    AddData
            //                           |  |  |  |    |  |  |  |    |  |  |  |    |  |  |  |    |  Transfer
            //                           |  |  |  |    |  |  |  |    |  |  |  |    |  |  |  |    |  |  Cover
            Self::Draining =>           [X, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::CopiedStore =>        [X, O, X, X,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::NoRing =>             [X, O, X, X,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::Joining =>            [X, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::Leaving =>            [X, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::UndecidedRegion =>    [O, O, X, X,   O, O, O, O,   X, O, O, O,   O, O, O, O,   O, O, O],
            Self::NewRegion =>          [O, O, X, O,   O, O, O, O,   X, O, O, O,   O, O, O, O,   O, O, O],
            Self::IdConflict =>         [X, X, X, O,   X, X, X, X,   X, O, X, O,   O, O, O, O,   O, X, X],
            Self::RolledBack =>         [X, X, X, O,   X, X, X, X,   X, X, X, X,   X, X, X, O,   O, X, X],
            Self::CheckingTls =>        [X, X, X, X,   X, X, X, X,   X, O, X, O,   O, O, O, O,   O, X, X],
            Self::Confirming =>         [X, X, X, O,   X, X, X, X,   X, O, X, O,   O, O, O, O,   O, X, X],
            Self::AwaitingPeers =>      [O, O, O, X,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::CheckingClock =>      [X, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::CheckingDns =>        [O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            Self::Restoring =>          [X, O, O, O,   X, X, O, X,   X, X, O, O,   O, O, O, O,   O, O, X],
            Self::RestoreUnmerged =>    [X, O, O, O,   O, O, X, O,   O, O, O, O,   O, O, O, O,   O, X, X],
            Self::Recovering =>         [X, O, O, O,   X, X, X, X,   X, X, X, X,   X, O, O, O,   O, X, X],
            Self::Unconfirmed =>        [O, O, O, O,   O, O, O, O,   X, O, O, O,   X, X, O, O,   O, O, X],
            Self::PossiblyOutdated =>   [O, O, O, O,   O, O, O, O,   X, O, O, O,   X, X, X, O,   O, O, X],
            Self::CertificateExpired => [X, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, X, X],
            Self::DiskStalled =>        [X, O, O, O,   O, O, O, O,   X, O, O, O,   O, O, O, X,   X, X, X],
            Self::DiskFull =>           [O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   X, O, X],
            Self::DiskUnreadable =>     [O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, X, X],
            Self::Isolated =>           [O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, X, O],
            Self::LongIsolation =>      [O, O, O, X,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, X, X],
            Self::DnsFailing =>         [O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, O, O,   O, O, X],
            // These only inform administrators. The affected requests fail individually.
            Self::DuplicateId
            | Self::ClockUnconfirmed
            | Self::ClockWrong
            | Self::NeedsSalvage
            | Self::PublicCertificateExpired
            | Self::CertificateExpiring
            | Self::SecurityRejected => [O; Use::ALL.len()],
        }
    }

    /// Returns true if an administrator should look at the member, and false if the condition is a normal phase
    /// of a start, a stop, a recovery or a ring change.
    pub const fn needs_attention(self) -> bool {
        match self {
            Self::CopiedStore
            | Self::IdConflict
            | Self::CertificateExpired
            | Self::DiskStalled
            | Self::DiskFull
            | Self::DiskUnreadable
            | Self::DuplicateId
            | Self::ClockUnconfirmed
            | Self::ClockWrong
            | Self::NeedsSalvage
            | Self::Isolated
            | Self::LongIsolation
            | Self::DnsFailing
            | Self::PublicCertificateExpired
            | Self::CertificateExpiring
            | Self::SecurityRejected => true,
            Self::Draining
            | Self::NoRing
            | Self::Joining
            | Self::Leaving
            | Self::UndecidedRegion
            | Self::NewRegion
            | Self::RolledBack
            | Self::CheckingTls
            | Self::Confirming
            | Self::AwaitingPeers
            | Self::CheckingClock
            | Self::CheckingDns
            | Self::Restoring
            | Self::RestoreUnmerged
            | Self::Recovering
            | Self::Unconfirmed
            | Self::PossiblyOutdated => false,
        }
    }

    /// Returns the condition with this [name](Self::name), or `None` for one of a newer release.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|condition| condition.name() == name)
    }
}

/// For each use, the conditions that rule it out.
static BLOCKERS: [Conditions; Use::ALL.len()] = {
    let mut blockers = [Conditions::NONE; Use::ALL.len()];
    let mut pair = 0;
    while pair < Condition::ALL.len() * Use::ALL.len() {
        let (condition, column) = (Condition::ALL[pair / Use::ALL.len()], pair % Use::ALL.len());
        if !condition.verdicts()[column] {
            blockers[column] = blockers[column].with(condition);
        }
        pair += 1;
    }
    blockers
};

impl Use {
    /// Returns the conditions that rule out this use.
    pub fn blockers(self) -> Conditions {
        BLOCKERS[self as usize]
    }
}

/// A set of conditions.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Conditions(u64);

impl Conditions {
    /// The conditions of a healthy member.
    pub const NONE: Self = Self(0);
    /// The set of all conditions.
    pub const ALL: Self = Self::of(&Condition::ALL);
    /// The conditions that all members of a region share while it rejects reads.
    pub const OF_REGION: Self = Self::of(&[Condition::UndecidedRegion, Condition::NewRegion]);

    /// Returns the set of the listed conditions.
    pub const fn of(conditions: &[Condition]) -> Self {
        match conditions {
            [] => Self::NONE,
            [first, others @ ..] => Self::of(others).with(*first),
        }
    }

    /// Parses the [names](Condition::name) that a member has reported. Ignores those of a newer release.
    pub fn from_names(names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let names = names.into_iter();
        names.filter_map(|name| Condition::parse(name.as_ref())).collect()
    }

    #[must_use]
    pub const fn with(self, condition: Condition) -> Self {
        Self(self.0 | 1 << condition as u32)
    }

    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    #[must_use]
    pub const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub const fn contains(self, condition: Condition) -> bool {
        self.0 & 1 << condition as u32 != 0
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the conditions in the order of their declaration.
    pub fn iter(mut self) -> impl Iterator<Item = Condition> {
        std::iter::from_fn(move || {
            let first = *Condition::ALL.get(self.0.trailing_zeros() as usize)?;
            self.0 &= self.0 - 1;
            Some(first)
        })
    }

    /// Returns the first of the conditions that rules out `purpose`.
    pub fn blocker(self, purpose: Use) -> Option<Condition> {
        self.intersection(purpose.blockers()).iter().next()
    }

    /// Returns true if a member with these conditions can be used for `purpose`.
    pub fn permit(self, purpose: Use) -> bool {
        self.blocker(purpose).is_none()
    }

    /// Returns the conditions that [need attention](Condition::needs_attention).
    #[must_use]
    pub fn faults(self) -> Self {
        let faults = self.iter().filter(|condition| condition.needs_attention());
        faults.collect()
    }

    /// Returns true if the member runs but counts as down, because a fault keeps it from being ready.
    pub fn is_down(self) -> bool {
        !self.faults().permit(Use::Ready)
    }
}

impl From<Condition> for Conditions {
    fn from(condition: Condition) -> Self {
        Self::NONE.with(condition)
    }
}

impl FromIterator<Condition> for Conditions {
    fn from_iter<I: IntoIterator<Item = Condition>>(conditions: I) -> Self {
        conditions.into_iter().fold(Self::NONE, Self::with)
    }
}

impl std::fmt::Debug for Conditions {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::{Condition::*, *};

    #[test]
    fn set_keeps_the_order_and_ignores_unknown_names() {
        assert_eq!(Conditions::ALL.iter().collect::<Vec<_>>(), Condition::ALL);
        let conditions = Conditions::from_names(["DiskFull", "OfANewerRelease", "Draining"]);
        assert_eq!(conditions.iter().collect::<Vec<_>>(), [Draining, DiskFull]);
        assert_eq!(conditions.blocker(Use::AddData), Some(DiskFull));
        assert!(conditions.permit(Use::Write));
    }

    #[test]
    fn member_that_cannot_be_read_is_trusted_with_nothing_that_needs_its_data() {
        for condition in Use::Read.blockers().iter() {
            for purpose in [
                Use::Ready,
                Use::Vote,
                Use::CollectGarbage,
                Use::BackUp,
                Use::Cover,
            ] {
                assert!(
                    purpose.blockers().contains(condition),
                    "{condition:?} {purpose:?}"
                );
            }
        }
        let unusable = Use::Participate.blockers();
        assert_eq!(
            unusable,
            Conditions::of(&[IdConflict, RolledBack, CheckingTls, Confirming])
        );
        for purpose in [Use::CoordinateReads, Use::Read, Use::Source, Use::ProposeRing] {
            assert_eq!(unusable.difference(purpose.blockers()), Conditions::NONE);
        }
    }

    #[test]
    fn only_faults_of_the_member_itself_make_it_count_as_down() {
        let is_down = |condition: &Condition| Conditions::from(*condition).is_down();
        let down: Vec<_> = Conditions::ALL.iter().filter(is_down).collect();
        assert_eq!(down, [CopiedStore, IdConflict, CertificateExpired, DiskStalled]);
        assert!(Conditions::of(&[DiskFull, Isolated]).permit(Use::Ready));
    }
}
