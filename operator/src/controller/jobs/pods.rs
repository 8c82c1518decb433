//! Builds the pod template of the Jobs that run `dynamoctl`. No I/O.

use k8s_openapi::{
    api::core::v1::{
        ConfigMapProjection, Container, EnvFromSource, EnvVar, EnvVarSource, KeyToPath,
        PersistentVolumeClaimVolumeSource, PodSpec, PodTemplateSpec, ProjectedVolumeSource,
        ResourceRequirements, SecretEnvSource, SecretKeySelector, SecretVolumeSource,
        ServiceAccountTokenProjection, Volume, VolumeMount, VolumeProjection,
    },
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
};
use kube::ResourceExt as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::credentials::{CA, Credentials};
use crate::{
    controller::{
        names,
        pod_template::{
            overrides::{Rules, apply_overrides},
            restricted,
        },
    },
    crd::{DynamoCluster, Tls, backup::IdentitySecret, quantity},
};

pub const CONTAINER: &str = "dynamoctl";

/// Lifetime of the ServiceAccount token in seconds. A backup uses its initial token for its whole duration.
const TOKEN_LIFETIME_S: i64 = 86_400;
/// URL scheme of a backup location on a PersistentVolumeClaim (PVC).
const PVC_SCHEME: &str = "claim://";
/// Mount path of the backup PVC.
const PVC_MOUNT_PATH: &str = "/backups";
/// Directory in which a restore mounts the backup PVC under its name. The members store the backup's path,
/// which thereby identifies the PVC.
const RESTORE_MOUNT_DIR: &str = "/claims/";
/// Mount path of the object store's custom CA certificate.
const CA_MOUNT_PATH: &str = "/etc/dynamo-ca";
/// The environment variable with the nodes' admin address.
const ADMIN_VARIABLE: &str = "DYNAMO_ADMIN";
/// The environment variable with the ID of the only cluster that may be backed up. Older images ignore it.
const CLUSTER_ID_VARIABLE: &str = "DYNAMO_BACKUP_CLUSTER_ID";
/// Lets the Job of an incomplete backup succeed, because the DynamoBackup's status reports that result. Unlike a
/// flag, a variable also works with the `dynamoctl` of earlier releases.
const ALLOW_INCOMPLETE_VARIABLE: &str = "DYNAMO_BACKUP_ALLOW_INCOMPLETE";
/// The environment variable with the path of the age identity file.
const IDENTITY_VARIABLE: &str = "DYNAMO_BACKUP_IDENTITY_FILE";
const IDENTITY_VOLUME: &str = "dynamo-backup-identity";
const IDENTITY_MOUNT_PATH: &str = "/etc/dynamo-backup-identity";
const VOLUMES: [&str; 4] = ["backups", "ca", "dynamo", IDENTITY_VOLUME];
/// Default resource limits. Some resource quotas reject pods without limits.
const LIMITS: [(&str, &str); 2] = [("cpu", "1"), ("memory", "1Gi")];

/// Restrictions on the `podTemplate` of a backup or restore.
const RULES: Rules = Rules {
    forbidden: &[
        ("restartPolicy", "the operator retries failed Jobs itself"),
        (
            "serviceAccountName",
            "the pods need the permissions of the backup ServiceAccount. Annotate that ServiceAccount \
             instead",
        ),
    ],
    container: CONTAINER,
    overridable: &[
        "env",
        "envFrom",
        "volumeMounts",
        "securityContext",
        "resources",
        "imagePullPolicy",
    ],
    reserved: &[
        ("env", "name", &[ADMIN_VARIABLE]),
        (
            "volumeMounts",
            "mountPath",
            &[
                PVC_MOUNT_PATH,
                CA_MOUNT_PATH,
                IDENTITY_MOUNT_PATH,
                dynamo_tls::CREDENTIALS_DIR,
            ],
        ),
        ("volumes", "name", &VOLUMES),
    ],
};

/// The parameters of a `dynamoctl backup` invocation.
#[derive(Clone, Debug)]
pub struct Invocation<'a> {
    /// The subcommand of `dynamoctl backup` to run: `create`, `restore` or `cancel-restore`.
    pub subcommand: &'static str,
    /// The backup destination, or the backup to restore. `None` if the subcommand accesses no backup.
    pub location: Option<&'a str>,
    /// The Secret with the credentials for the backup's object store. Its keys become environment variables
    /// of the pod. If `None`, the pod accesses the object store with its own cloud identity.
    pub credentials: Option<&'a Credentials>,
    /// The Secret with the private key that decrypts the backup.
    pub identity: Option<&'a IdentitySecret>,
    /// Additional command-line arguments for `dynamoctl`, such as `--keep=3`.
    pub options: Vec<String>,
    /// The user's `podTemplate`, which is merged into the Job's pod.
    pub pod_template: Option<&'a Value>,
}

/// Builds a pod template that runs `dynamoctl backup` once and prints the result as JSON.
pub fn pod(
    cluster: &DynamoCluster,
    invocation: &Invocation<'_>,
    image: &str,
) -> Result<PodTemplateSpec, String> {
    let (name, namespace) = (cluster.name_any(), cluster.namespace().unwrap_or_default());
    let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
    let mut mount = |volume: Volume, path: &str, read_only: bool| {
        mounts.push(VolumeMount {
            name: volume.name.clone(),
            mount_path: path.into(),
            read_only: read_only.then_some(true),
            ..VolumeMount::default()
        });
        volumes.push(volume);
    };
    let pvc = invocation.location.and_then(split_pvc_location);
    let location = match pvc {
        None => invocation.location.map(ToOwned::to_owned),
        Some((pvc, dir)) => {
            let path = match invocation.subcommand {
                "restore" => format!("{RESTORE_MOUNT_DIR}{pvc}"),
                _ => PVC_MOUNT_PATH.to_owned(),
            };
            mount(pvc_volume(pvc), &path, false);
            Some(format!("{path}/{dir}"))
        }
    };
    if uses_tls(cluster) {
        mount(
            client_credentials_volume(&name, &namespace),
            dynamo_tls::CREDENTIALS_DIR,
            true,
        );
    }
    let ca = invocation
        .credentials
        .filter(|credentials| pvc.is_none() && credentials.has_ca);
    if let Some(credentials) = ca {
        mount(
            secret_key_volume("ca", &credentials.secret, CA),
            CA_MOUNT_PATH,
            true,
        );
    }
    if let Some(IdentitySecret { name, key }) = invocation.identity {
        mount(
            secret_key_volume(IDENTITY_VOLUME, name, key),
            IDENTITY_MOUNT_PATH,
            true,
        );
    }
    let uses_workload_identity = location.is_some()
        && pvc.is_none()
        && invocation
            .credentials
            .is_none_or(|credentials| !credentials.has_keys);
    let mut args: Vec<String> = ["--output=json", "backup", invocation.subcommand]
        .map(ToOwned::to_owned)
        .into();
    args.extend(location);
    args.extend(uses_workload_identity.then(|| "--identity".into()));
    args.extend(invocation.options.clone());
    let variable = |name: &str, value: String| EnvVar {
        name: name.into(),
        value: Some(value),
        ..EnvVar::default()
    };
    // The headless Service also resolves to unready members. No member is ready during a restore.
    let admin = format!("{}.{namespace}.svc:7702", names::nodes_service(&name));
    let mut env = vec![variable(ADMIN_VARIABLE, admin)];
    // The pod can outlive the cluster, and must not back up an empty successor that awaits its restore.
    let cluster_id = cluster
        .annotations()
        .get(names::CLUSTER_ID)
        .filter(|_| invocation.subcommand == "create");
    env.extend(cluster_id.map(|id| variable(CLUSTER_ID_VARIABLE, id.clone())));
    if invocation.subcommand == "create" {
        env.push(variable(ALLOW_INCOMPLETE_VARIABLE, "true".to_owned()));
    }
    if ca.is_some() {
        // All files in these directories are trusted, and no other location is searched: `load_native_certs`
        // in https://docs.rs/rustls-native-certs/0.8.5
        env.push(variable(
            "SSL_CERT_DIR",
            format!("/etc/ssl/certs:{CA_MOUNT_PATH}"),
        ));
    }
    let identity_file = invocation
        .identity
        .map(|secret| format!("{IDENTITY_MOUNT_PATH}/{}", secret.key));
    env.extend(identity_file.map(|path| variable(IDENTITY_VARIABLE, path)));
    env.extend(invocation.credentials.into_iter().flat_map(region_variables));
    let container = Container {
        name: CONTAINER.into(),
        image: Some(image.into()),
        args: Some(args),
        env: Some(env),
        env_from: invocation.credentials.map(|credentials| {
            vec![EnvFromSource {
                secret_ref: Some(SecretEnvSource {
                    name: credentials.secret.clone(),
                    optional: None,
                }),
                ..EnvFromSource::default()
            }]
        }),
        resources: Some(default_resources()),
        security_context: Some(restricted::container()),
        // On failure, the last 2048 bytes of output become the termination message. A successful result is
        // only in the log.
        // https://kubernetes.io/docs/tasks/debug/debug-application/determine-reason-pod-failure/
        termination_message_policy: Some("FallbackToLogsOnError".into()),
        volume_mounts: Some(mounts).filter(|mounts| !mounts.is_empty()),
        ..Container::default()
    };
    // Azure injects a workload identity only into pods with this label:
    // https://azure.github.io/azure-workload-identity/docs/topics/service-account-labels-and-annotations.html
    let identity_label =
        uses_workload_identity.then(|| ("azure.workload.identity/use".to_owned(), "true".to_owned()));
    let template = PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(identity_label.into_iter().collect()),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            restart_policy: Some("Never".into()),
            service_account_name: Some(names::backup_account(&name)),
            automount_service_account_token: Some(false),
            // A Service named `dynamo` would inject environment variables that dynamoctl reads as options.
            enable_service_links: Some(false),
            image_pull_secrets: inherited_field(cluster, "imagePullSecrets"),
            security_context: inherited_field(cluster, "securityContext").or_else(|| Some(restricted::pod())),
            containers: vec![container],
            volumes: Some(volumes).filter(|volumes| !volumes.is_empty()),
            ..PodSpec::default()
        }),
    };
    match invocation.pod_template {
        None => Ok(template),
        Some(overrides) => Ok(fit_requests_to_limits(
            apply_overrides(template, overrides, &RULES)?,
            overrides,
        )),
    }
}

/// Splits `claim://PVC/PATH` into the PVC and the path. Returns `None` for any other location.
fn split_pvc_location(location: &str) -> Option<(&str, &str)> {
    let rest = location.strip_prefix(PVC_SCHEME)?;
    Some(rest.split_once('/').unwrap_or((rest, "")))
}

/// Returns true if `reported`, the destination that `dynamoctl` has restored from, is a spec's `destination`.
pub fn is_same_destination(destination: &str, reported: &str) -> bool {
    match (
        split_pvc_location(destination),
        reported.strip_prefix(RESTORE_MOUNT_DIR),
    ) {
        (None, _) => destination == reported,
        (Some(_), Some(path)) => destination.strip_prefix(PVC_SCHEME) == Some(path),
        // Earlier releases mounted every PVC at the same path, so only the directory can be compared.
        (Some((_, dir)), None) => {
            let path = format!("{PVC_MOUNT_PATH}/{dir}");
            reported.starts_with('/') && reported.ends_with(path.trim_end_matches('/'))
        }
    }
}

fn default_resources() -> ResourceRequirements {
    let amounts = |amounts: [(&str, &str); 2]| {
        let amounts = amounts.map(|(name, amount)| (name.to_owned(), Quantity(amount.into())));
        Some(amounts.into())
    };
    ResourceRequirements {
        requests: amounts([("cpu", "100m"), ("memory", "256Mi")]),
        limits: amounts(LIMITS),
        ..ResourceRequirements::default()
    }
}

/// Returns the Secret's AWS region as entries of `env`. If `env` has no region, the EKS webhook adds the
/// cluster's, which overrides `envFrom`. <https://github.com/aws/amazon-eks-pod-identity-webhook/issues/248>
fn region_variables(credentials: &Credentials) -> impl Iterator<Item = EnvVar> {
    credentials.region_variables.iter().map(|&name| EnvVar {
        name: name.into(),
        value: None,
        value_from: Some(EnvVarSource {
            secret_key_ref: Some(SecretKeySelector {
                name: credentials.secret.clone(),
                key: name.into(),
                optional: Some(true),
            }),
            ..EnvVarSource::default()
        }),
    })
}

/// Keeps the `dynamoctl` container's CPU and memory requests within their limits. If the user's `overrides`
/// set only the request or only the limit, and it conflicts with the other's default, both get the user's
/// value.
fn fit_requests_to_limits(mut template: PodTemplateSpec, overrides: &Value) -> PodTemplateSpec {
    let containers = overrides["spec"]["containers"].as_array();
    let own = containers.and_then(|all| all.iter().find(|container| container["name"] == CONTAINER));
    let specified = own.map_or(&Value::Null, |own| &own["resources"]);
    let containers = template.spec.iter_mut().flat_map(|pod| &mut pod.containers);
    let resources = containers
        .filter(|container| container.name == CONTAINER)
        .filter_map(|container| container.resources.as_mut());
    for resources in resources {
        let (Some(requests), Some(limits)) = (&mut resources.requests, &mut resources.limits) else {
            continue;
        };
        for (name, limit) in limits {
            let Some(request) = requests.get_mut(name) else {
                continue;
            };
            if quantity::milli(&request.0) <= quantity::milli(&limit.0) {
                continue;
            }
            if specified["requests"][name].is_null() {
                *request = limit.clone();
            } else if specified["limits"][name].is_null() {
                *limit = request.clone();
            }
        }
    }
    template
}

/// Returns a field of the cluster's `podTemplate` that Job pods inherit (`imagePullSecrets` or
/// `securityContext`).
fn inherited_field<T: DeserializeOwned>(cluster: &DynamoCluster, field: &str) -> Option<T> {
    let specified = &cluster.spec.pod_template.as_ref()?["spec"][field];
    serde_json::from_value(specified.clone()).ok()
}

fn pvc_volume(pvc: &str) -> Volume {
    Volume {
        name: "backups".into(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: pvc.into(),
            read_only: None,
        }),
        ..Volume::default()
    }
}

/// Builds a volume with only one key of a Secret, as a file of the same name.
fn secret_key_volume(volume: &str, secret: &str, key: &str) -> Volume {
    Volume {
        name: volume.into(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret.into()),
            items: Some(vec![KeyToPath {
                key: key.into(),
                path: key.into(),
                mode: None,
            }]),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    }
}

/// Returns true if the nodes use TLS, or are migrating to or from TLS.
fn uses_tls(cluster: &DynamoCluster) -> bool {
    let requested = cluster
        .spec
        .security
        .as_ref()
        .and_then(|security| security.tls)
        .is_some_and(|tls| tls != Tls::Disabled);
    let status = cluster.status.as_ref();
    requested || status.is_some_and(|status| status.security.is_some())
}

/// Builds the client credentials volume: the cluster's CA bundle and a ServiceAccount token. `dynamoctl`
/// ignores the directory while it has no `ca.crt`, which means that the nodes do not accept TLS yet.
fn client_credentials_volume(cluster: &str, namespace: &str) -> Volume {
    let ca_bundle = VolumeProjection {
        config_map: Some(ConfigMapProjection {
            name: names::client_config_map(cluster),
            optional: Some(true),
            items: None,
        }),
        ..VolumeProjection::default()
    };
    let token = VolumeProjection {
        service_account_token: Some(ServiceAccountTokenProjection {
            audience: Some(names::token_audience(cluster, namespace)),
            expiration_seconds: Some(TOKEN_LIFETIME_S),
            path: "token".into(),
        }),
        ..VolumeProjection::default()
    };
    Volume {
        name: "dynamo".into(),
        projected: Some(ProjectedVolumeSource {
            sources: Some(vec![ca_bundle, token]),
            default_mode: None,
        }),
        ..Volume::default()
    }
}
