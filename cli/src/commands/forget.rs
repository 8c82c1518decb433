//! The `forget` command, and the note of `status` that suggests it.

use std::{collections::BTreeMap, fmt::Write as _, process::ExitCode};

use dynamo_proto::admin::{ForgetRequest, ForgetResponse, StatusResponse, admin_client::AdminClient};
use serde_json::{Value, json};

use crate::{
    cli::{Global, admin::Forget},
    connect::Admin,
    failure::Failure,
    output::Output,
};

pub(crate) async fn run(global: &Global, options: &Forget, output: Output) -> Result<ExitCode, Failure> {
    let admin = Admin::connect_any(global).await?;
    let request = ForgetRequest {
        member_id: options.member.clone(),
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.forget(request).await };
    let reply = admin.call("cannot forget the member", request, send).await?;
    let json = json!({
        "was_awaited": reply.was_awaited,
        "unreached": (reply.unreached.iter())
            .map(|member| json!({ "member_id": member.member_id, "error": member.error }))
            .collect::<Value>(),
    });
    output.print(&json, |_| result_text(&options.member, &reply))?;
    Ok(if reply.unreached.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn result_text(member: &str, reply: &ForgetResponse) -> String {
    let mut text = match (reply.unreached.is_empty(), reply.was_awaited) {
        (true, true) => format!("The cluster no longer waits for {member}."),
        (true, false) => format!("No member waits for a dead member named {member}. Nothing was changed."),
        (false, _) => {
            format!("These members may still wait for {member}; run the command again when they are back:")
        }
    };
    for unreached in &reply.unreached {
        let _ = write!(text, "\n{}: {}", unreached.member_id, unreached.error);
    }
    text
}

/// Returns a line for each dead member that any of `statuses` waits for.
pub(super) fn notes<'a>(statuses: impl Iterator<Item = &'a StatusResponse>) -> impl Iterator<Item = String> {
    let mut until_ms = BTreeMap::new();
    for dead in statuses.flat_map(|status| &status.awaited_dead) {
        let latest = until_ms.entry(dead.member_id.as_str()).or_insert(0);
        *latest = dead.until_ms.max(*latest);
    }
    until_ms.into_iter().map(|(member, until_ms)| {
        format!(
            "note: tombstones are kept until {}, in case the dead member {member} returns with writes; if its disk is \
             destroyed, run `dynamoctl forget {member}`",
            crate::values::show_time(until_ms)
        )
    })
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::AwaitedMember;

    use super::*;

    #[test]
    fn note_has_the_latest_end_of_all_members() {
        let statuses = [86_400_000 * 40, 86_400_000].map(|until_ms| StatusResponse {
            awaited_dead: vec![AwaitedMember {
                member_id: "n2".into(),
                until_ms,
            }],
            ..StatusResponse::default()
        });
        let notes: Vec<_> = notes(statuses.iter()).collect();
        assert!(
            matches!(&notes[..], [note] if note.contains("1970-02-10") && note.contains("forget n2")),
            "{notes:?}"
        );
    }
}
