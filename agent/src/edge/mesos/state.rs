//! Writes the agent's `/state`.

use allotment_client::mesos::process::{write_flags, write_version};
use allotment_proto::json::{Object, legacy};
use allotment_proto::mesos::agent_info::capability::Type as Capability;

use super::AgentProcessInfo;
use super::view::{AuthorizedAgentView, VisibleExecutor, VisibleFramework};
use crate::internal::core::ListedTaskStage;

const CAPABILITIES: [Capability; 7] = [
    Capability::MultiRole,
    Capability::HierarchicalRole,
    Capability::ReservationRefinement,
    Capability::ResizeVolume,
    Capability::AgentOperationFeedback,
    Capability::AgentDraining,
    Capability::TaskResourceLimits,
];

pub(super) fn write(
    object: &mut Object<'_>,
    process: &AgentProcessInfo,
    view: &AuthorizedAgentView,
) {
    let AuthorizedAgentView {
        agent,
        total,
        allocated,
        ..
    } = view;
    let unreserved = total.filter(|_, lot| lot.reserved_for().is_none());
    write_version(object);
    object
        .field("start_time", process.started.as_secs_f64())
        .field("id", agent.id.as_ref().map_or("", |id| &id.value))
        .field("pid", format!("slave(1)@{}", process.endpoint))
        .field("hostname", &agent.hostname)
        .values("capabilities", CAPABILITIES.map(|c| c.as_str_name()))
        .message("domain", agent.domain.as_ref())
        .object("attributes", |o| legacy::attributes(o, &agent.attributes))
        .object("resources", |o| legacy::resources(o, total))
        .object("reserved_resources", |o| legacy::reserved(o, total))
        .object("unreserved_resources", |o| legacy::unreserved(o, total))
        .object("reserved_resources_full", |o| {
            legacy::reserved_full(o, total)
        })
        .messages(
            "unreserved_resources_full",
            &legacy::in_both_forms(&unreserved, None),
        )
        .object("reserved_resources_allocated", |o| {
            legacy::reserved(o, allocated)
        })
        .object("unreserved_resources_allocated", |o| {
            legacy::unreserved(o, allocated)
        });
    if view.is_complete {
        write_flags(object, &process.flags);
    }
    for (name, is_completed) in [("frameworks", false), ("completed_frameworks", true)] {
        let frameworks = view
            .frameworks
            .iter()
            .filter(|f| f.is_completed == is_completed);
        object.objects(name, frameworks, |o, f| framework(o, process, f));
    }
}

fn framework(object: &mut Object<'_>, process: &AgentProcessInfo, framework: &VisibleFramework) {
    legacy::framework(object, &framework.info);
    for (name, is_completed) in [("executors", false), ("completed_executors", true)] {
        let executors = framework.executors.iter();
        let executors = executors.filter(|e| e.listed.is_completed == is_completed);
        object.objects(name, executors, |o, e| executor(o, process, e));
    }
}

fn executor(object: &mut Object<'_>, process: &AgentProcessInfo, executor: &VisibleExecutor) {
    let (listed, info) = (&executor.listed, &executor.listed.info);
    let tasks = |stages: &'static [ListedTaskStage]| {
        let tasks = executor.tasks.iter();
        tasks.filter(move |task| stages.contains(&task.listed.stage))
    };
    let mut total_resources = listed.resources.clone();
    for task in tasks(&[ListedTaskStage::Queued, ListedTaskStage::Launched]) {
        total_resources.add(&task.listed.resources);
    }
    let directory = process.work_dir.join(listed.executor_run.directory());
    object
        .field("id", &listed.executor_run.executor)
        .field("name", info.name())
        .field("source", info.source())
        .field("container", listed.executor_run.container.as_str())
        .field("directory", &*directory.to_string_lossy())
        .object("resources", |o| legacy::resources(o, &total_resources))
        .field("role", &listed.role)
        .optional("type", info.r#type.map(|_| info.r#type().as_str_name()));
    legacy::labels(object, info.labels.as_ref());
    let lists: [(&str, &'static [ListedTaskStage]); 3] = [
        ("tasks", &[ListedTaskStage::Launched]),
        ("queued_tasks", &[ListedTaskStage::Queued]),
        (
            "completed_tasks",
            &[ListedTaskStage::Terminated, ListedTaskStage::Completed],
        ),
    ];
    for (name, stages) in lists {
        object.objects(name, tasks(stages), |o, task| {
            legacy::task(o, &task.message, &task.listed.resources, &task.listed.role);
        });
    }
}
