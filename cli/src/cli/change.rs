//! Arguments of `change`, which plans, commits and monitors ring changes.

use clap::{Args, Subcommand};
use dynamo_core::{ring::WEIGHT_MAX, types::MemberId};

/// Change the ring: add, remove or replace members, or change weights, zones or partitions
///
/// `plan` previews the data movement, `commit` starts the change, and `status` shows its progress. After a
/// commit, the members rebalance on their own and keep serving requests. A change has three steps: known
/// (every member has received the new ring), synced (every member has its data), and reading (every member
/// reads from the new ring). Until the last member reads from the new ring, another commit can supersede the
/// change.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl change plan --add cart-c-1                  # previews the data movement
  dynamoctl change commit --add cart-c-1 --wait
  dynamoctl change status --watch")]
pub(crate) struct Change {
    #[command(subcommand)]
    pub(crate) action: ChangeAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ChangeAction {
    Plan(ChangePlan),
    Commit(ChangeCommit),
    Status(ChangeStatus),
}

/// Preview the data movement of a ring change, without applying it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl change plan --add n4 --add n5:zone-b:2      # the new members must have joined already
  dynamoctl change plan --remove n2
  dynamoctl change plan --replace n2=n4                 # moves only the data of n2
  dynamoctl change plan --replace n2=n4 --dead n2       # the same, if n2 is permanently lost
  dynamoctl change plan --weight n1=2 --weight n2=2
  dynamoctl change plan --double-partitions
  dynamoctl change plan --members n1,n3,n4 --output json | jq .bytes")]
pub(crate) struct ChangePlan {
    #[command(flatten)]
    pub(crate) differences: Differences,
}

/// Start a change: show the plan, ask for confirmation, and propose the new ring
///
/// With --epoch and --hash, the command commits exactly the ring that `change plan` showed, or fails, and
/// does not prompt. Such a commit is idempotent.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl change commit --add n4
  dynamoctl change commit --remove n2 --yes --wait
  dynamoctl change commit --add n4 --epoch 3 --hash 00f1e2d3c4b5a697    # exactly what `change plan` showed")]
pub(crate) struct ChangeCommit {
    #[command(flatten)]
    pub(crate) differences: Differences,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub(crate) yes: bool,
    /// Ring epoch that the plan is based on, as printed by `change plan`
    #[arg(long, value_name = "EPOCH", requires = "hash")]
    pub(crate) epoch: Option<u64>,
    /// Hash of the new ring, as printed by `change plan`
    #[arg(long, value_name = "HASH", requires = "epoch", value_parser = hash)]
    pub(crate) hash: Option<u64>,
    /// Show progress, and wait until all members read from the new ring
    #[arg(long)]
    pub(crate) wait: bool,
}

/// Show the progress of a ring change, as seen by one node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl change status
  dynamoctl change status --watch                       # exits when no change is in progress
  dynamoctl change status --output json | jq -r .step")]
pub(crate) struct ChangeStatus {
    /// Show progress, and wait until no ring change is in progress
    #[arg(long)]
    pub(crate) watch: bool,
}

/// The ring changes requested on the command line, relative to the newest proposed or serving ring.
#[derive(Debug, Default, Clone, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Differences {
    /// Add a member that has already joined (see `join`); repeatable
    ///
    /// ZONE defaults to the member's own zone, and WEIGHT to 1.
    #[arg(long, value_name = "MEMBER[:ZONE[:WEIGHT]]", value_parser = added)]
    pub(crate) add: Vec<Addition>,
    /// Decommission a member; it leaves once other members have its data; repeatable
    #[arg(long, value_name = "MEMBER", value_parser = member)]
    pub(crate) remove: Vec<String>,
    /// Remove a member that is permanently lost; repeatable
    ///
    /// The other members do not wait for it. Data that was stored only on this member is lost, unless the
    /// member returns within seven days.
    #[arg(long, value_name = "MEMBER", value_parser = member)]
    pub(crate) dead: Vec<String>,
    /// Replace a member with a new one, which takes over exactly its tokens; repeatable
    #[arg(long, value_name = "OLD=NEW", value_parser = replaced)]
    pub(crate) replace: Vec<Replacement>,
    /// Set a member's share of the tokens relative to the others, 1..=100; repeatable
    #[arg(long, value_name = "MEMBER=WEIGHT", value_parser = weighed)]
    pub(crate) weight: Vec<WeightChange>,
    /// Set the zone of an existing member, for example after its machine was moved; repeatable
    #[arg(long, value_name = "MEMBER=ZONE", value_parser = moved)]
    pub(crate) zone: Vec<ZoneChange>,
    /// Remove all members that the currently serving ring places in this zone; repeatable
    #[arg(long, value_name = "ZONE", value_parser = crate::values::target_name, conflicts_with = "members")]
    pub(crate) evacuate: Vec<String>,
    /// Double the number of partitions; this moves no data, and cannot be combined with other changes
    #[arg(long, conflicts_with_all = ["add", "remove", "dead", "replace", "weight", "zone", "evacuate", "members"])]
    pub(crate) double_partitions: bool,
    /// Complete list of the new ring's members; every other member is removed
    #[arg(long, value_name = "MEMBER,...", value_delimiter = ',', value_parser = member,
        conflicts_with_all = ["add", "remove", "replace"])]
    pub(crate) members: Vec<String>,
}

/// A member to add (`--add`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Addition {
    pub(crate) id: String,
    /// Zone of the member to add. If empty, the zone that the member itself reports is used.
    pub(crate) zone: String,
    /// Relative share of the ring's tokens for the member to add, or 0 for the default.
    pub(crate) weight: u32,
}

/// A member and the replacement that takes over its tokens (`--replace`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Replacement {
    pub(crate) old: String,
    pub(crate) new: String,
}

/// A new weight for an existing member (`--weight`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WeightChange {
    pub(crate) id: String,
    pub(crate) weight: u32,
}

/// A new zone for an existing member (`--zone`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ZoneChange {
    pub(crate) id: String,
    pub(crate) zone: String,
}

impl Differences {
    /// Converts the changes back to command-line options.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        let mut push_option = |option: &str, value: String| arguments.push(format!("--{option} {value}"));
        for Addition { id, zone, weight } in &self.add {
            push_option(
                "add",
                match (zone.as_str(), *weight) {
                    ("", 0) => id.clone(),
                    (zone, 0) => format!("{id}:{zone}"),
                    (zone, weight) => format!("{id}:{zone}:{weight}"),
                },
            );
        }
        for id in &self.remove {
            push_option("remove", id.clone());
        }
        for id in &self.dead {
            push_option("dead", id.clone());
        }
        for Replacement { old, new } in &self.replace {
            push_option("replace", format!("{old}={new}"));
        }
        for WeightChange { id, weight } in &self.weight {
            push_option("weight", format!("{id}={weight}"));
        }
        for ZoneChange { id, zone } in &self.zone {
            push_option("zone", format!("{id}={zone}"));
        }
        for zone in &self.evacuate {
            push_option("evacuate", zone.clone());
        }
        if !self.members.is_empty() {
            push_option("members", self.members.join(","));
        }
        if self.double_partitions {
            arguments.push("--double-partitions".to_owned());
        }
        arguments
    }
}

fn member(text: &str) -> Result<String, String> {
    let id = MemberId::new(text).map_err(|error| error.to_string())?;
    Ok(id.to_string())
}

fn added(text: &str) -> Result<Addition, String> {
    let mut parts = text.splitn(3, ':');
    let id = member(parts.next().unwrap_or_default())?;
    let zone = parts.next().unwrap_or_default().to_owned();
    let weight = parts.next().map_or(Ok(0), weight)?;
    Ok(Addition { id, zone, weight })
}

fn replaced(text: &str) -> Result<Replacement, String> {
    let (old, new) = text
        .split_once('=')
        .ok_or("name the member to replace and the new one, as in n2=n4")?;
    Ok(Replacement {
        old: member(old)?,
        new: member(new)?,
    })
}

fn weighed(text: &str) -> Result<WeightChange, String> {
    let (id, share) = text
        .split_once('=')
        .ok_or("name a member and its weight, as in n1=2")?;
    Ok(WeightChange {
        id: member(id)?,
        weight: weight(share)?,
    })
}

fn moved(text: &str) -> Result<ZoneChange, String> {
    let (id, zone) = text
        .split_once('=')
        .filter(|(_, zone)| !zone.is_empty())
        .ok_or("name a member and its zone, as in n1=b")?;
    Ok(ZoneChange {
        id: member(id)?,
        zone: zone.to_owned(),
    })
}

fn weight(text: &str) -> Result<u32, String> {
    let weight = text
        .parse()
        .ok()
        .filter(|weight| (1..=WEIGHT_MAX).contains(weight));
    weight.ok_or_else(|| format!("{text:?} is not a weight from 1 to {WEIGHT_MAX}"))
}

fn hash(text: &str) -> Result<u64, String> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let hash = digits.then(|| u64::from_str_radix(text, 16).ok()).flatten();
    // A zero hash would make the node skip the check and commit any resulting ring.
    hash.filter(|hash| *hash != 0).ok_or_else(|| {
        format!("{text:?} is not the hash of a ring, as a plan prints it: up to 16 hexadecimal digits")
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Commands};

    fn parse(arguments: &str) -> Result<Differences, clap::Error> {
        let line = format!("dynamoctl change plan {arguments}");
        match Cli::try_parse_from(line.split_whitespace())?.command {
            Commands::Change(Change {
                action: ChangeAction::Plan(plan),
            }) => Ok(plan.differences),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn add_flag_parses_optional_zone_and_weight() {
        let added = |id: &str, zone: &str, weight| Addition {
            id: id.to_owned(),
            zone: zone.to_owned(),
            weight,
        };
        let parsed = parse("--add n4 --add n5:b --add n6:b:2 --add n7::3").unwrap().add;
        let expected = [
            added("n4", "", 0),
            added("n5", "b", 0),
            added("n6", "b", 2),
            added("n7", "", 3),
        ];
        assert_eq!(parsed, expected);
    }

    #[test]
    fn change_arguments_round_trip() {
        for line in [
            "--add n4 --add n5:b --add n6:b:2 --add n7::3 --remove n1 --dead n2 --replace n3=n8 --weight n9=100",
            "--dead n2 --weight n1=2 --zone n3=b --members n1,n3",
            "--zone n1=b --evacuate c --evacuate d",
            "--double-partitions",
        ] {
            assert_eq!(parse(line).unwrap().arguments().join(" "), line);
        }
    }

    #[test]
    fn invalid_change_options_are_rejected() {
        for bad in [
            "",
            "--add",
            "--add N4",
            "--add :a",
            "--add n4:a:0",
            "--add n4:a:101",
            "--add n4:a:1:2",
            "--replace n1",
            "--replace n1=",
            "--weight n1",
            "--weight n1=0",
            "--weight n1=x",
            "--zone n1",
            "--zone n1=",
            "--evacuate",
            "--evacuate a --members n1,n2",
            "--members n1,,n2",
            "--members n1,n2 --add n3",
            "--members n1,n2 --remove n3",
            "--members n1,n2 --replace n3=n4",
            "--double-partitions --add n4",
            "--double-partitions --dead n1",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_commit_takes_epoch_and_hash_together() {
        let parse = |rest: &str| {
            let line = format!("dynamoctl change commit --add n4 {rest}");
            Cli::try_parse_from(line.split_whitespace())
        };
        for good in ["", "--yes --wait", "--epoch 3 --hash 00000000000000ab"] {
            parse(good).unwrap();
        }
        for bad in [
            "--epoch 3",
            "--hash ab",
            "--epoch 3 --hash 0",
            "--epoch 3 --hash +ab",
            "--epoch 3 --hash 10000000000000000",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        assert_eq!(hash("00000000000000ab"), Ok(0xab));
    }
}
