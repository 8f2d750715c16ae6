//! Renders a pod as Spark reads it. Its environment, which holds secrets, is never returned.

use serde_json::{Value, json};

use super::pod::{SparkPod, SparkPodState};

/// One line of a watch.
pub(super) fn event(kind: &str, of: &SparkPod) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{}}}\n", pod(of))
}

pub(super) fn pod(pod: &SparkPod) -> Value {
    let mut metadata = json!({
        "name": pod.name,
        "namespace": pod.namespace,
        "uid": format!("{:x}", pod.number),
        "resourceVersion": pod.version.to_string(),
        "creationTimestamp": pod.created.utc(),
        "labels": pod.labels,
    });
    let mut spec = json!({"containers": [{"name": pod.container, "image": pod.image}]});
    let mut status = json!({"phase": pod.phase()});
    if let Some(run) = pod.run() {
        spec["nodeName"] = json!(run.host);
        status["podIP"] = json!(run.host);
        status["startTime"] = json!(run.since.utc());
    }
    let state = match &pod.state {
        SparkPodState::Launched(run) if run.started => {
            // A driver waits for this condition on its own pod before it requests executors.
            status["conditions"] = json!([{"type": "Ready", "status": "True"}]);
            if run.leaving.is_some() {
                metadata["deletionTimestamp"] = json!(run.since.utc());
            }
            json!({"running": {"startedAt": run.since.utc()}})
        }
        SparkPodState::Launched(_) => json!({"waiting": {"reason": "ContainerCreating"}}),
        SparkPodState::Incomplete | SparkPodState::Waiting => {
            json!({"waiting": {"reason": format!("see `allot why spark/{}`", pod.app)}})
        }
        SparkPodState::Ended(run, exit) => {
            status["reason"] = json!(exit.reason);
            status["message"] = json!(exit.message);
            json!({"terminated": {
                "exitCode": exit.code,
                "reason": exit.reason,
                "startedAt": run.as_ref().map_or(exit.at, |run| run.since).utc(),
                "finishedAt": exit.at.utc(),
            }})
        }
    };
    status["containerStatuses"] =
        json!([{"name": pod.container, "image": pod.image, "state": state}]);
    let mut document = json!({"apiVersion": "v1", "kind": "Pod"});
    (document["metadata"], document["spec"], document["status"]) = (metadata, spec, status);
    document
}
