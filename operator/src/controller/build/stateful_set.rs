//! The StatefulSet of one zone.

use std::collections::BTreeMap;

use dynamo_tls::regions;
use k8s_openapi::{
    api::{
        apps::v1::{
            StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec,
            StatefulSetUpdateStrategy,
        },
        core::v1::{
            Affinity, ConfigMapVolumeSource, Container, ContainerPort, EnvVar, EnvVarSource, HTTPGetAction,
            Lifecycle, LifecycleHandler, ObjectFieldSelector, PersistentVolumeClaim,
            PersistentVolumeClaimSpec, PodAffinityTerm, PodAntiAffinity, PodSchedulingGate,
            PodSecurityContext, PodSpec, PodTemplateSpec, Probe, ResourceRequirements, SecretVolumeSource,
            SleepAction, Toleration, Volume, VolumeMount, VolumeResourceRequirements,
            WeightedPodAffinityTerm,
        },
    },
    apimachinery::pkg::{
        api::resource::Quantity as ApiQuantity,
        apis::meta::v1::{LabelSelector, ObjectMeta},
        util::intstr::IntOrString,
    },
};

use super::{BuildError, PRE_STOP_SLEEP_S, TERMINATION_GRACE_S, TemplateVersion, config_map, meta};
use crate::{
    controller::{
        k8s::hash_of,
        model::cluster::{ValidatedCluster, ValidatedZone},
        names,
        pod_template::{overrides, restricted},
    },
    crd::{self, HostAntiAffinity, ImagePullPolicy, ResourceAmounts},
};

/// Builds the StatefulSet of a zone. Also returns the reason if the user's `podTemplate` was rejected and
/// left out.
///
/// Pod management is `Parallel`, because nodes can start in any order. The update strategy is `OnDelete`,
/// because the operator restarts pods one at a time across all zones.
pub(super) fn stateful_set(
    cluster: &ValidatedCluster,
    zone: &ValidatedZone,
    config: &str,
) -> Result<(StatefulSet, Option<String>), BuildError> {
    let name = &zone.layout.stateful_set;
    let mut metadata = meta::owned(cluster, name.clone());
    metadata.annotations = Some(meta::extend(
        identity(cluster, zone),
        [(names::WEIGHT, zone.layout.weight.to_string())],
    ));
    if zone.pods != zone.layout.permanent() {
        let annotations = metadata.annotations.get_or_insert_default();
        annotations.insert(names::MEMBERS.into(), zone.layout.permanent().to_string());
    }
    let retain = StatefulSetPersistentVolumeClaimRetentionPolicy {
        when_deleted: Some("Retain".into()),
        when_scaled: Some("Retain".into()),
    };
    let selector = meta::extend(
        names::selector(&cluster.name),
        [(names::STATEFUL_SET, name.clone())],
    );
    let (mut template, template_error) = template(cluster, zone, config, &selector)?;
    if let Some(pod) = template.spec.as_mut().filter(|_| zone.gated) {
        // The gate is added after hashing, because running pods need no gate and must not restart for it.
        pod.scheduling_gates = Some(vec![PodSchedulingGate {
            name: names::REPAIR.into(),
        }]);
    }
    // Also added after hashing, because the operator labels the running pods.
    let labels = template
        .metadata
        .get_or_insert_default()
        .labels
        .get_or_insert_default();
    labels.extend(cluster.exclusion.template_label());
    let pods = if cluster.should_stop { 0 } else { zone.pods };
    let set = StatefulSet {
        metadata,
        spec: Some(StatefulSetSpec {
            replicas: i32::try_from(pods).ok(),
            service_name: Some(names::nodes_service(&cluster.name)),
            pod_management_policy: Some("Parallel".into()),
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".into()),
                rolling_update: None,
            }),
            // Kubernetes must never delete the PVCs. storage.whenDeleted is implemented with owner references
            // on them.
            persistent_volume_claim_retention_policy: Some(retain),
            revision_history_limit: Some(3),
            selector: LabelSelector {
                match_labels: Some(selector),
                ..LabelSelector::default()
            },
            template,
            volume_claim_templates: Some(vec![pvc_template(cluster, zone)]),
            ..StatefulSetSpec::default()
        }),
        status: None,
    };
    Ok((set, template_error))
}

fn identity(cluster: &ValidatedCluster, zone: &ValidatedZone) -> BTreeMap<String, String> {
    let id = [(names::CLUSTER_ID.to_owned(), cluster.cluster_id.to_string())];
    let zone = Some(&zone.layout.zone).filter(|zone| !zone.is_empty());
    id.into_iter()
        .chain(zone.map(|zone| (names::ZONE.to_owned(), zone.clone())))
        .collect()
}

fn pvc_template(cluster: &ValidatedCluster, zone: &ValidatedZone) -> PersistentVolumeClaim {
    let labels = names::labels(&cluster.name);
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(names::PVC_TEMPLATE.into()),
            labels: Some(meta::extend(
                labels,
                [(names::STATEFUL_SET, zone.layout.stateful_set.clone())],
            )),
            annotations: Some(identity(cluster, zone)),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".into()]),
            storage_class_name: cluster.spec.storage.storage_class_name.clone(),
            resources: Some(VolumeResourceRequirements {
                requests: Some(
                    [(
                        "storage".to_owned(),
                        ApiQuantity(cluster.new_volume_size().0.clone()),
                    )]
                    .into(),
                ),
                ..VolumeResourceRequirements::default()
            }),
            ..PersistentVolumeClaimSpec::default()
        }),
        status: None,
    }
}

/// Builds a zone's pod template. Uses an older [`TemplateVersion`] if that reproduces the hash of the
/// existing template, so that an operator upgrade restarts no pods. Otherwise uses the newest version. Also
/// returns the reason if the user's `podTemplate` was rejected and left out.
fn template(
    cluster: &ValidatedCluster,
    zone: &ValidatedZone,
    config: &str,
    selector: &BTreeMap<String, String>,
) -> Result<(PodTemplateSpec, Option<String>), BuildError> {
    let is_current = |template: &PodTemplateSpec| {
        let annotations = template
            .metadata
            .as_ref()
            .and_then(|meta| meta.annotations.as_ref());
        annotations.and_then(|all| all.get(names::TEMPLATE_HASH)) == zone.template_hash.as_ref()
    };
    for version in TemplateVersion::OLDER {
        let candidate = template_for_version(version, cluster, zone, config, selector)?;
        if is_current(&candidate.0) {
            return Ok(candidate);
        }
    }
    template_for_version(TemplateVersion::NEWEST, cluster, zone, config, selector)
}

fn template_for_version(
    version: TemplateVersion,
    cluster: &ValidatedCluster,
    zone: &ValidatedZone,
    config: &str,
    selector: &BTreeMap<String, String>,
) -> Result<(PodTemplateSpec, Option<String>), BuildError> {
    let mut labels = cluster.spec.pod_labels.clone();
    labels.extend(names::labels(&cluster.name));
    labels.extend(selector.clone());
    if !zone.layout.zone.is_empty() {
        labels.insert(names::ZONE.into(), zone.layout.zone.clone());
    }
    let annotations = meta::extend(
        cluster.spec.pod_annotations.clone(),
        [(names::CONFIG_HASH, hash_of(&config)?)],
    );
    let template = PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(labels),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        }),
        spec: Some(pod(cluster, zone, version)),
    };
    let (mut template, template_error) = match &cluster.spec.pod_template {
        None => (template, None),
        Some(user_overrides) => {
            match overrides::apply_overrides(template.clone(), user_overrides, &overrides::NODES) {
                Ok(merged) => (merged, None),
                Err(template_error) => (template, Some(format!("spec.{template_error}"))),
            }
        }
    };
    let mut hashes = vec![(names::TEMPLATE_HASH, hash(&template, version)?)];
    if version >= TemplateVersion::Second {
        hashes.push((names::RESOURCES_HASH, hash_of(&resources(cluster))?));
    }
    if let Some(annotations) = template
        .metadata
        .as_mut()
        .and_then(|meta| meta.annotations.as_mut())
    {
        annotations.extend(hashes.into_iter().map(|(key, hash)| (key.to_owned(), hash)));
    }
    Ok((template, template_error))
}

/// Hashes the parts of the template whose change requires a pod restart.
fn hash(template: &PodTemplateSpec, version: TemplateVersion) -> Result<String, BuildError> {
    let mut template = template.clone();
    if version >= TemplateVersion::Second {
        let containers = template.spec.iter_mut().flat_map(|pod| &mut pod.containers);
        for container in containers.filter(|container| container.name == names::CONTAINER) {
            container.resources = None;
        }
    }
    Ok(hash_of(&template)?)
}

fn pod(cluster: &ValidatedCluster, zone: &ValidatedZone, version: TemplateVersion) -> PodSpec {
    let pre_stop_s = if version >= TemplateVersion::Second {
        PRE_STOP_SLEEP_S
    } else {
        0
    };
    let config = ConfigMapVolumeSource {
        name: names::config_map(&cluster.name),
        default_mode: Some(0o444),
        ..ConfigMapVolumeSource::default()
    };
    let tolerations: Vec<Toleration> = cluster
        .spec
        .placement
        .tolerations
        .iter()
        .map(toleration)
        .collect();
    let mut volumes = vec![Volume {
        name: "config".into(),
        config_map: Some(config),
        ..Volume::default()
    }];
    if mounts_certificates(cluster) {
        let secret = SecretVolumeSource {
            secret_name: Some(names::nodes_secret(&cluster.name)),
            // Readable by whichever user the pod runs as. Only the node's container mounts it.
            default_mode: Some(0o444),
            ..SecretVolumeSource::default()
        };
        volumes.push(Volume {
            name: names::SECURITY_VOLUME.into(),
            secret: Some(secret),
            ..Volume::default()
        });
    }
    PodSpec {
        service_account_name: Some(names::service_account(&cluster.name)),
        automount_service_account_token: Some(false),
        // A Service named `dynamo` would inject environment variables that the node reads as configuration.
        enable_service_links: Some(false),
        termination_grace_period_seconds: Some(pre_stop_s + TERMINATION_GRACE_S),
        node_selector: Some(zone.node_selector.clone()).filter(|selector| !selector.is_empty()),
        affinity: Some(affinity(cluster)),
        tolerations: Some(tolerations).filter(|tolerations| !tolerations.is_empty()),
        security_context: Some(PodSecurityContext {
            fs_group_change_policy: Some("OnRootMismatch".into()),
            ..restricted::pod()
        }),
        containers: vec![container(cluster, pre_stop_s)],
        volumes: Some(volumes),
        ..PodSpec::default()
    }
}

/// Returns true if the cluster's pods mount the certificate directory.
fn mounts_certificates(cluster: &ValidatedCluster) -> bool {
    cluster.tls_migration.as_ref().is_some_and(|way| way.mount)
}

/// Returns the CPU and memory requests and limits of the node's container.
fn resources(cluster: &ValidatedCluster) -> ResourceRequirements {
    ResourceRequirements {
        requests: amounts(&cluster.spec.resources.requests),
        limits: amounts(&cluster.spec.resources.limits),
        ..ResourceRequirements::default()
    }
}

fn container(cluster: &ValidatedCluster, pre_stop_s: i64) -> Container {
    let mount = |name: &str, path: &str, read_only: bool| VolumeMount {
        name: name.into(),
        mount_path: path.into(),
        read_only: read_only.then_some(true),
        ..VolumeMount::default()
    };
    let port = |name: &str, port: i32| ContainerPort {
        name: Some(name.into()),
        container_port: port,
        protocol: Some("TCP".into()),
        ..ContainerPort::default()
    };
    let mut env = vec![EnvVar {
        name: "POD_NAME".into(),
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector {
                api_version: Some("v1".into()),
                field_path: "metadata.name".into(),
            }),
            ..EnvVarSource::default()
        }),
        ..EnvVar::default()
    }];
    let mut volume_mounts = vec![
        mount(names::PVC_TEMPLATE, "/var/lib/dynamo", false),
        mount("config", "/etc/dynamo", true),
    ];
    if mounts_certificates(cluster) {
        env.push(EnvVar {
            name: names::SECURITY_VARIABLE.into(),
            value: Some(names::SECURITY_DIR.into()),
            ..EnvVar::default()
        });
        volume_mounts.push(mount(names::SECURITY_VOLUME, names::SECURITY_DIR, true));
    }
    let mut ports = vec![
        port("client", 7700),
        port("peer", 7701),
        port("admin", 7702),
        port("http", 9700),
    ];
    // The region list is in the nodes' Secret, so a change to the list restarts no pod.
    if cluster.spec.regions.is_some() && mounts_certificates(cluster) {
        env.push(EnvVar {
            name: names::REGION_LISTEN_VARIABLE.into(),
            value: Some(format!("[::]:{}", regions::PORT)),
            ..EnvVar::default()
        });
        ports.push(port(names::REGION_PORT, regions::PORT.into()));
    }
    Container {
        name: names::CONTAINER.into(),
        image: Some(cluster.image.clone()),
        image_pull_policy: cluster.spec.image_pull_policy.map(pull_policy),
        args: Some(
            [
                "--config".to_owned(),
                format!("/etc/dynamo/{}", config_map::FILE),
                "--data-dir".to_owned(),
                "/var/lib/dynamo".to_owned(),
                "--advertise-host".to_owned(),
                names::host(&cluster.name, &cluster.namespace, "$(POD_NAME)"),
            ]
            .into(),
        ),
        env: Some(env),
        ports: Some(ports),
        // A node has five minutes to open its store before the liveness probe starts. Readiness is detected
        // within two seconds. A node is restarted after a minute without a response, never because of its
        // peers.
        startup_probe: Some(probe("/livez", 1, 300)),
        liveness_probe: Some(probe("/livez", 10, 6)),
        readiness_probe: Some(probe("/readyz", 2, 2)),
        resources: Some(resources(cluster)),
        lifecycle: (pre_stop_s > 0).then(|| Lifecycle {
            pre_stop: Some(LifecycleHandler {
                sleep: Some(SleepAction { seconds: pre_stop_s }),
                ..LifecycleHandler::default()
            }),
            ..Lifecycle::default()
        }),
        security_context: Some(restricted::container()),
        volume_mounts: Some(volume_mounts),
        ..Container::default()
    }
}

fn probe(path: &str, period_s: i32, failures: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.into()),
            port: IntOrString::String("http".into()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period_s),
        timeout_seconds: Some(if period_s > 5 { 5 } else { 1 }),
        failure_threshold: Some(failures),
        ..Probe::default()
    }
}

fn affinity(cluster: &ValidatedCluster) -> Affinity {
    let term = PodAffinityTerm {
        topology_key: names::HOSTNAME.into(),
        label_selector: Some(LabelSelector {
            match_labels: Some(names::selector(&cluster.name)),
            ..LabelSelector::default()
        }),
        ..PodAffinityTerm::default()
    };
    let rule = match cluster.spec.placement.host_anti_affinity {
        HostAntiAffinity::Required => PodAntiAffinity {
            required_during_scheduling_ignored_during_execution: Some(vec![term]),
            ..PodAntiAffinity::default()
        },
        HostAntiAffinity::Preferred => PodAntiAffinity {
            preferred_during_scheduling_ignored_during_execution: Some(vec![WeightedPodAffinityTerm {
                weight: 100,
                pod_affinity_term: term,
            }]),
            ..PodAntiAffinity::default()
        },
    };
    Affinity {
        pod_anti_affinity: Some(rule),
        ..Affinity::default()
    }
}

fn toleration(toleration: &crd::Toleration) -> Toleration {
    let operator = toleration.operator.map(|operator| match operator {
        crd::TolerationOperator::Exists => "Exists",
        crd::TolerationOperator::Equal => "Equal",
    });
    let effect = toleration.effect.map(|effect| match effect {
        crd::TaintEffect::NoSchedule => "NoSchedule",
        crd::TaintEffect::PreferNoSchedule => "PreferNoSchedule",
        crd::TaintEffect::NoExecute => "NoExecute",
    });
    Toleration {
        key: toleration.key.clone(),
        operator: operator.map(Into::into),
        value: toleration.value.clone(),
        effect: effect.map(Into::into),
        toleration_seconds: toleration.toleration_seconds,
    }
}

fn pull_policy(policy: ImagePullPolicy) -> String {
    match policy {
        ImagePullPolicy::Always => "Always",
        ImagePullPolicy::IfNotPresent => "IfNotPresent",
        ImagePullPolicy::Never => "Never",
    }
    .into()
}

fn amounts(amounts: &ResourceAmounts) -> Option<BTreeMap<String, ApiQuantity>> {
    let by_resource = [("cpu", &amounts.cpu), ("memory", &amounts.memory)];
    let set = by_resource
        .into_iter()
        .filter_map(|(name, amount)| Some((name, amount.as_ref()?)));
    let set: BTreeMap<_, _> = set
        .map(|(name, amount)| (name.to_owned(), ApiQuantity(amount.0.clone())))
        .collect();
    Some(set).filter(|set| !set.is_empty())
}
