//! The `change` command, which plans, commits and monitors ring changes.

mod target;

mod obstacles;

pub(super) mod render;

mod watch;

use std::{collections::BTreeMap, process::ExitCode};

use dynamo_proto::admin::{
    CommitRequest, CommitResponse, PlanRequest, PlanResponse, RingRequest, RingTarget, TransitionRequest,
    TransitionResponse, admin_client::AdminClient,
};
use serde_json::json;

use self::target::NewestRing;
use crate::{
    cli::{
        Global,
        change::{Change, ChangeAction, ChangeCommit, ChangeStatus, Differences},
    },
    commands::prompt::{can_prompt, confirm},
    connect::Admin,
    failure::Failure,
    output::{self, Output},
};

const PLAN: &str = "cannot plan the change";
const COMMIT: &str = "cannot commit the change";
const REPLAN_HINT: &str = "plan again, check the new plan, and commit it";

/// A ring change, with the plan that a node computed for it.
#[derive(Debug)]
struct Planned {
    target: RingTarget,
    plan: PlanResponse,
    /// True if the plan supersedes a change in progress.
    supersedes: bool,
    /// The `dynamoctl change commit` command line that commits exactly this planned ring change.
    commit_command: String,
}

/// Runs a `change` subcommand. The exit code is 1 if the user declines a commit, or if another change
/// supersedes it.
pub(crate) async fn change(global: &Global, change: &Change, output: Output) -> Result<ExitCode, Failure> {
    match &change.action {
        ChangeAction::Plan(options) => {
            let admin = Admin::connect_any(global).await?;
            let newest = newest(&admin, PLAN).await?;
            let planned = plan(global, &admin, &newest, &options.differences).await?;
            output.print(&render::plan_json(&planned), |output| {
                render::plan_text(&planned, true, output)
            })?;
            Ok(ExitCode::SUCCESS)
        }
        ChangeAction::Commit(options) => commit(global, options, output).await,
        ChangeAction::Status(options) => status(global, options, output).await,
    }
}

pub(super) async fn transition(admin: &Admin, attempted: &str) -> Result<TransitionResponse, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move { stub.transition(request).await };
    admin.call(attempted, TransitionRequest {}, send).await
}

async fn newest(admin: &Admin, attempted: &str) -> Result<NewestRing, Failure> {
    Ok(NewestRing::new(&transition(admin, attempted).await?))
}

async fn plan(
    global: &Global,
    admin: &Admin,
    newest: &NewestRing,
    differences: &Differences,
) -> Result<Planned, Failure> {
    let target = build_target(admin, newest, differences, PLAN).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.plan(request).await };
    let request = PlanRequest {
        target: Some(target.clone()),
    };
    let plan = admin.call(PLAN, request, send).await;
    let plan = plan.map_err(|failure| {
        if failure.is_unresponsive() {
            return failure;
        }
        failure.hint("`dynamoctl ring` shows the members with their zones and weights, `dynamoctl members` lists the nodes that have joined")
    })?;
    // With a stale epoch, the target would undo a change that was committed concurrently.
    if plan.expected_epoch != newest.epoch {
        return Err(Failure::new(
            PLAN,
            format!(
                "the ring changed in the meantime, from epoch {} to {}",
                newest.epoch, plan.expected_epoch
            ),
        )
        .hint("plan again"));
    }
    let commit_command = render::commit_command(global, differences, &plan);
    Ok(Planned {
        target,
        plan,
        supersedes: newest.in_progress,
        commit_command,
    })
}

async fn build_target(
    admin: &Admin,
    newest: &NewestRing,
    differences: &Differences,
    attempted: &str,
) -> Result<RingTarget, Failure> {
    let ring = if newest.needs_ring(differences) {
        let send = |mut stub: AdminClient<_>, request| async move { stub.ring(request).await };
        admin.call(attempted, RingRequest {}, send).await?.ring
    } else {
        None
    };
    target::target(newest, ring.as_ref(), differences).map_err(|cause| {
        Failure::new(attempted, cause)
            .hint("`dynamoctl change status` shows the members of the newest ring and whether a change is in progress")
    })
}

async fn commit(global: &Global, options: &ChangeCommit, output: Output) -> Result<ExitCode, Failure> {
    let expected = options.epoch.zip(options.hash);
    let should_prompt = expected.is_none() && !options.yes;
    if should_prompt && !can_prompt() {
        return Err(Failure::new(
            COMMIT,
            "confirmation is required, but there is no terminal to prompt on",
        )
        .hint(
            "run `dynamoctl change plan`, then pass the --epoch and --hash that it prints, or pass --yes",
        ));
    }
    let admin = Admin::connect_any(global).await?;
    let newest = newest(&admin, COMMIT).await?;
    // The change may remove the only member that the user has named.
    let members = if options.wait {
        watch::member_addresses(&admin).await
    } else {
        Vec::new()
    };
    let (reply, planned) = if let Some((epoch, hash)) = expected {
        (commit_planned(&admin, &newest, options, epoch, hash).await?, None)
    } else {
        let planned = plan(global, &admin, &newest, &options.differences).await?;
        show_plan(&planned, should_prompt, output)?;
        if should_prompt && !planned.plan.unchanged && !confirm().await? {
            output::note("nothing was changed");
            return Ok(ExitCode::FAILURE);
        }
        let request = CommitRequest {
            target: Some(planned.target.clone()),
            expected_epoch: planned.plan.expected_epoch,
            expected_hash: render::planned_hash(&planned.plan),
        };
        (send(&admin, request).await?, Some(planned))
    };
    let mut json = json!({
        "epoch": reply.epoch, "hash": format!("{:016x}", reply.hash), "proposed": reply.proposed,
    });
    if let Some(planned) = &planned {
        json["plan"] = render::plan_json(planned);
    }
    let message = render::commit_text(&reply, options.wait);
    if !options.wait {
        output.print(&json, |_| message)?;
        return Ok(ExitCode::SUCCESS);
    }
    if !output.is_json() {
        output::write(format!("{message}\n").as_bytes())?;
    }
    let last = watch::watch(global, admin, members, reply.epoch, output).await?;
    json["transition"] = render::transition_json(&last);
    output.print(&json, |_| render::transition_text(&last))?;
    Ok(
        if (last.base_epoch, last.base_hash) == (reply.epoch, reply.hash) {
            ExitCode::SUCCESS
        } else {
            output::note(
                "another change has replaced this one, so the committed ring is not the one in use; see \
                 `dynamoctl ring`",
            );
            ExitCode::FAILURE
        },
    )
}

/// Shows the plan before the confirmation prompt. JSON output is a single object that includes the plan, so
/// in that mode the text goes to standard error, and only if the user is prompted.
fn show_plan(planned: &Planned, should_prompt: bool, output: Output) -> Result<(), Failure> {
    let text = render::plan_text(planned, false, output);
    if !output.is_json() {
        return output::write(format!("{text}\n").as_bytes());
    }
    if should_prompt {
        output::note(&text);
    }
    Ok(())
}

/// Commits exactly the ring that an earlier plan showed. Idempotent: succeeds if that ring was already
/// committed.
async fn commit_planned(
    admin: &Admin,
    newest: &NewestRing,
    options: &ChangeCommit,
    epoch: u64,
    hash: u64,
) -> Result<CommitResponse, Failure> {
    if newest.epoch.checked_sub(1) == Some(epoch) && newest.hash == hash {
        return Ok(CommitResponse {
            epoch: newest.epoch,
            hash: newest.hash,
            proposed: false,
        });
    }
    if newest.epoch != epoch {
        let cause = format!(
            "the plan is based on epoch {epoch}, but the newest ring has epoch {}",
            newest.epoch
        );
        return Err(Failure::new(COMMIT, cause).hint(REPLAN_HINT));
    }
    let target = build_target(admin, newest, &options.differences, COMMIT).await?;
    let request = CommitRequest {
        target: Some(target),
        expected_epoch: epoch,
        expected_hash: hash,
    };
    send(admin, request).await
}

async fn send(admin: &Admin, request: CommitRequest) -> Result<CommitResponse, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move { stub.commit(request).await };
    admin.call(COMMIT, request, send).await.map_err(|failure| {
        let hint = if failure.is_unresponsive() {
            "the new ring may have been proposed anyway: `dynamoctl change status` shows it; you can repeat a commit that \
             has the plan's --epoch and --hash"
        } else {
            "`dynamoctl change status` shows the newest ring and whether a change is in progress"
        };
        failure.hint(hint)
    })
}

async fn status(global: &Global, options: &ChangeStatus, output: Output) -> Result<ExitCode, Failure> {
    let admin = Admin::connect_any(global).await?;
    let mut obstacles = Vec::new();
    let last = if options.watch {
        let members = watch::member_addresses(&admin).await;
        watch::watch(global, admin, members, 0, output).await?
    } else {
        let last = transition(&admin, watch::STATUS).await?;
        if !last.waits_for.is_empty() {
            obstacles = obstacles::find(&admin, &last).await;
        }
        last
    };
    let full = obstacles.iter().filter(|obstacle| obstacle.is_full_disk());
    let out_of_space: BTreeMap<_, _> = full
        .map(|obstacle| (&obstacle.member, &obstacle.message))
        .collect();
    let mut json = render::transition_json(&last);
    json["out_of_space"] = json!(out_of_space);
    json["without_room"] = json!(out_of_space);
    json["obstacles"] = obstacles.iter().map(obstacles::Obstacle::json).collect();
    output.print(&json, |_| {
        let lines = obstacles.iter().map(|obstacle| format!("\n{obstacle}"));
        render::transition_text(&last) + &lines.collect::<String>()
    })?;
    Ok(ExitCode::SUCCESS)
}
