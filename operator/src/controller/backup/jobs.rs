//! Builds the CronJob and the Jobs of a DynamoBackup. No I/O.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::batch::v1::{CronJob, CronJobSpec, Job, JobSpec, JobTemplateSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Resource as _, ResourceExt as _};

use super::runs::Attempt;
use crate::{
    controller::{
        jobs::{
            credentials::Credentials,
            pods::{Invocation, pod},
            spec::job,
        },
        names,
    },
    crd::{DynamoCluster, backup::DynamoBackup},
};

/// Number of successful and of failed Jobs that a CronJob retains: enough to catch up on results after
/// operator downtime.
const HISTORY_LIMIT: i32 = 3;
/// Seconds for which a finished backup Job that was not created by a CronJob is retained.
/// <https://kubernetes.io/docs/concepts/workloads/controllers/ttlafterfinished/>
const JOB_TTL_S: i32 = 3 * 86_400;
/// The CronJob's `startingDeadlineSeconds`. Without a deadline, a CronJob that has missed 100 runs, for
/// example during one long backup, would never start another.
/// <https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/#cron-job-limitations>
const STARTING_DEADLINE_S: i64 = 3600;

/// Returns the labels of a DynamoBackup's CronJob, Jobs and pods.
pub(super) fn labels(backup: &DynamoBackup) -> BTreeMap<String, String> {
    let mut labels = names::backup_labels(&backup.spec.cluster);
    labels.insert(names::BACKUP.into(), backup.name_any());
    labels
}

/// Builds the CronJob of a DynamoBackup.
///
/// # Errors
/// Returns a user-facing message if the `podTemplate` is invalid.
pub(super) fn cron_job(
    backup: &DynamoBackup,
    cluster: &DynamoCluster,
    credentials: Option<&Credentials>,
    schedule: &str,
    image: &str,
) -> Result<CronJob, String> {
    let first = Attempt {
        name: backup.name_any(),
        number: 1,
        resumes: None,
    };
    let job = attempt(backup, cluster, credentials, &first, image)?;
    Ok(CronJob {
        spec: Some(CronJobSpec {
            schedule: schedule.into(),
            suspend: backup.spec.suspend.then_some(true),
            time_zone: Some("Etc/UTC".into()),
            concurrency_policy: Some("Forbid".into()),
            starting_deadline_seconds: Some(STARTING_DEADLINE_S),
            successful_jobs_history_limit: Some(HISTORY_LIMIT),
            failed_jobs_history_limit: Some(HISTORY_LIMIT),
            job_template: JobTemplateSpec {
                metadata: Some(ObjectMeta {
                    labels: job.metadata.labels.clone(),
                    annotations: job.metadata.annotations.clone(),
                    ..ObjectMeta::default()
                }),
                spec: job.spec.map(|spec| JobSpec {
                    ttl_seconds_after_finished: None,
                    ..spec
                }),
            },
        }),
        metadata: ObjectMeta {
            annotations: None,
            ..job.metadata
        },
        status: None,
    })
}

/// Builds the Job for one backup attempt. Kubernetes retries are disabled, because they would restart the
/// backup instead of resuming it.
///
/// # Errors
/// Returns a user-facing message if the `podTemplate` is invalid.
pub(super) fn attempt(
    backup: &DynamoBackup,
    cluster: &DynamoCluster,
    credentials: Option<&Credentials>,
    attempt: &Attempt,
    image: &str,
) -> Result<Job, String> {
    let spec = &backup.spec;
    let keep = spec.keep.map(|keep| format!("--keep={keep}"));
    let resume = attempt.resumes.as_ref().map(|id| format!("--resume={id}"));
    // Flags instead of an environment variable: a dynamoctl without encryption rejects the flag, but would
    // ignore the variable and write plaintext.
    let recipients = spec
        .encryption
        .iter()
        .flat_map(|encryption| &encryption.recipients);
    let encrypt_to = recipients.map(|recipient| format!("--encrypt-to={recipient}"));
    let invocation = Invocation {
        subcommand: "create",
        location: Some(&spec.to),
        credentials,
        identity: None,
        options: keep.into_iter().chain(resume).chain(encrypt_to).collect(),
        pod_template: spec.pod_template.as_ref(),
    };
    let (uid, generation) = (
        backup.uid().unwrap_or_default(),
        backup.metadata.generation.unwrap_or(1),
    );
    let mut annotations = BTreeMap::from([(names::CREATED_FROM.to_owned(), format!("{uid}/{generation}"))]);
    if attempt.number > 1 {
        annotations.insert(names::ATTEMPT.into(), attempt.number.to_string());
    }
    annotations.extend(attempt.resumes.clone().map(|id| (names::RESUMES.to_owned(), id)));
    let mut job = job(
        attempt.name.clone(),
        backup.controller_owner_ref(&()),
        labels(backup),
        pod(cluster, &invocation, image)?,
    );
    job.metadata.namespace = backup.namespace();
    job.metadata.annotations = Some(annotations);
    if let Some(spec) = &mut job.spec {
        spec.backoff_limit = Some(0);
        spec.ttl_seconds_after_finished = Some(JOB_TTL_S);
    }
    Ok(job)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn cluster(spec: &Value) -> DynamoCluster {
        serde_json::from_value(json!({
            "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster",
            "metadata": {"name": "demo", "namespace": "shop", "uid": "c"}, "spec": spec,
        }))
        .unwrap()
    }

    fn backup(spec: &Value) -> DynamoBackup {
        let mut spec = spec.clone();
        spec["cluster"] = json!("demo");
        serde_json::from_value(json!({
            "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBackup",
            "metadata": {"name": "nightly", "namespace": "shop", "uid": "u", "generation": 3}, "spec": spec,
        }))
        .unwrap()
    }

    fn built_job(backup: &Value, cluster_spec: &Value) -> Value {
        let retry = Attempt {
            name: "nightly-3-try2".into(),
            number: 2,
            resumes: Some("7f3a91bc".into()),
        };
        let job = attempt(
            &self::backup(backup),
            &cluster(cluster_spec),
            credentials(backup).as_ref(),
            &retry,
            "dynamoctl:1",
        );
        serde_json::to_value(job.unwrap()).unwrap()
    }

    /// Treats the spec's Secret, if any, as containing credentials.
    fn credentials(backup: &Value) -> Option<Credentials> {
        Some(Credentials::from_secret(backup["credentials"].as_str()?, None))
    }

    #[test]
    fn region_of_the_secret_is_in_env_unless_the_pod_template_sets_it() {
        let secret = serde_json::from_value(json!({"data": {"AWS_REGION": "eA=="}})).unwrap();
        let credentials = Credentials::from_secret("s3", Some(&secret));
        let variables = |mut spec: Value| {
            spec["to"] = json!("s3://acme/demo");
            let job = cron_job(
                &backup(&spec),
                &cluster(&json!({})),
                Some(&credentials),
                "@daily",
                "image",
            );
            let job = json!(job.unwrap().spec.unwrap().job_template);
            job["spec"]["template"]["spec"]["containers"][0]["env"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|variable| variable["name"] == "AWS_REGION")
                .cloned()
                .collect::<Vec<_>>()
        };
        let source = json!({"secretKeyRef": {"name": "s3", "key": "AWS_REGION", "optional": true}});
        assert_eq!(
            variables(json!({})),
            [json!({"name": "AWS_REGION", "valueFrom": source})]
        );
        let own = json!({"name": "AWS_REGION", "value": "eu-west-1"});
        let template = json!({"spec": {"containers": [{"name": "dynamoctl", "env": [own]}]}});
        assert_eq!(variables(json!({"podTemplate": template})), [own]);
    }

    #[test]
    fn backup_job_has_expected_args_annotations_and_labels() {
        let spec = json!({"to": "s3://acme/demo", "credentials": "s3-keys", "keep": 14});
        let job = built_job(&spec, &json!({}));
        let pod = &job["spec"]["template"]["spec"];
        let container = &pod["containers"][0];
        let args = [
            "--output=json",
            "backup",
            "create",
            "s3://acme/demo",
            "--keep=14",
            "--resume=7f3a91bc",
        ];
        assert_eq!(container["args"], json!(args));
        assert_eq!(container["envFrom"][0]["secretRef"]["name"], "s3-keys");
        assert_eq!(container["env"][0]["value"], "demo-nodes.shop.svc:7702");
        assert_eq!(
            container["env"][1],
            json!({"name": "DYNAMO_BACKUP_ALLOW_INCOMPLETE", "value": "true"})
        );
        assert_eq!(
            (&pod["volumes"], &pod["restartPolicy"]),
            (&Value::Null, &json!("Never"))
        );
        assert_eq!(job["spec"]["backoffLimit"], 0);
        let annotations =
            json!({names::CREATED_FROM: "u/3", names::ATTEMPT: "2", names::RESUMES: "7f3a91bc"});
        assert_eq!(job["metadata"]["annotations"], annotations);
        let labels = &job["spec"]["template"]["metadata"]["labels"];
        assert_eq!(
            (&labels[names::BACKUP], labels),
            (&json!("nightly"), &job["metadata"]["labels"])
        );
        for (label, value) in names::selector("demo") {
            let should_match = label != "app.kubernetes.io/component";
            assert_eq!(
                labels[&label] == value,
                should_match,
                "the nodes' disruption budget must not select the pod: {label}"
            );
        }
    }

    #[test]
    fn encrypted_backup_job_gets_one_flag_per_recipient_and_no_secret() {
        let spec = json!({"to": "s3://acme/demo", "encryption": {"recipients": ["age1a", "age1b"]}});
        let job = built_job(&spec, &json!({}));
        let pod = &job["spec"]["template"]["spec"];
        let args = pod["containers"][0]["args"].as_array().unwrap();
        assert!(
            args.ends_with(&[json!("--encrypt-to=age1a"), json!("--encrypt-to=age1b")]),
            "{args:?}"
        );
        assert_eq!(pod["volumes"], Value::Null);
    }

    #[test]
    fn backup_pods_are_restricted_and_mount_token_only_with_tls() {
        for security in [json!(null), json!({"tls": "Required"})] {
            let job = built_job(&json!({"to": "s3://acme/demo"}), &json!({"security": security}));
            let pod = &job["spec"]["template"]["spec"];
            assert_eq!(pod["automountServiceAccountToken"], false);
            assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
            assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
            let context = &pod["containers"][0]["securityContext"];
            assert_eq!(context["allowPrivilegeEscalation"], false);
            assert_eq!(context["capabilities"], json!({"drop": ["ALL"]}));
            let sources = &pod["volumes"][0]["projected"]["sources"];
            if security.is_null() {
                assert_eq!(pod["volumes"], Value::Null);
            } else {
                assert_eq!(sources[0]["configMap"]["name"], "demo-client");
                assert_eq!(
                    sources[1]["serviceAccountToken"]["audience"],
                    "dynamo.rs/shop/demo"
                );
                assert_eq!(
                    pod["containers"][0]["volumeMounts"][0]["mountPath"],
                    "/var/run/dynamo"
                );
            }
        }
    }

    #[test]
    fn workload_identity_is_default_except_for_pvc_destination() {
        let pod = |to: &str| {
            let job = built_job(&json!({"to": to}), &json!({}));
            let template = &job["spec"]["template"];
            let has_identity_label = template["metadata"]["labels"]["azure.workload.identity/use"] == "true";
            let container = &template["spec"]["containers"][0];
            let identity = container["args"]
                .as_array()
                .unwrap()
                .contains(&json!("--identity"));
            assert_eq!(has_identity_label, identity);
            (
                identity,
                container["args"][3].clone(),
                template["spec"]["volumes"].clone(),
            )
        };
        assert_eq!(
            pod("az://acme/demo"),
            (true, json!("az://acme/demo"), Value::Null)
        );
        let volume = json!([{"name": "backups", "persistentVolumeClaim": {"claimName": "nfs"}}]);
        assert_eq!(
            pod("claim://nfs/a/b"),
            (false, json!("/backups/a/b"), volume.clone())
        );
        assert_eq!(pod("claim://nfs"), (false, json!("/backups/"), volume));
    }

    #[test]
    fn backup_pods_inherit_pull_secrets_and_security_context() {
        let template = json!({"spec": {
            "imagePullSecrets": [{"name": "registry"}], "securityContext": {"runAsNonRoot": true},
        }});
        let job = built_job(
            &json!({"to": "s3://acme/demo"}),
            &json!({"podTemplate": template}),
        );
        let pod = &job["spec"]["template"]["spec"];
        assert_eq!(pod["imagePullSecrets"], json!([{"name": "registry"}]));
        assert_eq!(pod["securityContext"], json!({"runAsNonRoot": true}));
    }

    #[test]
    fn backup_pod_template_is_applied_and_resource_limits_are_always_set() {
        let resources = |specified: &Value| {
            let container = json!({"name": "dynamoctl", "resources": specified});
            let template = json!({"spec": {
                "containers": [container], "tolerations": [{"operator": "Exists"}], "nodeSelector": {"disk": "fast"},
            }, "metadata": {"labels": {"sidecar.istio.io/inject": "false"}, "annotations": {"team": "a"}}});
            let job = built_job(
                &json!({"to": "s3://acme/demo", "podTemplate": template}),
                &json!({}),
            );
            let pod = &job["spec"]["template"];
            assert_eq!(pod["spec"]["tolerations"][0]["operator"], "Exists");
            assert_eq!(pod["spec"]["nodeSelector"]["disk"], "fast");
            assert_eq!(pod["metadata"]["labels"]["sidecar.istio.io/inject"], "false");
            assert_eq!(pod["metadata"]["labels"][names::BACKUP], "nightly");
            assert_eq!(pod["metadata"]["annotations"]["team"], "a");
            pod["spec"]["containers"][0]["resources"].clone()
        };
        let amounts = |cpu: &str, memory: &str| json!({"cpu": cpu, "memory": memory});
        for (specified, requests, limits) in [
            (json!({}), amounts("100m", "256Mi"), amounts("1", "1Gi")),
            (
                json!({"limits": {"memory": "64Mi"}}),
                amounts("100m", "64Mi"),
                amounts("1", "64Mi"),
            ),
            (
                json!({"requests": {"cpu": "3"}}),
                amounts("3", "256Mi"),
                amounts("3", "1Gi"),
            ),
        ] {
            let expected = json!({"requests": requests, "limits": limits});
            assert_eq!(resources(&specified), expected, "{specified}");
        }
    }

    #[test]
    fn user_env_from_is_appended_to_credentials() {
        let proxy = json!({"configMapRef": {"name": "proxy"}});
        let container = json!({"name": "dynamoctl", "envFrom": [proxy]});
        let template = json!({"spec": {"containers": [container]}});
        let spec = json!({"to": "s3://acme/demo", "credentials": "s3-keys", "podTemplate": template});
        let job = built_job(&spec, &json!({}));
        let expected = json!([{"secretRef": {"name": "s3-keys"}}, proxy]);
        assert_eq!(
            job["spec"]["template"]["spec"]["containers"][0]["envFrom"],
            expected
        );
    }

    #[test]
    fn backup_pod_template_rejects_reserved_and_unknown_fields() {
        for (spec, part) in [
            (json!({"restartPolicy": "Always"}), "retries failed Jobs"),
            (json!({"serviceAccountName": "x"}), "Annotate"),
            (
                json!({"containers": [{"name": "dynamoctl", "args": ["x"]}]}),
                "args of the container",
            ),
            (json!({"toleration": []}), "no field spec.toleration"),
        ] {
            let object = backup(&json!({"to": "s3://acme/demo", "podTemplate": {"spec": spec}}));
            let reason = cron_job(&object, &cluster(&json!({})), None, "15 2 * * *", "x").unwrap_err();
            assert!(reason.contains(part), "{reason}");
        }
    }

    #[test]
    fn cron_job_creates_first_attempt_of_each_scheduled_run() {
        let spec = json!({"to": "s3://acme/demo", "schedule": "15 2 * * *"});
        let built_job = cron_job(
            &backup(&spec),
            &cluster(&json!({})),
            None,
            "15 2 * * *",
            "dynamoctl:1",
        );
        let built_job = serde_json::to_value(built_job.unwrap()).unwrap();
        let (metadata, spec) = (&built_job["metadata"], &built_job["spec"]);
        assert_eq!(
            (&metadata["name"], &metadata["namespace"]),
            (&json!("nightly"), &json!("shop"))
        );
        assert_eq!(metadata["ownerReferences"][0]["uid"], "u");
        assert_eq!(
            (&spec["concurrencyPolicy"], &spec["timeZone"]),
            (&json!("Forbid"), &json!("Etc/UTC"))
        );
        let job = &spec["jobTemplate"];
        assert_eq!(
            job["metadata"]["annotations"],
            json!({names::CREATED_FROM: "u/3"})
        );
        assert_eq!(job["spec"]["ttlSecondsAfterFinished"], Value::Null);
    }
}
