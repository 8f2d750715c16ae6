//! Builds the launch operation for an instance: a task, a task in the app's custom executor, or the
//! tasks of a pod.

use std::collections::BTreeSet;
use std::path::PathBuf;

use allotment_framework_sdk::api::{Command, Executor, Operation, Task};
use allotment_framework_sdk::{Extras, carve};
use allotment_images::internal::EXISTING_PATHS_VARIABLE;
use allotment_proto::mesos;
use allotment_proto::network::CHECK_UNTIL_LISTENING;
use allotment_types::{ExecutorId, ResourceName, Resources, TaskId};

use crate::core::amounts::AppResourceLimits;
use crate::core::app::AppDefinition;
use crate::core::authorize;
use crate::core::check::{MarathonCheck, quoted};
use crate::core::instance::AppInstance;
use crate::core::place::{self, CandidateOffer};
use crate::core::pod;
use crate::core::ports::{self, InstancePort};
use crate::core::waiting::policy;
use crate::core::{task_labels, templates};

/// The check with which an agent reports that a container listens.
fn listening_check(port: u16) -> mesos::CheckInfo {
    mesos::CheckInfo {
        r#type: Some(mesos::check_info::Type::Tcp.into()),
        tcp: Some(mesos::check_info::Tcp { port: port.into() }),
        delay_seconds: Some(0.0),
        // Only older agents use the interval.
        interval_seconds: Some(2.0),
        timeout_seconds: Some(2.0),
        ..Default::default()
    }
}

/// The id of a task's own custom executor, named as in Marathon.
pub(in crate::core) fn custom_executor_id(
    app: &AppDefinition,
    task: &TaskId,
) -> Option<ExecutorId> {
    if app.executor.is_empty() {
        return None;
    }
    format!("marathon-{task}").parse().ok()
}

/// What distinguishes an instance's task from those of the app's other instances.
pub(in crate::core) struct InstanceParts {
    /// Its persistent volumes.
    pub(in crate::core) volumes: Resources,
    /// The requests to turn persistent volumes of this agent into named ones.
    pub(in crate::core) adoptions: Vec<mesos::Volume>,
    /// The host paths and named volumes that the agent must not create. Even with an empty set, it
    /// checks that the disks of host paths are still mounted.
    pub(in crate::core) paths_with_data: Option<BTreeSet<PathBuf>>,
    pub(in crate::core) slot: Option<u32>,
}

impl CandidateOffer<'_> {
    /// Launches an instance on this offer. Its DNS names are in `domain`.
    pub(in crate::core) fn launch(
        &mut self,
        instance: &AppInstance,
        own: &InstanceParts,
        enforces_role: bool,
        accounts: authorize::HostAccountPolicy,
        domain: &str,
    ) {
        let Some(launched) = &instance.task else {
            return;
        };
        let (expanded, volumes) = (
            templates::expand_for(instance, (launched, &self.agent_fields), own.slot),
            &own.volumes,
        );
        let app = expanded.as_ref().unwrap_or(&instance.app);
        let enforced = if enforces_role { "TRUE" } else { "FALSE" };
        let host_users = authorize::host_users(app, accounts);
        let complete_task = |candidate: &mut Self, task: &mut Task, index: usize| {
            if let Some(Some(account)) = host_users.get(index) {
                candidate.offer.extras().task(&task.id).host_user = Some(account.clone());
            }
            let name = "MARATHON_APP_ENFORCE_GROUP_ROLE".to_owned();
            task.env.entry(name).or_insert_with(|| enforced.to_owned());
            if let Some(paths) = &own.paths_with_data {
                let paths = serde_json::json!(paths).to_string();
                task.env.insert(EXISTING_PATHS_VARIABLE.to_owned(), paths);
            }
            // An app's labels must not charge its usage to another user.
            task.labels.remove(allotment_proto::usage::OWNER_LABEL);
            task_labels::set_network_labels(app, launched, index, domain, &mut task.labels);
            task.resources = candidate.take_resources(app, &task.resources);
            candidate.offer.grow_call(place::secrets_len(task));
        };
        if let Some((mut executor, mut tasks)) = pod::task_group(instance, self.offer.extras()) {
            for (index, task) in tasks.iter_mut().enumerate() {
                policy(instance, index == 0).write(&mut task.labels);
                complete_task(self, task, index);
            }
            executor.resources = self.take_resources(app, &executor.resources).plus(volumes);
            self.offer
                .operate(Operation::LaunchGroup { executor, tasks });
            return;
        }
        let mut task = place::task(
            app,
            &instance.id,
            launched.id.clone(),
            &launched.host,
            &launched.ports,
        );
        if let Command::InContainer { container, .. } = &mut task.command {
            container.volumes.extend_from_slice(&own.adoptions);
        }
        let ports = ports::instance_ports(app, &launched.ports);
        add_extras(
            self.offer.extras(),
            &task.id,
            &app.resource_limits,
            app.check.as_ref(),
            &ports,
        );
        if let Some(port) = launched.traffic.inner_port {
            self.offer.extras().task(&task.id).check = Some(listening_check(port));
            task.labels
                .insert(CHECK_UNTIL_LISTENING.to_owned(), "true".to_owned());
        }
        let executor = custom_executor_id(app, &task.id);
        let executors = app.executor_resources.filter(|_| executor.is_some());
        let executors = executors.map_or(Resources::EMPTY, |amounts| amounts.resources());
        task.resources.subtract(&executors);
        policy(instance, true).write(&mut task.labels);
        complete_task(self, &mut task, 0);
        task.resources.add(volumes);
        if let Some(id) = executor {
            let extras = self.offer.extras().executor(&id);
            extras.user.clone_from(&app.user);
            extras.host_user = host_users.into_iter().next().flatten();
            move_to_executor(app, &mut task, id, self.take_resources(app, &executors));
        }
        // A plain launch would choose again between reserved and unreserved resources.
        if (self.offer.resources.iter()).all(|(_, lot, _)| lot.is_plain() || lot.volume().is_some())
        {
            self.offer.launch(task.into());
        } else {
            self.offer.operate(Operation::Launch(vec![task]));
        }
    }

    /// Takes plain amounts from the remaining resources, reserved ones first if the app accepts
    /// them.
    fn take_resources(&mut self, app: &AppDefinition, requested: &Resources) -> Resources {
        let mut pool = place::accepted_resources(app, &self.remaining).into_owned();
        let carved = carve(&mut pool, requested).unwrap_or_else(|| requested.clone());
        self.remaining.subtract(&carved);
        carved
    }
}

/// Records a task's limits and its check, if it has any.
pub(in crate::core) fn add_extras(
    extras: &mut Extras,
    task: &TaskId,
    limits: &AppResourceLimits,
    check: Option<&MarathonCheck>,
    ports: &[InstancePort<'_>],
) {
    for (name, limit) in limits {
        extras
            .task(task)
            .limits
            .insert(ResourceName::from(name.as_str()), limit.as_f64());
    }
    if let Some(check) = check {
        extras.task(task).check = check.to_wire(ports);
    }
}

/// Gives a task's container, files and environment to the app's executor, which gets the command as
/// its arguments.
fn move_to_executor(app: &AppDefinition, task: &mut Task, id: ExecutorId, resources: Resources) {
    let path = quoted(std::slice::from_ref(&app.executor));
    let arguments = app
        .cmd
        .clone()
        .unwrap_or_else(|| quoted(app.args.as_deref().unwrap_or_default()));
    // A fetched executor is not executable yet.
    let line = Command::Shell(format!(
        "[ -x {path} ] || chmod ug+rx {path}; exec {path} {arguments}"
    ));
    let command = match &task.command {
        Command::InContainer { container, .. } => Command::InContainer {
            command: Box::new(line),
            container: container.clone(),
        },
        _ => line,
    };
    let executor = Executor {
        env: std::mem::take(&mut task.env),
        uris: std::mem::take(&mut task.uris),
        ..Executor::custom(id, resources, command)
    };
    task.command = Command::InExecutor {
        executor: Box::new(executor),
        data: bytes::Bytes::new(),
    };
}
