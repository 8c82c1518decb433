//! Formats plans and ring transitions as text and as JSON.

use std::{fmt::Write as _, time::Duration};

use dynamo_proto::admin::{CommitResponse, MemberChange, PlanResponse, TransitionResponse};
use indicatif::HumanDuration;
use serde_json::{Value, json};

use super::Planned;
use crate::{
    cli::{Global, change::Differences},
    connect::with_connection_options,
    output::{Columns, Output},
    values,
};

/// Maximum number of members that the progress line of a ring change names as pending; the rest are only
/// counted.
const LISTED_MEMBERS_MAX: usize = 3;

/// Returns the hash of the ring that a commit would propose.
pub(super) fn planned_hash(plan: &PlanResponse) -> u64 {
    plan.ring.as_ref().map_or(0, |ring| ring.hash)
}

/// Returns the command line that commits the plan, with the connection options needed to reach the same
/// nodes.
pub(super) fn commit_command(global: &Global, differences: &Differences, plan: &PlanResponse) -> String {
    let command = format!(
        "dynamoctl change commit {} --epoch {} --hash {:016x}",
        differences.arguments().join(" "),
        plan.expected_epoch,
        planned_hash(plan),
    );
    with_connection_options(global, &command)
}

pub(super) fn plan_json(planned: &Planned) -> Value {
    let plan = &planned.plan;
    let members = plan.members.iter().map(|member| {
        json!({
            "member_id": member.member_id, "zone": member.zone, "change": change_label(planned, member),
            "weight_before": member.weight_before, "weight_after": member.weight_after,
            "tokens_before": member.tokens_before, "tokens_after": member.tokens_after,
            "partitions_before": member.partitions_before, "partitions_after": member.partitions_after,
            "gets": member.gets,
        })
    });
    json!({
        "expected_epoch": plan.expected_epoch, "expected_hash": format!("{:016x}", planned_hash(plan)),
        "unchanged": plan.unchanged, "instead": planned.supersedes, "members": members.collect::<Vec<_>>(),
        "partitions": plan.ring.as_ref().map(|ring| ring.owners.len()),
        "moves": plan.moves, "moves_min": plan.moves_min, "bytes": plan.bytes,
        "zone_violations_before": plan.zone_violations_before, "zone_violations_after": plan.zone_violations_after,
        "warnings": plan.warnings,
        "commit": (!plan.unchanged).then_some(&planned.commit_command),
    })
}

/// Formats a plan as text. If `show_command` is set, appends the command that commits it.
pub(super) fn plan_text(planned: &Planned, show_command: bool, output: Output) -> String {
    let plan = &planned.plan;
    let header = [
        "MEMBER",
        "ZONE",
        "WEIGHT",
        "TOKENS",
        "PARTITIONS",
        "GETS",
        "CHANGE",
    ];
    let mut columns = Columns::new(&header, &[2, 3, 4, 5]);
    for member in &plan.members {
        columns.row([
            member.member_id.clone(),
            member.zone.clone(),
            format_change(member.weight_before, member.weight_after),
            format_change(member.tokens_before, member.tokens_after),
            format_change(member.partitions_before, member.partitions_after),
            member.gets.to_string(),
            change_label(planned, member),
        ]);
    }
    let mut text = output.table(&columns);
    if plan.unchanged {
        let epoch = plan.expected_epoch;
        let _ = write!(
            text,
            "\nthe newest ring (epoch {epoch}) already matches the plan: a commit changes nothing"
        );
        return text;
    }
    let _ = write!(
        text,
        "\nmoves {} replica-partitions (minimum {}), about {}; zone violations {}; {} partitions",
        plan.moves,
        plan.moves_min,
        values::size(plan.bytes),
        format_change(plan.zone_violations_before, plan.zone_violations_after),
        plan.ring.as_ref().map_or(0, |ring| ring.owners.len()),
    );
    if planned.supersedes {
        let _ = write!(
            text,
            "\nwarning: this plan supersedes the change to epoch {}, which is in progress: repeat that \
             change's --replace and --double-partitions if you still want them",
            plan.expected_epoch
        );
    }
    for warning in &plan.warnings {
        let _ = write!(text, "\nwarning: {warning}");
    }
    if show_command {
        let _ = write!(text, "\nnext: {}", planned.commit_command);
    }
    text
}

/// Returns the label for a member in the CHANGE column of a ring change plan, such as `joins` or `dead`.
/// Empty if the member stays with the same weight.
fn change_label(planned: &Planned, member: &MemberChange) -> String {
    let mut listed = planned.target.members.iter();
    let listed = listed.find(|listed| listed.member_id == member.member_id);
    let dead = planned.target.dead.contains(&member.member_id);
    match (member.weight_before, member.weight_after) {
        (0, _) => match listed.map(|listed| listed.replaces.as_str()) {
            Some(old) if !old.is_empty() => format!("replaces {old}"),
            _ => "joins".to_owned(),
        },
        (_, 0) if dead => "dead".to_owned(),
        (_, 0) => "goes".to_owned(),
        (before, after) if before != after => "weighs".to_owned(),
        _ => String::new(),
    }
}

/// Formats a number as `before->after` without spaces, so that piped output keeps one field per column.
fn format_change(before: u32, after: u32) -> String {
    if before == after {
        after.to_string()
    } else {
        format!("{before}->{after}")
    }
}

pub(super) fn commit_text(reply: &CommitResponse, waits: bool) -> String {
    let ring = format!("the ring of epoch {} (hash {:016x})", reply.epoch, reply.hash);
    match (reply.proposed, waits) {
        (true, true) => format!("{ring} is proposed"),
        (true, false) => format!("{ring} is proposed\nnext: dynamoctl change status --watch"),
        (false, _) => format!("{ring} was there already"),
    }
}

pub(crate) fn transition_json(transition: &TransitionResponse) -> Value {
    let hash = |hash: u64| format!("{hash:016x}");
    let in_progress = transition.next_epoch != 0;
    let next = in_progress.then(|| {
        json!({
            "epoch": transition.next_epoch, "hash": hash(transition.next_hash), "members": transition.next_members, "dead": transition.dead,
        })
    });
    json!({
        "in_progress": in_progress, "under_way": in_progress,
        "base": { "epoch": transition.base_epoch, "hash": hash(transition.base_hash), "members": transition.base_members },
        "next": next,
        "step": in_progress.then_some(&transition.step), "waits_for": transition.waits_for,
        "pulls": transition.pulls, "pulled": transition.pulled, "strays": transition.strays,
        "pulled_bytes": transition.pulled_bytes, "pulled_bytes_per_s": transition.pulled_bytes_per_s,
        "remaining_ms": transition.remaining_ms,
    })
}

/// Formats the bytes that this node has pulled, and their rate. Empty if there are none.
fn volume(transition: &TransitionResponse) -> String {
    if transition.pulled_bytes == 0 {
        return String::new();
    }
    let [bytes, rate] = [transition.pulled_bytes, transition.pulled_bytes_per_s].map(indicatif::HumanBytes);
    format!(" ({bytes} at {rate}/s)")
}

/// Formats the estimated time until this node has pulled its partitions. Empty if it is not pulling or has no
/// estimate.
fn remaining(transition: &TransitionResponse) -> String {
    let remaining_ms = transition.remaining_ms.filter(|remaining_ms| *remaining_ms > 0);
    remaining_ms.map_or(String::new(), |remaining_ms| {
        format!(
            "; about {} left",
            HumanDuration(Duration::from_millis(remaining_ms))
        )
    })
}

pub(super) fn transition_text(transition: &TransitionResponse) -> String {
    let mut text = format!(
        "ring epoch {} (hash {:016x}), {} members",
        transition.base_epoch,
        transition.base_hash,
        transition.base_members.len()
    );
    if transition.next_epoch == 0 {
        text += ": no change is under way";
    } else {
        let _ = write!(
            text,
            "\nchanges to epoch {} (hash {:016x}), {} members{}",
            transition.next_epoch,
            transition.next_hash,
            transition.next_members.len(),
            format_member_changes(transition),
        );
        let _ = match transition.step.as_str() {
            "" => write!(text, "\nwaits for no member"),
            step => write!(
                text,
                "\nwaits for step {step} of {}",
                transition.waits_for.join(", ")
            ),
        };
        let _ = write!(
            text,
            "\nthis node has pulled {} of {} partitions{}{}",
            transition.pulled,
            transition.pulls,
            volume(transition),
            remaining(transition)
        );
    }
    if transition.strays > 0 {
        let _ = write!(
            text,
            "\nthis node is handing off {} stray partitions to their owners",
            transition.strays
        );
    }
    if !transition.kept_members.is_empty() {
        let retained = transition.kept_members.join(", ");
        let _ = write!(
            text,
            "\nthese members must stay until another ring serves, because this ring lists dead members: {retained}"
        );
    }
    text
}

/// Formats the members that are joining, leaving or dead.
fn format_member_changes(transition: &TransitionResponse) -> String {
    let lacks = |members: &[String], id: &String| !members.contains(id);
    let mut text = String::new();
    let mut list = |label: &str, ids: Vec<&String>| {
        if !ids.is_empty() {
            let ids: Vec<&str> = ids.into_iter().map(String::as_str).collect();
            let _ = write!(text, "; {label} {}", ids.join(", "));
        }
    };
    let next_members = transition.next_members.iter();
    list(
        "joins",
        next_members
            .filter(|id| lacks(&transition.base_members, id))
            .collect(),
    );
    let base_members = transition.base_members.iter();
    list(
        "goes",
        base_members
            .filter(|id| lacks(&transition.next_members, id))
            .collect(),
    );
    list("dead", transition.dead.iter().collect());
    text
}

/// Formats a transition's progress as one line, for `--watch` and `--wait`.
pub(super) fn step_line(transition: &TransitionResponse) -> String {
    if transition.next_epoch == 0 {
        return format!(
            "epoch {}: the node has not received the ring change yet",
            transition.base_epoch
        );
    }
    let epochs = format!("epoch {} -> {}", transition.base_epoch, transition.next_epoch);
    if transition.step.is_empty() {
        return epochs;
    }
    let names = transition
        .waits_for
        .iter()
        .take(LISTED_MEMBERS_MAX)
        .cloned()
        .collect::<Vec<_>>()
        .join(", ");
    let more = match transition.waits_for.len().saturating_sub(LISTED_MEMBERS_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let strays = match transition.strays {
        0 => String::new(),
        strays => format!(", {strays} strays"),
    };
    format!("{epochs}: step {} of {names}{more}{strays}", transition.step)
}

#[cfg(test)]
mod tests {
    use dynamo_proto::{
        admin::{RingTarget, TargetMember},
        v1,
    };

    use super::*;

    fn member(id: &str, weight: (u32, u32), tokens: (u32, u32), gets: u32) -> MemberChange {
        MemberChange {
            member_id: id.to_owned(),
            zone: "a".to_owned(),
            weight_before: weight.0,
            weight_after: weight.1,
            tokens_before: tokens.0,
            tokens_after: tokens.1,
            partitions_before: tokens.0 * 3,
            partitions_after: tokens.1 * 3,
            gets,
        }
    }

    fn planned() -> Planned {
        let listed = |id: &str, replaces: &str| TargetMember {
            member_id: id.to_owned(),
            replaces: replaces.to_owned(),
            ..TargetMember::default()
        };
        Planned {
            target: RingTarget {
                members: vec![
                    listed("n1", ""),
                    listed("n4", "n2"),
                    listed("n5", ""),
                    listed("n6", ""),
                ],
                dead: vec!["n2".to_owned()],
                partitions: 0,
            },
            plan: PlanResponse {
                expected_epoch: 3,
                ring: Some(v1::Ring {
                    hash: 0xab,
                    owners: vec![0; 8],
                    ..v1::Ring::default()
                }),
                members: vec![
                    member("n1", (1, 1), (2, 2), 0),
                    member("n2", (1, 0), (2, 0), 0),
                    member("n3", (1, 0), (4, 0), 0),
                    member("n4", (0, 1), (0, 2), 6),
                    member("n5", (0, 1), (0, 2), 6),
                    member("n6", (1, 2), (0, 2), 6),
                ],
                moves: 18,
                moves_min: 12,
                bytes: 3 << 29,
                zone_violations_before: 0,
                zone_violations_after: 4,
                unchanged: false,
                warnings: vec!["n2 is declared dead: data stored only on it is lost".to_owned()],
            },
            supersedes: false,
            commit_command: "dynamoctl change commit --remove n3".to_owned(),
        }
    }

    fn differences() -> Differences {
        Differences {
            remove: vec!["n3".to_owned()],
            ..Differences::default()
        }
    }

    #[test]
    fn plan_text_shows_members_moves_warnings_and_next_command() {
        let text = plan_text(&planned(), true, Output::piped());
        let lines: Vec<String> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        for line in [
            "MEMBER ZONE WEIGHT TOKENS PARTITIONS GETS CHANGE",
            "n1 a 1 2 6 0 -",
            "n2 a 1->0 2->0 6->0 0 dead",
            "n3 a 1->0 4->0 12->0 0 goes",
            "n4 a 0->1 0->2 0->6 6 replaces n2",
            "n5 a 0->1 0->2 0->6 6 joins",
            "n6 a 1->2 0->2 0->6 6 weighs",
            "moves 18 replica-partitions (minimum 12), about 1.5GiB; zone violations 0->4; 8 partitions",
            "warning: n2 is declared dead: data stored only on it is lost",
            "next: dynamoctl change commit --remove n3",
        ] {
            assert!(lines.iter().any(|shown| shown == line), "{line:?} in {text}");
        }
        assert!(!text.contains("supersedes"), "{text}");
    }

    #[test]
    fn plan_text_identifies_superseding_and_no_op_plans() {
        let mut planned = planned();
        planned.supersedes = true;
        let text = plan_text(&planned, false, Output::piped());
        assert!(text.contains("supersedes the change to epoch 3"), "{text}");
        assert!(!text.contains("next:"), "{text}");
        planned.plan.unchanged = true;
        let text = plan_text(&planned, true, Output::piped());
        assert!(text.contains("a commit changes nothing"), "{text}");
        assert!(!text.contains("next:") && !text.contains("moves"), "{text}");
        assert!(plan_json(&planned)["commit"].is_null());
    }

    #[test]
    fn plan_json_has_hash_moves_members_and_commit_command() {
        let json = plan_json(&planned());
        assert_eq!(json["expected_hash"], "00000000000000ab");
        assert_eq!(
            (&json["moves"], &json["bytes"]),
            (&18.into(), &(3_u64 << 29).into())
        );
        assert_eq!(json["members"][1]["change"], "dead");
        assert_eq!(json["members"][0]["change"], "");
        assert_eq!(json["commit"], "dynamoctl change commit --remove n3");
    }

    #[test]
    fn commit_command_includes_admin_addresses_epoch_and_hash() {
        use clap::Parser as _;
        let line = ["dynamoctl", "--admin", "h:1", "--admin", "h:2", "ring"];
        let global = crate::cli::Cli::try_parse_from(line).unwrap().global;
        assert_eq!(
            commit_command(&global, &differences(), &planned().plan),
            "dynamoctl --admin h:1,h:2 change commit --remove n3 --epoch 3 --hash 00000000000000ab"
        );
    }

    fn in_progress() -> TransitionResponse {
        let names = |ids: &[&str]| ids.iter().map(ToString::to_string).collect();
        TransitionResponse {
            base_epoch: 3,
            base_hash: 9,
            base_members: names(&["n1", "n2"]),
            next_epoch: 4,
            next_hash: 10,
            next_members: names(&["n1", "n3"]),
            dead: names(&["n2"]),
            step: "synced".to_owned(),
            waits_for: names(&["n1", "n3", "n4", "n5", "n6"]),
            pulls: 4,
            pulled: 1,
            pulled_bytes: 3 << 30,
            pulled_bytes_per_s: 100 << 20,
            remaining_ms: Some(89_000),
            strays: 2,
            kept_members: names(&["n7", "n8"]),
        }
    }

    #[test]
    fn status_shows_the_progress_of_a_ring_transition() {
        assert_eq!(
            transition_text(&in_progress()),
            "ring epoch 3 (hash 0000000000000009), 2 members\n\
             changes to epoch 4 (hash 000000000000000a), 2 members; joins n3; goes n2; dead n2\n\
             waits for step synced of n1, n3, n4, n5, n6\n\
             this node has pulled 1 of 4 partitions (3.00 GiB at 100.00 MiB/s); about 89 seconds left\n\
             this node is handing off 2 stray partitions to their owners\n\
             these members must stay until another ring serves, because this ring lists dead members: n7, n8"
        );
        assert_eq!(
            step_line(&in_progress()),
            "epoch 3 -> 4: step synced of n1, n3, n4 and 2 more, 2 strays"
        );
        let json = transition_json(&in_progress());
        assert_eq!(
            (&json["next"]["epoch"], &json["step"]),
            (&4.into(), &"synced".into())
        );
    }

    #[test]
    fn status_shows_that_no_ring_transition_is_in_progress() {
        let transition = TransitionResponse {
            base_epoch: 3,
            base_hash: 9,
            base_members: vec!["n1".to_owned()],
            ..TransitionResponse::default()
        };
        assert_eq!(
            transition_text(&transition),
            "ring epoch 3 (hash 0000000000000009), 1 members: no change is under way"
        );
        let json = transition_json(&transition);
        assert!(json["next"].is_null() && json["step"].is_null() && json["under_way"] == false);
    }
}
