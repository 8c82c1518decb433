//! PodDisruptionBudgets, as the Kubernetes disruption controller computes them and evictions enforce them.

use serde_json::{Value, json};

/// Returns true if the label selector matches `labels`.
pub(crate) fn selects(selector: &Value, labels: &Value) -> bool {
    let required = selector["matchLabels"].as_object().into_iter().flatten();
    let rules = selector["matchExpressions"].as_array().into_iter().flatten();
    required.into_iter().all(|(key, value)| labels[key] == *value)
        && rules.into_iter().all(|rule| {
            assert_eq!(rule["operator"], "NotIn", "only NotIn is simulated");
            let label = &labels[rule["key"].as_str().unwrap()];
            !rule["values"].as_array().unwrap().contains(label)
        })
}

/// Returns true if the pod's Ready condition is true.
pub(crate) fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Computes a budget's status, as the disruption controller does. A pod in `disruptedPods` counts as
/// unhealthy. Kubernetes expires such an entry after two minutes, but the simulation never does.
pub(crate) fn status(budget: &Value, pods: &[Value], sets: &[Value]) -> Value {
    let spec = &budget["spec"];
    let selected = |pod: &&Value| selects(&spec["selector"], &pod["metadata"]["labels"]);
    let selected: Vec<&Value> = pods.iter().filter(selected).collect();
    let healthy = selected
        .iter()
        .filter(|pod| is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null())
        .filter(|pod| budget["status"]["disruptedPods"][pod["metadata"]["name"].as_str().unwrap()].is_null())
        .count();
    let to_i64 = |count: usize| i64::try_from(count).unwrap();
    let healthy = to_i64(healthy);
    let (expected, desired) = if let Some(available) = spec["minAvailable"].as_i64() {
        (to_i64(selected.len()), available)
    } else {
        // Sum the replicas of every StatefulSet that controls a selected pod, including its unselected pods.
        let controls = |set: &&Value| {
            let uid = &set["metadata"]["uid"];
            let mut pods = selected.iter();
            pods.any(|pod| pod["metadata"]["ownerReferences"][0]["uid"] == *uid)
        };
        let replicas = sets
            .iter()
            .filter(controls)
            .map(|set| set["spec"]["replicas"].as_i64().unwrap());
        let expected: i64 = replicas.sum();
        (expected, expected - spec["maxUnavailable"].as_i64().unwrap())
    };
    json!({
        "observedGeneration": budget["metadata"]["generation"],
        "disruptionsAllowed": (healthy - desired.max(0)).max(0).min(expected),
        "currentHealthy": healthy,
        "desiredHealthy": desired.max(0),
        "expectedPods": expected,
    })
}
