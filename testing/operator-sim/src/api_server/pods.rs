//! Pod-specific operations: dry-run validation, eviction, logs and resize.

use serde_json::{Value, json};

use super::{
    LOG,
    fields::merge,
    store::{ApiError, ApiResult, Key, Store},
};
use crate::budgets::{is_ready, selects};

/// Handles a dry run. For a pod, checks that its containers mount only declared volumes.
pub(super) fn dry_run(object: &Value) -> ApiResult {
    let items = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let volumes = items(&object["spec"]["volumes"]);
    let containers = items(&object["spec"]["containers"]);
    let mounts = containers
        .iter()
        .flat_map(|container| items(&container["volumeMounts"]));
    for mount in mounts {
        if !volumes.iter().any(|volume| volume["name"] == mount["name"]) {
            let message = format!("volumeMounts: Not found: {}", mount["name"]);
            return Err(ApiError::new(422, "Invalid", message));
        }
    }
    Ok(object.to_string())
}

impl Store {
    /// Evicts a pod if its PodDisruptionBudget allows it. Pods that are not running or not ready bypass the
    /// budget. As in Kubernetes, the budget stays charged if a precondition of the deletion then fails.
    pub(super) fn evict(&mut self, key: &Key, eviction: &Value) -> ApiResult {
        let existing = self.objects.get(key).ok_or_else(|| ApiError::not_found(key))?;
        let pod = &existing.value.json;
        let bypasses_budget =
            pod["status"]["phase"] == "Pending" || !pod["metadata"]["deletionTimestamp"].is_null();
        if !bypasses_budget && is_ready(pod) {
            let labels = &pod["metadata"]["labels"];
            let mut budgets = self.objects.iter().filter(|(other, object)| {
                other.kind.name == "PodDisruptionBudget"
                    && other.namespace == key.namespace
                    && selects(&object.value.json["spec"]["selector"], labels)
            });
            if let Some((name, budget)) = budgets.next() {
                let (name, owners) = (name.clone(), budget.owners.clone());
                let mut budget = budget.value.json.clone();
                assert!(
                    budgets.next().is_none(),
                    "Kubernetes cannot evict a pod that has two budgets"
                );
                let status = &budget["status"];
                let allowed = status["disruptionsAllowed"].as_i64().unwrap_or(0);
                let observed_generation = status["observedGeneration"].as_i64().unwrap_or(0);
                if allowed == 0
                    || observed_generation < budget["metadata"]["generation"].as_i64().unwrap_or(0)
                {
                    let message = "Cannot evict pod as it would violate the pod's disruption budget.";
                    return Err(ApiError::new(429, "TooManyRequests", message.into()));
                }
                budget["status"]["disruptionsAllowed"] = json!(allowed - 1);
                budget["status"]["disruptedPods"][&key.name] = json!("2020-01-01T00:00:00Z");
                if eviction["deleteOptions"]["dryRun"].is_null() {
                    self.put(name, budget, owners);
                }
            }
        }
        self.delete(key, &eviction["deleteOptions"])?;
        Ok(json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Success"}).to_string())
    }

    /// Returns the container log that a test has stored in the [`LOG`] annotation.
    pub(super) fn log(&self, key: &Key) -> ApiResult {
        let existing = self.objects.get(key).ok_or_else(|| ApiError::not_found(key))?;
        let log = existing.value.json["metadata"]["annotations"][LOG].as_str();
        Ok(log.unwrap_or_default().to_owned())
    }

    /// Resizes the containers' CPU and memory. A request or limit can be changed but not removed.
    pub(super) fn resize(&mut self, key: &Key, patch: &Value) -> ApiResult {
        let existing = self.objects.get(key).ok_or_else(|| ApiError::not_found(key))?;
        let (mut pod, owners) = (existing.value.json.clone(), existing.owners.clone());
        for change in patch["spec"]["containers"].as_array().unwrap() {
            let containers = pod["spec"]["containers"].as_array_mut().unwrap();
            let mut containers = containers.iter_mut();
            let container = containers
                .find(|container| container["name"] == change["name"])
                .unwrap();
            for kind in ["requests", "limits"] {
                let amounts = change["resources"][kind].as_object().into_iter().flatten();
                for (name, amount) in amounts {
                    if amount.is_null() && !container["resources"][kind][name].is_null() {
                        let message = format!("resource {kind} cannot be removed");
                        return Err(ApiError::new(422, "Invalid", message));
                    }
                }
            }
            merge(&mut container["resources"], &change["resources"]);
        }
        Ok(self.put(key.clone(), pod, owners))
    }
}
