//! Authentication and authorization with only the credentials that Kubernetes gives a pod.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, bail, ensure};
use dynamo_e2e::{
    cluster::Cluster,
    wait::{self, PollResult},
};
use serde_json::{Value, json};

use crate::{
    Suite, install, log_progress,
    outages::{pod_uids, scale_operator},
    seconds,
};

/// A service account without any grants.
const UNAUTHORIZED_ACCOUNT: &str = "{apiVersion: v1, kind: ServiceAccount, metadata: {name: web}}";

/// Pods are authenticated and authorized by their service account tokens.
pub(crate) async fn client_pod_is_authorized_by_service_account(suite: &Suite) -> anyhow::Result<()> {
    let cluster = suite.cluster.with_name("safe");
    let sample = install::sample()?.replace("name: demo", "name: safe");
    let manifest = format!("{UNAUTHORIZED_ACCOUNT}\n---\n{sample}");
    cluster.apply(cluster.namespace, &manifest).await?;
    cluster.wait_until_ready(seconds(180)).await?;
    let admin = format!("safe-nodes.{}.svc:7702", cluster.namespace);
    let calls: [(&str, &[&str], Result<&str, &str>); 5] = [
        ("default", &["put", "7", "milk"], Ok("stored")),
        ("default", &["get", "7"], Ok("milk")),
        ("default", &["--admin", &admin, "members"], Ok("safe-")),
        ("web", &["get", "7"], Err("NOT_GRANTED")),
        (
            "",
            &["--endpoint", "safe-client:7700", "get", "7"],
            Err("TLS_REQUIRED"),
        ),
    ];
    for (account, args, expected) in calls {
        let (succeeded, output) = dynamoctl(&cluster, account, args).await?;
        let (should_succeed, text) = match expected {
            Ok(text) => (true, text),
            Err(text) => (false, text),
        };
        ensure!(
            succeeded == should_succeed && output.contains(text),
            "{account:?} got this for {args:?}: {output}"
        );
        log_progress(&format!(
            "{account:?}, {args:?}: {}",
            output.lines().next().unwrap_or_default()
        ));
    }
    cluster.delete().await
}

/// A serving cluster migrates to TLS and renews its certificates while the operator is killed. No client
/// request fails.
pub(crate) async fn tls_is_enabled_and_certificates_are_renewed_under_load(
    suite: &Suite,
) -> anyhow::Result<()> {
    let cluster = suite.cluster.with_name("turns");
    let sample = install::plaintext_sample()?.replace("name: demo", "name: turns");
    cluster.apply(cluster.namespace, &sample).await?;
    cluster.wait_until_ready(seconds(180)).await?;
    let all = json!(["*"]);
    let everyone = json!({"everyone": true, "read": all, "write": all});
    let default = json!({"serviceAccount": "default", "read": all, "write": all});
    let calls = run_under_load(&cluster, async {
        let grants = json!([everyone, default]);
        cluster
            .patch_spec(&json!({"security": {"tls": "Optional", "grants": grants}}))
            .await?;
        wait_for_tls_step(&cluster, "dial").await
    });
    log_progress(&format!(
        "from Disabled to Optional: {} calls, none failed",
        calls.await?
    ));
    let pods = pod_uids(&cluster.pods().await?);
    let calls = run_under_load(&cluster, async {
        cluster
            .patch_spec(&json!({"security": {"tls": "Required", "grants": [default]}}))
            .await?;
        wait_for_tls_step(&cluster, "require").await
    });
    log_progress(&format!(
        "from Optional to Required: {} calls, none failed",
        calls.await?
    ));
    let secret = [
        "-n",
        cluster.namespace,
        "get",
        "secret",
        "turns-nodes",
        "-o",
        "jsonpath={.data.tls\\.crt}",
    ];
    let calls = run_under_load(&cluster, async {
        for _ in 0..3 {
            let before = cluster.kubectl(&secret).await?;
            let delete = ["-n", cluster.namespace, "delete", "secret", "turns-nodes"];
            cluster.kubectl(&delete).await?;
            scale_operator(&cluster, "0").await?;
            scale_operator(&cluster, "1").await?;
            wait::until("the certificate is renewed", seconds(60), || async {
                let current = cluster.kubectl(&secret).await?;
                Ok(if current.is_empty() || current == before {
                    PollResult::NotYet("the certificate is unchanged".into())
                } else {
                    PollResult::Done(())
                })
            })
            .await?;
            wait_for_tls_step(&cluster, "require").await?;
        }
        Ok(())
    });
    log_progress(&format!(
        "three new certificates and operators: {} calls, none failed",
        calls.await?
    ));
    let after = pod_uids(&cluster.pods().await?);
    ensure!(after == pods, "the pods were {pods:?} and are {after:?}");
    cluster.delete().await
}

/// Waits until all members have reached this step of the TLS rollout, with the latest certificates.
async fn wait_for_tls_step(cluster: &Cluster, step: &str) -> anyhow::Result<()> {
    wait::until("all members reach the TLS rollout step", seconds(360), || async {
        let status = cluster.dynamo_cluster().await?.status.unwrap_or_default();
        let security = status.security.context("there is no TLS yet")?;
        Ok(if security.step == step && security.waits_for.is_empty() {
            PollResult::Done(())
        } else {
            PollResult::NotYet(format!("{security:?}"))
        })
    })
    .await
}

/// Runs `change` while successive pods put and get, each over new connections. Returns the number of calls,
/// or an error if any failed.
async fn run_under_load(
    cluster: &Cluster,
    change: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<u64> {
    let is_finished = AtomicBool::new(false);
    let change = async {
        let result = change.await;
        is_finished.store(true, Ordering::Relaxed);
        result
    };
    let load = async {
        let mut calls = 0;
        while !is_finished.load(Ordering::Relaxed) || calls == 0 {
            let endpoint = format!(
                "--endpoint={}-client.{}.svc:7700",
                cluster.name, cluster.namespace
            );
            let bench = [
                &endpoint,
                "--output=json",
                "bench-lite",
                "--rate=100",
                "--duration=15s",
            ];
            let (_, output) = dynamoctl(cluster, "default", &bench).await?;
            let report = output.find('{').map_or_default(|at| &output[at..]);
            let report: Value = serde_json::from_str(report).with_context(|| output.clone())?;
            ensure!(report["errors"] == json!([]), "{output}");
            let operations = report["operations"].as_array().into_iter().flatten();
            calls += operations.filter_map(|kind| kind["count"].as_u64()).sum::<u64>();
        }
        Ok(calls)
    };
    let (change_result, calls) = tokio::join!(change, load);
    change_result?;
    calls
}

/// Runs `dynamoctl` in a pod with the credentials of the service account `account`, or with none if it is
/// empty. Returns whether it succeeded, and its output.
async fn dynamoctl(cluster: &Cluster, account: &str, args: &[&str]) -> anyhow::Result<(bool, String)> {
    let (namespace, name) = (cluster.namespace, cluster.name);
    // Other scenarios keep the machine busy, and the default timeout does not cover a lost DNS query.
    let args = [&["--timeout=20s"], args].concat();
    let (mounts, volumes) = if account.is_empty() {
        (String::new(), String::new())
    } else {
        let audience = format!("dynamo.rs/{namespace}/{name}");
        let sources = format!(
            "[{{configMap: {{name: {name}-client, optional: true}}}}, {{serviceAccountToken: {{path: token, audience: {audience}}}}}]"
        );
        (
            "volumeMounts: [{name: dynamo, mountPath: /var/run/dynamo}], ".to_owned(),
            format!(
                "serviceAccountName: {account}, volumes: [{{name: dynamo, projected: {{sources: {sources}}}}}], "
            ),
        )
    };
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: call}}, spec: {{restartPolicy: Never, {volumes}\
         automountServiceAccountToken: false, \
         securityContext: {{runAsNonRoot: true, seccompProfile: {{type: RuntimeDefault}}}}, \
         containers: [{{name: call, image: 'dynamoctl:dev', args: {args:?}, {mounts}\
         securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}}}]}}}}"
    );
    cluster.apply(namespace, &pod).await?;
    let phase = [
        "-n",
        namespace,
        "get",
        "pod",
        "call",
        "-o",
        "jsonpath={.status.phase}",
    ];
    let succeeded = wait::until("the call has ended", seconds(60), || async {
        Ok(match cluster.kubectl(&phase).await?.as_str() {
            "Succeeded" => PollResult::Done(true),
            "Failed" => PollResult::Done(false),
            other => PollResult::NotYet(other.to_owned()),
        })
    })
    .await?;
    let output = cluster.kubectl(&["-n", namespace, "logs", "call"]).await?;
    cluster
        .kubectl(&["-n", namespace, "delete", "pod", "call"])
        .await?;
    if output.is_empty() {
        bail!("{args:?} printed no output");
    }
    Ok((succeeded, output))
}
