//! Kubernetes' control plane, whose programs are apps of *services*.

use serde::Deserialize;

use super::probe::FrameworkFacts;
use super::report::{address_of, failures_tolerated};
use super::{
    ComponentStatus, PROBE_TIMEOUT, ReplicaState, ReplicaStatus, StatusProblem, StatusUnavailable,
    within,
};
use crate::apps::{self, AppListField, AppsRequest};

pub(super) const NAME: &str = "kubernetes";
const ETCD: &str = "etcd";
const FRAMEWORK: &str = "framework";
/// The names of their apps start with these.
const PROGRAMS: [&str; 5] = [
    ETCD,
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    FRAMEWORK,
];

#[derive(Debug, Deserialize)]
struct ControlPlaneAppList {
    apps: Vec<ControlPlaneApp>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ControlPlaneApp {
    id: String,
    instances: usize,
    /// Excludes the tasks on agents that do not respond.
    #[serde(default)]
    tasks_running: usize,
    #[serde(default)]
    tasks: Vec<ControlPlaneTask>,
}

#[derive(Debug, Deserialize)]
struct ControlPlaneTask {
    host: String,
}

/// The control plane's apps, from the leader of *services*.
pub(super) async fn apps(
    services: Option<&str>,
) -> Result<Vec<ControlPlaneApp>, StatusUnavailable> {
    let no_leader = || StatusUnavailable::Request("services has no leader".to_owned());
    let services = services.ok_or_else(no_leader)?;
    let request = AppsRequest::list()
        .id_contains(&format!("/{NAME}/"))
        .embed(AppListField::Counts)
        .embed(AppListField::Tasks);
    let listed = async {
        let response = apps::send(services, &request, None).await?;
        response.json::<ControlPlaneAppList>()
    };
    Ok(within(PROBE_TIMEOUT, listed).await?.apps)
}

/// One component for each program, or none if the control plane was shut down.
pub(super) fn assess(
    framework: &FrameworkFacts,
    apps: Result<Vec<ControlPlaneApp>, StatusUnavailable>,
) -> Vec<ComponentStatus> {
    let reason = match apps {
        Ok(apps) if !apps.is_empty() || !framework.is_connected => {
            let programs = PROGRAMS.iter();
            return programs
                .filter_map(|name| assess_program(name, &apps, framework))
                .collect();
        }
        Ok(_) => "you may not view its apps".to_owned(),
        Err(reason) => reason.to_string(),
    };
    let message = format!("the state of the control plane is unknown: {reason}");
    let fix = format!("see `allot app list` as a user with `view:/{NAME}`");
    vec![ComponentStatus {
        name: NAME.to_owned(),
        leader: framework.leader().map(|it| address_of(&it.url).to_owned()),
        is_available: framework.is_connected,
        machine_failures_tolerated: 0,
        replicas: Vec::new(),
        problems: vec![StatusProblem::warning(NAME, message, fix)],
    }]
}

fn assess_program(
    program: &str,
    apps: &[ControlPlaneApp],
    framework: &FrameworkFacts,
) -> Option<ComponentStatus> {
    let name = format!("{NAME}/{program}");
    let leader = framework.leader().filter(|_| program == FRAMEWORK);
    let version = leader.and_then(|it| it.health.as_ref()?.version.clone());
    let (mut replicas, mut problems) = (Vec::new(), Vec::new());
    for app in apps
        .iter()
        .filter(|it| it.id.starts_with(&format!("/{name}")))
    {
        let id = &app.id;
        for at in 0..app.instances {
            let machine = app.tasks.get(at).map_or("-", |task| &task.host);
            replicas.push(ReplicaStatus {
                id: None,
                address: id.clone(),
                machine: machine.to_owned(),
                state: match at < app.tasks_running {
                    true => ReplicaState::Running,
                    false => ReplicaState::Unreachable,
                },
                in_sync: None,
                version: version.clone(),
            });
        }
        if app.tasks_running < app.instances {
            let message = format!("the app {id} is not running");
            let fix = format!("see `allot why {id}`");
            problems.push(StatusProblem::error(&name, message, fix));
        }
    }
    if replicas.is_empty() {
        return None;
    }
    let n_needed = match program {
        ETCD => replicas.len() / 2 + 1,
        _ => 1,
    };
    let running = replicas.iter().filter(|it| it.state.is_ready());
    let running: Vec<&str> = running.map(|it| it.machine.as_str()).collect();
    let is_leaderless = program == FRAMEWORK && leader.is_none();
    if is_leaderless && problems.is_empty() {
        let fix = format!("see `allot app logs {}`", replicas[0].address);
        let message = "no process leads".to_owned();
        problems.push(StatusProblem::error(&name, message, fix));
    }
    Some(ComponentStatus {
        name,
        leader: leader.map(|it| address_of(&it.url).to_owned()),
        is_available: running.len() >= n_needed && !is_leaderless,
        machine_failures_tolerated: failures_tolerated(running.into_iter(), n_needed),
        replicas,
        problems,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_needs_a_majority_and_the_other_programs_one_instance() {
        let app = |name: &str, host: &str| ControlPlaneApp {
            id: format!("/kubernetes/{name}-{host}"),
            instances: 1,
            tasks_running: usize::from(host != "dead"),
            tasks: vec![ControlPlaneTask { host: host.into() }],
        };
        let framework = FrameworkFacts {
            name: NAME.to_owned(),
            is_connected: false,
            processes: Vec::new(),
        };
        let summary = |hosts: &[&str]| {
            let apps = hosts
                .iter()
                .flat_map(|host| [app(ETCD, host), app("kube-scheduler", host)]);
            let programs = assess(&framework, Ok(apps.collect())).into_iter();
            Vec::from_iter(programs.map(|it| (it.machine_failures_tolerated, it.problems.len())))
        };
        assert_eq!(summary(&["a", "b", "c"]), [(1, 0), (2, 0)]);
        assert_eq!(summary(&["a", "b", "dead"]), [(0, 1), (1, 1)]);
        assert!(summary(&[]).is_empty());
    }
}
