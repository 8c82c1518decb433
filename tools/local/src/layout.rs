//! The layout of a ring: node count, zone count, replication factor N and partition count Q. The layout
//! cannot change once the ring has data.

use serde::{Deserialize, Serialize};

/// Maximum number of nodes on one machine. Each node is a process with its own RocksDB.
const NODES_MAX: u32 = 64;
/// Maximum number of zones in a local ring, because each zone is named by one letter.
const ZONES_MAX: u32 = 26;
/// The maximum replication factor that `dynamo.admin.v1` accepts.
const FACTOR_MAX: u32 = 7;
/// The partition counts that `dynamo.admin.v1` accepts.
const PARTITIONS: std::ops::RangeInclusive<u32> = 8..=16384;

const NODES_DEFAULT: u32 = 6;
const ZONES_DEFAULT: u32 = 3;
const FACTOR_DEFAULT: u32 = 3;
const PARTITIONS_DEFAULT: u32 = 256;

/// The node count, zone count, replication factor and partition count of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Layout {
    /// Number of node processes, 1..=64.
    pub nodes: u32,
    /// Number of zones, 1..=26 and at most `nodes`.
    pub zones: u32,
    /// Replication factor N, 1..=7 and at most `nodes`.
    pub factor: u32,
    /// Number of partitions Q: a power of two in 8..=16384, and at least `nodes`.
    pub partitions: u32,
}

/// A requested layout. Unset fields are taken from the stored ring, or else from the defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestedLayout {
    /// The requested number of node processes; default 6.
    pub nodes: Option<u32>,
    /// The requested number of zones; default 3, or fewer if there are fewer nodes.
    pub zones: Option<u32>,
    /// The requested replication factor N; default 3, or fewer if there are fewer nodes.
    pub factor: Option<u32>,
    /// The requested number of ring partitions Q; default 256.
    pub partitions: Option<u32>,
}

/// The member id and zone of a node in a layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedMember {
    /// The node's member id: `node-1`, `node-2`, ...
    pub member: String,
    /// The node's zone: `zone-a`, `zone-b`, ..., assigned round-robin.
    pub zone: String,
}

/// An invalid layout or quorum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The number of nodes, zones, replicas or partitions is out of range.
    #[error("cannot create a ring with {value} {what}: expected {allowed}")]
    OutOfRange {
        /// The name of the layout setting that is out of range, such as `nodes`.
        what: &'static str,
        /// The requested value.
        value: u32,
        /// A description of the valid values.
        allowed: String,
    },
    /// There are more zones than nodes.
    #[error(
        "cannot spread {zones} zones over {nodes} nodes: every zone needs a node; use \
         --zones {nodes} or --nodes {zones} (make run: ZONES={nodes} or NODES={zones})"
    )]
    ZonesWithoutNodes {
        /// The requested number of zones.
        zones: u32,
        /// The requested number of nodes.
        nodes: u32,
    },
    /// There are more replicas than nodes.
    #[error(
        "cannot place {factor} replicas (N) on {nodes} nodes: each replica needs its own node; use \
         --factor {nodes} or --nodes {factor} (make run: N={nodes} or NODES={factor})"
    )]
    FactorAboveNodes {
        /// The requested replication factor.
        factor: u32,
        /// The requested number of nodes.
        nodes: u32,
    },
    /// A quorum is outside 1..=N.
    #[error("a {what} quorum of {value} is invalid: with {factor} replicas (N) it must be 1 to {factor}")]
    Quorum {
        /// The kind of quorum that is invalid: `read` or `write`.
        what: &'static str,
        /// The requested quorum.
        value: u32,
        /// The replication factor N.
        factor: u32,
    },
}

impl RequestedLayout {
    /// Returns the layout for a new ring, with defaults for unset fields.
    ///
    /// # Errors
    /// If a value is out of range or the values are inconsistent.
    pub fn to_layout(self) -> Result<Layout, LayoutError> {
        let nodes = self.nodes.unwrap_or(NODES_DEFAULT);
        let layout = Layout {
            nodes,
            zones: self.zones.unwrap_or(ZONES_DEFAULT.min(nodes)),
            factor: self.factor.unwrap_or(FACTOR_DEFAULT.min(nodes)),
            partitions: self.partitions.unwrap_or(PARTITIONS_DEFAULT),
        };
        layout.check()?;
        Ok(layout)
    }

    /// Returns the requested values that differ from `stored`, formatted like `--nodes 4 (stored: 6)`.
    pub fn differences(self, stored: Layout) -> Vec<String> {
        let pairs = [
            ("--nodes", self.nodes, stored.nodes),
            ("--zones", self.zones, stored.zones),
            ("--factor", self.factor, stored.factor),
            ("--partitions", self.partitions, stored.partitions),
        ];
        let requested = pairs
            .into_iter()
            .filter_map(|(name, requested, stored)| Some((name, requested?, stored)));
        requested
            .filter(|(_, requested, stored)| requested != stored)
            .map(|(name, requested, stored)| format!("{name} {requested} (stored: {stored})"))
            .collect()
    }
}

impl From<Layout> for RequestedLayout {
    fn from(layout: Layout) -> Self {
        Self {
            nodes: Some(layout.nodes),
            zones: Some(layout.zones),
            factor: Some(layout.factor),
            partitions: Some(layout.partitions),
        }
    }
}

impl Layout {
    /// Returns the members, assigned to zones round-robin so that zone sizes differ by at most one.
    pub fn members(&self) -> Vec<PlannedMember> {
        let zones = ('a'..='z').take(self.zones as usize).cycle();
        (1..=self.nodes)
            .zip(zones)
            .map(|(number, zone)| PlannedMember {
                member: format!("node-{number}"),
                zone: format!("zone-{zone}"),
            })
            .collect()
    }

    /// Returns a majority of N, the default for R and W.
    pub fn majority(&self) -> u32 {
        self.factor / 2 + 1
    }

    /// Returns true if every key still has `quorum` replicas after the loss of any one zone. Preference lists
    /// place at most ceil(N / zones) replicas in one zone.
    pub fn can_survive_zone_loss(&self, quorum: u32) -> bool {
        self.factor - self.factor.div_ceil(self.zones) >= quorum
    }

    /// Validates a read or write quorum.
    ///
    /// # Errors
    /// If `value` is not in 1..=N.
    pub fn check_quorum(&self, what: &'static str, value: u32) -> Result<(), LayoutError> {
        let factor = self.factor;
        if (1..=factor).contains(&value) {
            Ok(())
        } else {
            Err(LayoutError::Quorum { what, value, factor })
        }
    }

    /// Checks that all values are in range and consistent.
    pub(crate) fn check(&self) -> Result<(), LayoutError> {
        let Self {
            nodes,
            zones,
            factor,
            partitions,
        } = *self;
        for (what, value, max) in [
            ("nodes", nodes, NODES_MAX),
            ("zones", zones, ZONES_MAX),
            ("replicas (N)", factor, FACTOR_MAX),
        ] {
            if !(1..=max).contains(&value) {
                let allowed = format!("1 to {max}");
                return Err(LayoutError::OutOfRange { what, value, allowed });
            }
        }
        if zones > nodes {
            return Err(LayoutError::ZonesWithoutNodes { zones, nodes });
        }
        if factor > nodes {
            return Err(LayoutError::FactorAboveNodes { factor, nodes });
        }
        if !(PARTITIONS.contains(&partitions) && partitions.is_power_of_two() && partitions >= nodes) {
            let allowed = format!(
                "a power of two, {} to {}, at least {nodes}",
                PARTITIONS.start(),
                PARTITIONS.end()
            );
            return Err(LayoutError::OutOfRange {
                what: "partitions (Q)",
                value: partitions,
                allowed,
            });
        }
        Ok(())
    }
}

impl std::fmt::Display for Layout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let plural = |count: u32| if count == 1 { "" } else { "s" };
        let Self {
            nodes,
            zones,
            factor,
            partitions,
        } = *self;
        write!(
            f,
            "{nodes} node{} in {zones} zone{}, N={factor}, Q={partitions}",
            plural(nodes),
            plural(zones)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(
        nodes: Option<u32>,
        zones: Option<u32>,
        factor: Option<u32>,
        partitions: Option<u32>,
    ) -> RequestedLayout {
        RequestedLayout {
            nodes,
            zones,
            factor,
            partitions,
        }
    }

    #[test]
    fn default_zones_and_factor_are_capped_by_node_count() {
        let layout = |nodes| requested(nodes, None, None, None).to_layout().unwrap();
        assert_eq!(
            layout(None),
            Layout {
                nodes: 6,
                zones: 3,
                factor: 3,
                partitions: 256
            }
        );
        assert_eq!(
            layout(Some(2)),
            Layout {
                nodes: 2,
                zones: 2,
                factor: 2,
                partitions: 256
            }
        );
        assert_eq!(
            layout(Some(1)),
            Layout {
                nodes: 1,
                zones: 1,
                factor: 1,
                partitions: 256
            }
        );
    }

    #[test]
    fn zones_are_assigned_round_robin() {
        let members = requested(Some(4), Some(3), None, None)
            .to_layout()
            .unwrap()
            .members();
        let zones: Vec<_> = members.iter().map(|member| member.zone.as_str()).collect();
        assert_eq!(zones, ["zone-a", "zone-b", "zone-c", "zone-a"]);
        assert_eq!(members[3].member, "node-4");
    }

    #[test]
    fn invalid_layout_errors_suggest_valid_values() {
        let cases = [
            (requested(Some(0), None, None, None), "0 nodes: expected 1 to 64"),
            (requested(Some(65), None, None, None), "65 nodes"),
            (requested(None, Some(7), None, None), "use --zones 6 or --nodes 7"),
            (
                requested(Some(2), None, Some(3), None),
                "use --factor 2 or --nodes 3",
            ),
            (
                requested(None, None, Some(8), None),
                "8 replicas (N): expected 1 to 7",
            ),
            (
                requested(None, None, None, Some(100)),
                "100 partitions (Q): expected a power of two",
            ),
            (requested(Some(9), None, None, Some(8)), "at least 9"),
        ];
        for (requested, message) in cases {
            let error = requested.to_layout().unwrap_err().to_string();
            assert!(error.contains(message), "{error:?} does not contain {message:?}");
        }
        let layout = RequestedLayout::default().to_layout().unwrap();
        assert!(layout.check_quorum("read", 3).is_ok());
        for quorum in [0, 4] {
            let error = layout.check_quorum("read", quorum).unwrap_err().to_string();
            assert!(error.contains("it must be 1 to 3"), "{error}");
        }
    }

    #[test]
    fn only_explicit_options_are_compared_with_stored_layout() {
        let stored = RequestedLayout::default().to_layout().unwrap();
        assert!(RequestedLayout::default().differences(stored).is_empty());
        assert!(
            requested(Some(6), Some(3), None, None)
                .differences(stored)
                .is_empty()
        );
        let differences = requested(Some(4), Some(3), Some(2), None).differences(stored);
        assert_eq!(differences, ["--nodes 4 (stored: 6)", "--factor 2 (stored: 3)"]);
    }

    #[test]
    fn surviving_zone_loss_requires_quorum_in_other_zones() {
        let survives = |nodes, zones, factor, quorum| {
            requested(Some(nodes), Some(zones), Some(factor), None)
                .to_layout()
                .unwrap()
                .can_survive_zone_loss(quorum)
        };
        assert!(survives(6, 3, 3, 2));
        assert!(!survives(6, 3, 3, 3));
        assert!(!survives(4, 2, 3, 2));
        assert!(survives(4, 2, 3, 1));
        assert!(!survives(3, 1, 3, 1));
    }
}
