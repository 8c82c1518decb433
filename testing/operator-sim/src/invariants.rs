//! Invariants that hold after every complete reconciliation pass. They compare the Kubernetes objects with
//! the spec and the status, without the operator's logic.

use std::{collections::BTreeSet, time::Duration};

use dynamo_operator::{
    controller::names,
    crd::conditions::{DISK_SPACE_SUFFICIENT, READY, RECONCILING, STALLED, find, is_true},
};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{ConfigMap, PersistentVolumeClaim},
    policy::v1::PodDisruptionBudget,
};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::{
    budgets,
    volumes::{capacity_bytes, requested_bytes},
    world::{Operator, World, advance_clock},
};

impl World {
    /// Asserts that the objects match the spec, if the status reports that. `pods_to_restart` has the UIDs of
    /// the pods that predate a restart request.
    pub async fn assert_steady_matches_spec(&self, pods_to_restart: &BTreeSet<String>) {
        let (spec, status) = (self.get("demo").await.spec, self.status("demo").await);
        let has_reason = |type_: &str, reason: &str| {
            find(&status.conditions, type_).is_some_and(|found| found.reason == reason)
        };
        let is_ready_and_idle =
            is_true(&status.conditions, READY) && !is_true(&status.conditions, RECONCILING);
        if !is_ready_and_idle && !has_reason(RECONCILING, "Steady") {
            return;
        }
        let config = self.api::<ConfigMap>().get("demo-config").await.unwrap();
        let level = format!("level: {}", json!(spec.log_level).as_str().unwrap());
        assert!(config.data.unwrap()["dynamo.yaml"].contains(&level), "{level}");

        let size = spec.storage.size.bytes().unwrap();
        let maximum = spec
            .storage
            .auto_expand
            .as_ref()
            .map_or(size, |auto| auto.max_size.bytes().unwrap());
        let pods = self.pods().await;
        assert_eq!(pods.len(), usize::try_from(spec.members).unwrap());
        for pod in pods {
            let name = pod.name_any();
            assert!(
                !pods_to_restart.contains(&pod.uid().unwrap()),
                "{name} was not restarted"
            );
            let set = self
                .api::<StatefulSet>()
                .get(&pod.labels()[names::STATEFUL_SET])
                .await
                .unwrap();
            assert_eq!(set.metadata.deletion_timestamp, None, "{name}");
            let set = set.spec.unwrap();
            let template = set.template.metadata.unwrap().annotations.unwrap();
            for hash in [names::TEMPLATE_HASH, names::RESOURCES_HASH] {
                assert_eq!(
                    pod.annotations().get(hash),
                    template.get(hash),
                    "{name} is outdated"
                );
            }
            let new_size = requested_bytes(&set.volume_claim_templates.unwrap()[0]);
            assert!(
                (size..=maximum).contains(&new_size),
                "a new volume of {name} gets {new_size} bytes"
            );

            let pvc = self
                .api::<PersistentVolumeClaim>()
                .get(&names::pvc(&name))
                .await
                .unwrap();
            let (request, capacity) = (requested_bytes(&pvc), capacity_bytes(&pvc).unwrap());
            assert!(capacity >= size, "{name} has only {capacity} bytes");
            // Kubernetes can lower a request only to more than the capacity.
            let is_allowed = request <= maximum.max(capacity + (1 << 20));
            assert!(
                is_allowed || has_reason(DISK_SPACE_SUFFICIENT, "ExpansionRejected"),
                "{name} requests {request} bytes"
            );
        }
    }

    /// Lets hours pass while no fault ends and no user acts, and asserts that the operator finishes or reports
    /// `Stalled`. `operator` must be subject to the faults that are in effect.
    pub async fn assert_no_endless_wait(&self, operator: &Operator) {
        for _ in 0..30 {
            self.run_rounds(operator, 2).await;
            let conditions = self.status("demo").await.conditions;
            if !is_true(&conditions, RECONCILING) || is_true(&conditions, STALLED) {
                return;
            }
            advance_clock(Duration::from_mins(31));
        }
        panic!(
            "the operator waits without Stalled: {:#?}",
            self.status("demo").await
        );
    }

    /// Asserts that the metrics of the operator's last pass could not hide a total outage.
    pub async fn assert_outage_is_visible(&self, operator: &Operator) {
        let desired = operator.gauge("dynamo_cluster_members_desired").unwrap();
        assert!(desired > 0 || self.get("demo").await.spec.stopped);
        if operator.gauge("dynamo_cluster_members_serving").is_none() {
            let pods = self.pods().await;
            assert!(
                pods.iter().any(|pod| budgets::is_ready(&json!(pod))),
                "no pod is ready"
            );
        }
    }

    /// Asserts that the disruption budget permits no evictions that lose a quorum, and permits one eviction
    /// if all members serve. Assumes one replica in each of three zones.
    pub async fn assert_budget_is_right(&self) {
        let budget = self.api::<PodDisruptionBudget>().get("demo").await.unwrap();
        let budget = json!(budget);
        let pods: Vec<Value> = self.pods().await.iter().map(|pod| json!(pod)).collect();
        let sets: Vec<Value> = self
            .kubelet
            .list::<StatefulSet>()
            .await
            .iter()
            .map(|set| json!(set))
            .collect();
        let allowed = budgets::status(&budget, &pods, &sets)["disruptionsAllowed"]
            .as_i64()
            .unwrap();
        let ring = self.nodes.base_ring();
        let (mut down_zones, mut exempt_zones) = (BTreeSet::new(), BTreeSet::new());
        for member in ring.members() {
            let pod = pods
                .iter()
                .find(|pod| pod["metadata"]["name"] == member.id.as_str());
            let pod =
                pod.filter(|pod| budgets::is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null());
            let Some(pod) = pod else {
                down_zones.insert(member.zone.as_str());
                continue;
            };
            if !budgets::selects(&budget["spec"]["selector"], &pod["metadata"]["labels"]) {
                exempt_zones.insert(member.zone.as_str());
            }
        }
        let context = format!("members are down in {down_zones:?}: {}", budget["spec"]);
        assert_eq!(allowed, i64::from(down_zones.is_empty()), "{context}");
        assert!(
            exempt_zones.is_empty() || (down_zones.len() == 1 && exempt_zones == down_zones),
            "{context}"
        );
    }
}
