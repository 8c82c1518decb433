//! `dynamoctl lock`.

use std::{fs::File, process::Stdio, time::Duration};

use dynamo_local::LocalRing;
use dynamo_test_support::within_deadline;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    process::{Child, ChildStdout},
};

use crate::rings::{client, ctl, ring, ring_command};

/// Starts a shell script under the lock `job`, and waits until it runs.
async fn hold(ring: &LocalRing, ttl: &str, script: &str) -> (Child, BufReader<ChildStdout>) {
    hold_with_input(ring, ttl, script, Stdio::null()).await
}

async fn hold_with_input(
    ring: &LocalRing,
    ttl: &str,
    script: &str,
    input: Stdio,
) -> (Child, BufReader<ChildStdout>) {
    let mut command = ring_command(ring);
    command.args(["lock", "job", "--ttl", ttl, "--", "sh", "-c", script]);
    command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    within_deadline("the command starts", output.read_line(&mut line))
        .await
        .unwrap();
    assert_eq!(line, "started\n");
    (child, output)
}

/// Returns the exit code and stderr, and the rest of stdout, which ends when all child processes have exited.
async fn finish(child: Child, mut output: BufReader<ChildStdout>) -> (Option<i32>, String, String) {
    let mut rest = String::new();
    within_deadline("all processes exit", output.read_to_string(&mut rest))
        .await
        .unwrap();
    let exit = child.wait_with_output().await.unwrap();
    (exit.status.code(), String::from_utf8(exit.stderr).unwrap(), rest)
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_excludes_a_library_and_passes_on_the_token_and_the_exit_code() {
    let ring = ring(1, 1, 1, 8).await;
    let client = client(&ring).await;
    let held = client.lock_with("job", Duration::from_hours(1), std::future::pending());
    let held = held.await.unwrap();
    let script = "echo $DYNAMO_FENCING_TOKEN; exit 7";
    let arguments = ["lock", "job", "--wait", "0s", "--", "sh", "-c", script];
    let rejected = ctl(&ring, &arguments).await;
    assert_eq!((rejected.code, rejected.text().as_str()), (4, ""));
    let cause = "the lock is held by another owner; waited ";
    assert!(rejected.stderr.contains(cause), "{}", rejected.stderr);

    let token = held.token();
    held.release().await.unwrap();
    let accepted = ctl(&ring, &arguments).await;
    assert_eq!(accepted.code, 7);
    assert!(accepted.text().trim().parse::<u64>().unwrap() > token);
    assert_eq!(
        ctl(&ring, &["lock", "job", "--", "/no/such/program"]).await.code,
        1
    );
    assert!(client.get_linearizable("job").await.unwrap().is_absent());
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_lock_forwards_the_signal_and_releases() {
    let ring = ring(1, 1, 1, 8).await;
    let script = "trap 'echo stopping; exit 3' TERM; echo started; while :; do sleep 0.1; done";
    let (child, output) = hold(&ring, "1h", script).await;
    kill_process(
        Pid::from_raw(child.id().unwrap().cast_signed()).unwrap(),
        Signal::TERM,
    )
    .unwrap();
    let (code, _, rest) = finish(child, output).await;
    assert_eq!((code, rest.as_str()), (Some(3), "stopping\n"));
    assert!(
        client(&ring)
            .await
            .get_linearizable("job")
            .await
            .unwrap()
            .is_absent()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_lock_is_held_until_the_children_of_the_command_have_exited() {
    let ring = ring(1, 1, 1, 8).await;
    // The worker outlives the shell, and then looks for the lock.
    let worker = format!(
        "trap 'sleep 1; {} get job >/dev/null && echo held; exit' TERM; echo started; while :; do sleep 0.1; done",
        env!("CARGO_BIN_EXE_dynamoctl")
    );
    let (child, output) = hold(&ring, "20s", &format!("({worker}) & wait")).await;
    kill_process(
        Pid::from_raw(child.id().unwrap().cast_signed()).unwrap(),
        Signal::TERM,
    )
    .unwrap();
    let (code, _, rest) = finish(child, output).await;
    assert_eq!((code, rest.as_str()), (Some(143), "held\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_lock_kills_all_descendants_although_they_ignore_sigterm() {
    assert_lost_lock_kills_all_descendants(Stdio::null()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_lock_kills_all_descendants_at_a_terminal() {
    assert_lost_lock_kills_all_descendants(File::open("/dev/ptmx").unwrap().into()).await;
}

/// The command has a child, an orphan, and an orphan in another session.
async fn assert_lost_lock_kills_all_descendants(input: Stdio) {
    let mut ring = ring(1, 1, 1, 8).await;
    let script = "trap '' TERM; (sleep 3600 & setsid sleep 3600 &); sleep 3600 & echo started; wait";
    let (child, output) = hold_with_input(&ring, "9s", script, input).await;
    ring.kill("all").await.unwrap();
    let (code, stderr, _) = finish(child, output).await;
    assert_eq!(code, Some(1));
    assert!(stderr.contains("lost the lock \"job\""), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_of_the_command_do_not_remain_as_zombies() {
    let ring = ring(1, 1, 1, 8).await;
    let script = "orphan=$(sleep 3600 >/dev/null & echo $!); kill $orphan; \
        while [ -e /proc/$orphan ]; do sleep 0.01; done; echo started";
    let (child, output) = hold(&ring, "1h", script).await;
    assert_eq!(finish(child, output).await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn command_that_dies_of_a_signal_leaves_no_children_running() {
    let ring = ring(1, 1, 1, 8).await;
    let (child, output) = hold(&ring, "1h", "sleep 3600 & echo started; kill -HUP $$").await;
    assert_eq!(finish(child, output).await.0, Some(129));
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_releases_and_then_dies_of_sigint_so_that_a_calling_script_stops() {
    let ring = ring(1, 1, 1, 8).await;
    let (mut child, _output) = hold(&ring, "1h", "sleep 3600 & echo started; kill -INT $PPID; wait").await;
    let status = within_deadline("dynamoctl exits", child.wait()).await.unwrap();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(2));
    let retaken = ctl(&ring, &["lock", "job", "--wait", "0s", "--", "true"]).await;
    assert_eq!(retaken.code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigquit_stops_the_command() {
    let ring = ring(1, 1, 1, 8).await;
    let (child, output) = hold(&ring, "1h", "sleep 3600 & echo started; kill -QUIT $PPID; wait").await;
    assert_eq!(finish(child, output).await.0, Some(143));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn command_with_piped_input_can_prompt_at_the_terminal() {
    use tokio::io::AsyncWriteExt as _;

    let ring = ring(1, 1, 1, 8).await;
    let line = format!(
        "echo | {} lock job -- sh -c 'read answer </dev/tty; echo got $answer'",
        env!("CARGO_BIN_EXE_dynamoctl")
    );
    let ctl = ring_command(&ring);
    let variables = ctl.as_std().get_envs();
    let mut terminal = tokio::process::Command::new("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .envs(variables.filter_map(|(name, value)| Some((name, value?))))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"yes\n").await.unwrap();
    let exit = within_deadline("the command reads the answer", terminal.wait_with_output()).await;
    let screen = String::from_utf8(exit.unwrap().stdout).unwrap();
    assert!(screen.contains("got yes"), "{screen}");
}
