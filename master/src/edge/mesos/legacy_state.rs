//! The JSON of `/state` and of the endpoints that show parts of it.

use std::collections::{BTreeMap, BTreeSet};

use allotment_client::mesos::{Failure, Parameters, process};
use allotment_proto::MESOS_VERSION;
use allotment_proto::allot::{RoleView, ScalarView};
use allotment_proto::json::{Object, legacy};
use allotment_proto::mesos::{Flag, MasterInfo, TaskState};
use allotment_types::{Resources, Timestamp};

use super::messages::{self, AGENT_CAPABILITIES, grouped, is_active, is_registered, items_of};
use crate::internal::core::state::{
    ExecutorRow, LeaderConnectionState, MasterAgentRow, MasterFrameworkRow, MasterStatePage,
    MasterTaskRow, OfferRow, TaskList,
};

/// The states that `/state-summary` counts.
const STATES: [TaskState; 10] = [
    TaskState::TaskStaging,
    TaskState::TaskStarting,
    TaskState::TaskRunning,
    TaskState::TaskKilling,
    TaskState::TaskFinished,
    TaskState::TaskKilled,
    TaskState::TaskFailed,
    TaskState::TaskLost,
    TaskState::TaskError,
    TaskState::TaskUnreachable,
];

/// `/state`. `flags` is absent if the caller may not see them.
pub(super) fn state(
    object: &mut Object<'_>,
    state: &MasterStatePage,
    flags: Option<&[Flag]>,
    started_at: Timestamp,
) {
    let master = &state.master;
    let count = |predicate: fn(&MasterAgentRow) -> bool| {
        state.agents.iter().filter(|row| predicate(row)).count()
    };
    process::write_version(object);
    object
        .field("start_time", started_at.as_secs_f64())
        .field("elected_time", state.elected_at.as_secs_f64())
        .field("id", &master.id)
        .field("pid", master.pid())
        .field("hostname", master.hostname())
        .values(
            "capabilities",
            master.capabilities.iter().map(|c| c.r#type().as_str_name()),
        )
        .field("activated_slaves", count(is_active))
        .field(
            "deactivated_slaves",
            count(|row| is_registered(row) && !is_active(row)),
        )
        .field(
            "unreachable_slaves",
            count(|row| row.link == LeaderConnectionState::Ended),
        )
        .message("domain", master.domain.as_ref())
        .field("leader", master.pid())
        .object("leader_info", |object| leader_info(object, master));
    if let Some(flags) = flags {
        process::write_flags(object, flags);
    }
    agent_lists(object, state, None, agent);
    frameworks(object, state, None);
    object.values("orphan_tasks", [""; 0]);
}

fn leader_info(object: &mut Object<'_>, master: &MasterInfo) {
    object
        .field("id", &master.id)
        .field("pid", master.pid())
        .field("port", master.port)
        .field("hostname", master.hostname())
        .message("domain", master.domain.as_ref());
}

/// `/slaves`, or only the agent `id`.
pub(super) fn agents(object: &mut Object<'_>, state: &MasterStatePage, id: Option<&str>) {
    agent_lists(object, state, id, |object, row| {
        agent(object, row);
        let unreserved = row.total.filter(|_, lot| lot.reserved_for().is_none());
        object
            .object("reserved_resources_full", |object| {
                legacy::reserved_full(object, &row.total)
            })
            .messages(
                "unreserved_resources_full",
                &legacy::in_both_forms(&unreserved, None),
            )
            .messages(
                "used_resources_full",
                &legacy::in_both_forms(&row.used, None),
            )
            .messages(
                "offered_resources_full",
                &legacy::in_both_forms(&row.offered, None),
            );
    });
}

fn agent_lists(
    object: &mut Object<'_>,
    state: &MasterStatePage,
    id: Option<&str>,
    write: fn(&mut Object<'_>, &MasterAgentRow),
) {
    let selected_agents = || {
        state
            .agents
            .iter()
            .filter(|row| id.is_none_or(|id| id == row.id.as_str()))
    };
    object
        .objects(
            "slaves",
            selected_agents().filter(|row| is_registered(row)),
            write,
        )
        .objects(
            "recovered_slaves",
            selected_agents().filter(|row| row.link == LeaderConnectionState::Recovered),
            agent_info,
        );
}

fn agent_info(object: &mut Object<'_>, row: &MasterAgentRow) {
    object
        .field("id", row.id.as_str())
        .field("hostname", &row.info.hostname)
        .field("port", row.info.port())
        .object("attributes", |object| {
            legacy::attributes(object, &row.info.attributes)
        })
        .message("domain", row.info.domain.as_ref());
}

fn agent(object: &mut Object<'_>, row: &MasterAgentRow) {
    agent_info(object, row);
    let drain_start = row.draining_since.map(Timestamp::as_secs_f64);
    object
        .field("pid", messages::pid(row))
        .field("registered_time", row.registered_at.as_secs_f64())
        .optional(
            "reregistered_time",
            row.reregistered_at.map(Timestamp::as_secs_f64),
        )
        .object("resources", |object| legacy::resources(object, &row.total))
        .object("used_resources", |object| {
            legacy::resources(object, &row.used)
        })
        .object("offered_resources", |object| {
            legacy::resources(object, &row.offered)
        })
        .object("reserved_resources", |object| {
            legacy::reserved(object, &row.total)
        })
        .object("unreserved_resources", |object| {
            legacy::unreserved(object, &row.total)
        })
        .field("active", is_active(row))
        .field("deactivated", row.is_deactivated)
        .field("version", MESOS_VERSION)
        .values(
            "capabilities",
            AGENT_CAPABILITIES.map(|kind| kind.as_str_name()),
        )
        .message("drain_info", row.drain.as_ref())
        .optional("estimated_drain_start_time_seconds", drain_start);
}

/// `/frameworks`, or only the framework `id`.
pub(super) fn frameworks(object: &mut Object<'_>, state: &MasterStatePage, id: Option<&str>) {
    let tasks = grouped(&state.tasks, |row| row.framework.as_str());
    let offers = grouped(&state.offers, |row| row.framework.as_str());
    let executors = grouped(&state.executors, |row| row.framework.as_str());
    for (name, is_completed) in [("frameworks", false), ("completed_frameworks", true)] {
        let listed = state.frameworks.iter().filter(|row| {
            (row.link == LeaderConnectionState::Ended) == is_completed
                && id.is_none_or(|id| id == row.id.as_str())
        });
        object.objects(name, listed, |object, row| {
            let id = row.id.as_str();
            let listed = |list| items_of(&tasks, id).filter(move |task| task.list == list);
            framework(object, row);
            object
                .objects("tasks", listed(TaskList::Active), task)
                .objects("unreachable_tasks", listed(TaskList::Unreachable), task)
                .objects("completed_tasks", listed(TaskList::Completed), task)
                .objects("offers", items_of(&offers, id), offer)
                .objects("executors", items_of(&executors, id), executor)
                .message("offer_constraints", row.offer_constraints.as_ref());
        });
    }
    object.values("unregistered_frameworks", [""; 0]);
}

fn framework(object: &mut Object<'_>, row: &MasterFrameworkRow) {
    let (mut used, mut offered) = (Resources::EMPTY, Resources::EMPTY);
    for (_, used_in_role, offered_in_role) in &row.held {
        used.add(used_in_role);
        offered.add(offered_in_role);
    }
    let is_connected = row.link == LeaderConnectionState::Connected;
    let is_reregistered = is_connected && row.subscribed_at != Some(row.since);
    let since = row.since.as_secs_f64();
    legacy::framework(object, &row.info);
    legacy::labels(object, row.info.labels.as_ref());
    object
        .field("webui_url", row.info.webui_url())
        .values(
            "capabilities",
            row.info
                .capabilities
                .iter()
                .map(|c| c.r#type().as_str_name()),
        )
        .field("active", is_connected)
        .field("connected", is_connected)
        .field("recovered", row.link == LeaderConnectionState::Recovered)
        .field(
            "registered_time",
            row.subscribed_at.map_or(0.0, Timestamp::as_secs_f64),
        )
        .optional("reregistered_time", is_reregistered.then_some(since))
        .field(
            "unregistered_time",
            if row.link == LeaderConnectionState::Ended {
                since
            } else {
                0.0
            },
        )
        .object("resources", |object| {
            legacy::resources(object, &used.plus(&offered))
        })
        .object("used_resources", |object| legacy::resources(object, &used))
        .object("offered_resources", |object| {
            legacy::resources(object, &offered)
        });
}

fn task(object: &mut Object<'_>, row: &MasterTaskRow) {
    legacy::task(object, &row.to_task(), &row.resources, row.role.as_str());
}

fn offer(object: &mut Object<'_>, row: &OfferRow) {
    object
        .field("id", &row.id)
        .field("framework_id", row.framework.as_str())
        .field("slave_id", row.agent.as_str())
        .object("allocation_info", |object| {
            object.field("role", row.role.as_str());
        })
        .object("resources", |object| {
            legacy::resources(object, &row.resources)
        });
}

fn executor(object: &mut Object<'_>, row: &ExecutorRow) {
    legacy::executor(object, &row.info, &row.resources, row.role.as_str());
    object.field("slave_id", row.agent.as_str());
}

/// `/state-summary`.
pub(super) fn summary(object: &mut Object<'_>, state: &MasterStatePage) {
    let by_agent = grouped(&state.tasks, |row| row.agent.as_str());
    let by_framework = grouped(&state.tasks, |row| row.framework.as_str());
    object.field("hostname", state.master.hostname());
    let agents = state.agents.iter().filter(|row| is_registered(row));
    object.objects("slaves", agents, |object, row| {
        agent(object, row);
        let tasks = items_of(&by_agent, row.id.as_str());
        write_task_counts(object, tasks, "framework_ids", |task| {
            task.framework.as_str()
        });
    });
    let frameworks = state
        .frameworks
        .iter()
        .filter(|row| row.link != LeaderConnectionState::Ended);
    object.objects("frameworks", frameworks, |object, row| {
        framework(object, row);
        let tasks = items_of(&by_framework, row.id.as_str());
        write_task_counts(object, tasks, "slave_ids", |task| task.agent.as_str());
    });
}

/// Writes the number of tasks in each state, and the distinct results of `id_of` as the member
/// `name`.
fn write_task_counts<'a>(
    object: &mut Object<'_>,
    tasks: impl Iterator<Item = &'a MasterTaskRow>,
    name: &str,
    id_of: fn(&MasterTaskRow) -> &str,
) {
    let (mut counts, mut ids) = ([0_usize; STATES.len()], BTreeSet::new());
    for task in tasks {
        if let Some(index) = STATES.iter().position(|state| *state == task.state) {
            counts[index] += 1;
        }
        ids.insert(id_of(task));
    }
    for (state, count) in STATES.iter().zip(counts) {
        object.field(state.as_str_name(), count);
    }
    object.values(name, ids);
}

/// The parameters of `/tasks`.
pub(super) struct TaskQuery {
    limit: usize,
    offset: usize,
    is_ascending: bool,
    framework: Option<String>,
    task: Option<String>,
}

impl TaskQuery {
    pub(super) fn parse(query: &Parameters) -> Result<Self, Failure> {
        let is_ascending = match query.get("order") {
            None | Some("des" | "desc") => false,
            Some("asc") => true,
            Some(other) => {
                let message =
                    format!("parameter `order` must be asc or desc, but is \"{other:.80}\"");
                return Err(Failure::bad_request(message));
            }
        };
        // Tools pass -1 for no limit.
        let limit: i64 = query.number("limit")?.unwrap_or(100);
        Ok(Self {
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
            offset: query.number("offset")?.unwrap_or(0),
            is_ascending,
            framework: query.get("framework_id").map(str::to_owned),
            task: query.get("task_id").map(str::to_owned),
        })
    }
}

/// `/tasks`, sorted by the time of the launch.
pub(super) fn tasks(object: &mut Object<'_>, state: &MasterStatePage, query: &TaskQuery) {
    let matches_filter =
        |wanted: &Option<String>, id: &str| wanted.as_ref().is_none_or(|wanted| wanted == id);
    let mut rows = Vec::from_iter(&state.tasks);
    rows.retain(|row| {
        matches_filter(&query.framework, row.framework.as_str())
            && matches_filter(&query.task, row.id.as_str())
    });
    rows.sort_by_key(|row| row.launched_at);
    if !query.is_ascending {
        rows.reverse();
    }
    object.objects(
        "tasks",
        rows.into_iter().skip(query.offset).take(query.limit),
        task,
    );
}

/// `/roles`.
pub(super) fn roles(object: &mut Object<'_>, state: &MasterStatePage, roles: &[RoleView]) {
    let mut reserved: BTreeMap<&str, Vec<ScalarView>> = BTreeMap::new();
    for row in state.agents.iter().filter(|row| is_registered(row)) {
        for (name, lot, value) in row.total.iter() {
            if let (Some(role), allotment_types::ResourceValue::Scalar(amount)) =
                (lot.reserved_for(), value)
            {
                reserved.entry(role.as_str()).or_default().push(ScalarView {
                    name: name.as_str().to_owned(),
                    value: amount.as_f64(),
                    lot: None,
                });
            }
        }
    }
    object.objects("roles", roles, |object, role| {
        let (allocated, offered) = (&role.allocated.scalars, &role.offered.scalars);
        let reserved = reserved.get(role.name.as_str()).into_iter().flatten();
        object
            .field("name", &role.name)
            .field("weight", role.weight)
            .values("frameworks", &role.frameworks)
            .object("allocated", |object| amounts(object, allocated, &[]))
            .object("offered", |object| amounts(object, offered, &[]))
            .object("reserved", |object| amounts(object, reserved, &[]))
            .object("resources", |object| {
                amounts(
                    object,
                    allocated.iter().chain(offered),
                    &["cpus", "disk", "gpus", "mem"],
                );
            })
            .object("quota", |object| {
                object
                    .field("role", &role.name)
                    .object("guarantee", |object| amounts(object, &role.guarantees, &[]))
                    .object("limit", |object| amounts(object, &role.limits, &[]))
                    .object("consumed", |object| amounts(object, &role.consumed, &[]));
            });
    });
}

/// Writes sums by name. Those in `always` are written even if they are zero.
fn amounts<'a>(
    object: &mut Object<'_>,
    views: impl IntoIterator<Item = &'a ScalarView>,
    always: &[&str],
) {
    let mut sums = messages::amounts(views);
    for name in always {
        sums.entry((*name).to_owned()).or_default();
    }
    for (name, amount) in sums {
        object.field(&name, amount.value);
    }
}
