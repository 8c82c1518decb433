//! Interprets the state of a Job and the output of its `dynamoctl`. No I/O.

use dynamo_proto::backup_error::{PARTIAL_RESTORE, RESUME_ID};
use jiff::Timestamp;
use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use serde_json::Value;

use super::pods;
use crate::{
    controller::model::objects::{ContainerStatus, container_status},
    crd::conditions::truncate,
};

/// The failure message for an OOM-killed container, which cannot report its own error.
const OUT_OF_MEMORY: &str =
    "the container ran out of memory. Raise the memory limit of the dynamoctl container in podTemplate";

/// The time that a kubelet may need beyond the grace period to remove a pod.
const TERMINATION_SLACK_S: i64 = 30;

/// Maximum length of a message in the status.
pub const MESSAGE_BYTES_MAX: usize = 1024;

/// The result of a finished Job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobResult {
    pub at: Timestamp,
    /// The failure message or reason from Kubernetes, or `None` if the Job succeeded.
    pub failed: Option<String>,
}

/// Returns the result of a finished Job, or `None` if it has not finished.
/// <https://kubernetes.io/docs/concepts/workloads/controllers/job/#job-termination-and-cleanup>
pub fn job_result(job: &Job) -> Option<JobResult> {
    let conditions = job.status.as_ref()?.conditions.iter().flatten();
    let mut true_conditions = conditions.filter(|condition| condition.status == "True");
    true_conditions.find_map(|condition| {
        let cause = || condition.message.clone().or_else(|| condition.reason.clone());
        let failed = match condition.type_.as_str() {
            "Complete" => None,
            "Failed" => Some(cause().unwrap_or_default()),
            _ => return None,
        };
        let at = condition.last_transition_time.as_ref();
        Some(JobResult {
            at: at.map_or(Timestamp::UNIX_EPOCH, |time| time.0),
            failed,
        })
    })
}

/// Returns the reason that a Job's pod is not running. The reason for a missing pod is available only from events.
pub fn pending_reason(pod: &Pod) -> Option<String> {
    let pending = pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Pending");
    let has = |type_: &str, status: &str| {
        let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
        conditions.any(|condition| condition.type_ == type_ && condition.status == status)
    };
    match container_status(pod, pods::CONTAINER) {
        ContainerStatus::Stopped(cause) if pending => Some(cause),
        // Only the node controller marks a pod as unready while its containers are ready.
        ContainerStatus::Running if has("Ready", "False") && has("ContainersReady", "True") => {
            let host = pod.spec.as_ref()?.node_name.as_ref()?;
            Some(format!("Kubernetes node {host} is unreachable"))
        }
        _ if pending => {
            let host = pod.spec.as_ref()?.node_name.as_ref()?;
            Some(format!("Kubernetes node {host} has not started its pod"))
        }
        _ => None,
    }
}

/// Returns true if the pod should have terminated a while ago. Its Kubernetes node is then unreachable, and the Job
/// cannot end until the pod is gone: <https://github.com/kubernetes/kubernetes/issues/123775>
pub fn is_stuck_terminating(pod: &Pod, now: Timestamp) -> bool {
    // The deletion timestamp is the end of the grace period.
    let due = pod.metadata.deletion_timestamp.as_ref();
    due.is_some_and(|due| now.duration_since(due.0).as_secs() >= TERMINATION_SLACK_S)
}

/// Returns the termination message of the `dynamoctl` container, even if the container has restarted since.
pub fn termination_message(pod: &Pod) -> String {
    let status = pod.status.iter().flat_map(|status| &status.container_statuses);
    let mut own = status
        .flatten()
        .filter(|status| status.name == pods::CONTAINER)
        .flat_map(|status| [&status.state, &status.last_state])
        .flatten();
    own.find_map(|state| {
        let terminated = state.terminated.as_ref()?;
        let killed = terminated.reason.as_deref() == Some("OOMKilled");
        killed
            .then(|| OUT_OF_MEMORY.to_owned())
            .or_else(|| terminated.message.clone())
    })
    .unwrap_or_default()
}

/// Parses the last JSON object in the output of `dynamoctl --output json`. Returns null if there is none, for
/// example because Kubernetes kept only the end of the line.
pub fn parse_json_output(output: &str) -> Value {
    let mut lines = output.lines().rev();
    lines
        .find_map(|line| serde_json::from_str(line).ok().filter(Value::is_object))
        .unwrap_or_default()
}

/// Returns the failure cause of a `dynamoctl` Job for the status: the JSON `error` in `output`, else the raw
/// output, else `fallback`.
pub fn failure_message(output: &str, fallback: &str) -> String {
    let parse_json_output = parse_json_output(output);
    let cause = parse_json_output["error"].as_str().unwrap_or(output.trim());
    truncate(
        if cause.is_empty() { fallback } else { cause }.into(),
        MESSAGE_BYTES_MAX,
    )
}

/// Returns the latest progress in the `log` of a running Job, such as "loading: 60%, 7 GiB at 10 MiB/s".
pub fn progress(log: &str) -> Option<String> {
    let mut lines = log.lines().rev().map(parse_json_output);
    let line = lines.find_map(|line| line["progress"].as_str().map(str::to_owned))?;
    Some(truncate(line, MESSAGE_BYTES_MAX / 4))
}

/// Returns the ID with which a failed backup can be resumed, if its output has one.
pub fn resume_id(output: &str) -> Option<String> {
    if let Some(id) = parse_json_output(output)[RESUME_ID].as_str() {
        return Some(id.to_owned());
    }
    let (_, rest) = output.rsplit_once(legacy::RESUME_ID)?;
    let id: String = rest.chars().take_while(char::is_ascii_hexdigit).collect();
    (!id.is_empty()).then_some(id)
}

/// Returns true if a restore skipped damaged backup files and restored the rest.
pub fn is_partial_restore(output: &str) -> bool {
    parse_json_output(output)[PARTIAL_RESTORE] == true || output.contains(legacy::PARTIAL_RESTORE)
}

/// Phrases in the errors of `dynamoctl` releases that predate [`dynamo_proto::backup_error`]. They describe
/// released images, so they must not follow changes to the current messages.
mod legacy {
    pub(super) const RESUME_ID: &str = "--resume ";
    pub(super) const PARTIAL_RESTORE: &str = "cannot restore all of backup";
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn classify(error: &Value) -> (Option<String>, bool) {
        let output = format!("{{\"note\":\"retrying\"}}\n{error}\n");
        (resume_id(&output), is_partial_restore(&output))
    }

    #[test]
    fn errors_are_classified_by_field_or_by_phrase_of_earlier_releases() {
        for (current, earlier, expected) in [
            (
                json!({"error": "x", "resume_id": "7f3a"}),
                json!({"hint": "dynamoctl backup create s3://acme/demo --resume 7f3a"}),
                (Some("7f3a".to_owned()), false),
            ),
            (
                json!({"error": "x", "partial_restore": true}),
                json!({"error": "cannot restore all of backup 3: a file is missing"}),
                (None, true),
            ),
            (json!({"error": "x"}), Value::Null, (None, false)),
        ] {
            assert_eq!(classify(&current), expected, "{current}");
            assert_eq!(classify(&earlier), expected, "{earlier}");
        }
    }

    #[test]
    fn progress_is_the_latest_such_line_of_the_log() {
        let lines = [
            json!({"progress": "10%"}),
            json!({"progress": "20%"}),
            json!({"note": "trying again"}),
        ];
        let log = lines.map(|line| line.to_string());
        assert_eq!(progress(&log.join("\n")).as_deref(), Some("20%"));
        assert_eq!(progress(&log[2]), None);
    }

    #[test]
    fn oom_killed_job_reports_out_of_memory() {
        let pod = |terminated: Value| -> Pod {
            let status = json!({
                "name": "dynamoctl", "image": "", "imageID": "", "ready": false, "restartCount": 1,
                "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": terminated},
            });
            serde_json::from_value(json!({"status": {"containerStatuses": [status]}})).unwrap()
        };
        let note = r#"{"note":"trying again"}"#;
        let killed = json!({"exitCode": 137, "reason": "OOMKilled", "message": note});
        assert_eq!(termination_message(&pod(killed)), OUT_OF_MEMORY);
        let error = r#"{"error":"cannot open s3://acme/demo: 503"}"#;
        let failed = json!({"exitCode": 1, "reason": "Error", "message": error});
        assert_eq!(termination_message(&pod(failed)), error);
    }
}
