//! Pod support: every `allot app` command accepts an app or a pod, and lists show both.

use serde_json::{Value, json};

use super::api::{ServicesApiClient, checked_id, force_query};
use super::view::AppDetails;
use crate::exit::CliError;

/// Whether a definition is a pod's.
pub(super) fn is_pod(body: &Value) -> bool {
    body["containers"]
        .as_array()
        .is_some_and(|all| !all.is_empty())
}

/// The request path for a pod.
pub(super) fn pod_path(pod: &str, suffix: &str, force: bool) -> anyhow::Result<String> {
    Ok(format!(
        "/v2/pods/{}{suffix}{}",
        checked_id(pod)?,
        force_query(force)
    ))
}

impl ServicesApiClient {
    /// Gets `target`, or `None` if it does not exist. A caller without permission also gets `None`,
    /// and the request that follows reports the missing permission.
    pub(super) async fn find(&self, target: &str) -> anyhow::Result<Option<Value>> {
        match self.get(target).await {
            Err(error)
                if matches!(
                    error.downcast_ref(),
                    Some(CliError::NotFound(_) | CliError::Usage(_))
                ) =>
            {
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    /// The definition of the pod with this id, if there is one.
    pub(super) async fn pod(&self, id: &str) -> anyhow::Result<Option<Value>> {
        self.find(&pod_path(id, "", false)?).await
    }

    /// All pods, or the one with this id, converted to app rows.
    pub(super) async fn pods(&self, id: Option<&str>) -> anyhow::Result<Vec<AppDetails>> {
        let target = match id {
            Some(id) => pod_path(id, "::status", false)?,
            None => "/v2/pods/::status".to_owned(),
        };
        let statuses = match self.find(&target).await? {
            Some(Value::Array(all)) => all,
            one => one.into_iter().collect(),
        };
        if statuses.is_empty() {
            return Ok(Vec::new());
        }
        let deployments: Vec<Value> = self.get("/v2/deployments").await?;
        statuses
            .iter()
            .map(|status| Ok(serde_json::from_value(as_app(status, &deployments))?))
            .collect()
    }
}

fn each<'a>(value: &'a Value, key: &str) -> std::slice::Iter<'a, Value> {
    value[key].as_array().map_or(&[][..], Vec::as_slice).iter()
}

/// Converts a pod's status to an app's: its instances are counted, and its containers become the
/// tasks.
fn as_app(status: &Value, deployments: &[Value]) -> Value {
    let spec = &status["spec"];
    let count = |word: &str| {
        each(status, "instances")
            .filter(|i| i["status"] == word && i["suspect"] != true)
            .count()
    };
    let sum = |name: &str| {
        let all = each(spec, "containers")
            .map(|c| &c["resources"])
            .chain([&spec["executorResources"]]);
        (all.filter_map(|resources| resources[name].as_f64())
            .sum::<f64>()
            * 1000.0)
            .round()
            / 1000.0
    };
    let names: Vec<&str> = each(spec, "containers")
        .filter_map(|c| c["name"].as_str())
        .collect();
    let checks: Vec<&Value> = each(spec, "containers")
        .filter_map(|c| c.get("healthCheck"))
        .collect();
    let pod_deployments = deployments
        .iter()
        .filter(|d| each(d, "affectedPods").any(|id| *id == spec["id"]));
    let tasks = each(status, "instances").flat_map(|instance| {
        each(instance, "containers").map(move |container| {
            let ports = each(container, "endpoints").filter_map(|e| e.get("allocatedHostPort"));
            json!({
                "id": container["containerId"],
                "state": container["status"],
                "host": instance["agentHostname"],
                "ports": ports.collect::<Vec<_>>(),
            })
        })
    });
    let mut app = json!({
        "id": spec["id"],
        "pod": spec,
        "instances": spec["scaling"]["instances"],
        "cpus": sum("cpus"),
        "mem": sum("mem"),
        "cmd": format!("pod of {}", names.join(", ")),
        "version": spec["version"],
        "healthChecks": checks,
        "tasksStaged": count("STAGING"),
        "tasksRunning": count("STABLE") + count("DEGRADED"),
        "tasksHealthy": count("STABLE"),
        "tasksUnhealthy": count("DEGRADED"),
        "deployments": pod_deployments.map(|d| json!({ "id": d["id"] })).collect::<Value>(),
        "tasks": tasks.collect::<Value>(),
    });
    let n_suspect = each(status, "instances")
        .filter(|i| i["suspect"] == true)
        .count();
    if n_suspect > 0 {
        app["tasksSuspect"] = json!(n_suspect);
    }
    app
}
