//! Executors that tasks share: their resources, messages and termination. Command executors are not
//! tracked here.
//!
//! Like tasks, they are soft state: agents report the running ones when they register. An executor
//! is tracked exactly as long as its resources count as allocated.

use std::collections::BTreeMap;

use allotment_allocator::{Grant, Recovery};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::scheduler::{call, event};
use allotment_proto::{mesos, scheduler};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources};

use super::super::MasterCore;
use super::super::frameworks::accept::AcceptedResources;
use super::super::frameworks::framework::MasterFramework;
use super::super::output::{EventSubject, empty_event};
use super::super::text::format_holders;
use super::agent::MasterAgent;
use crate::internal::core::frameworks::error::SchedulerCallError;

/// The largest message between a framework and its executor, in bytes.
const MESSAGE_DATA_MAX: usize = 4 << 20;

/// An executor's framework and id.
pub(super) type MasterExecutorKey = (FrameworkId, ExecutorId);

/// One executor on an agent.
#[derive(Debug, Clone)]
pub(in super::super) struct MasterExecutor {
    /// As its framework described it.
    pub(in super::super) info: mesos::ExecutorInfo,
    /// Its own resources, excluding its tasks.
    pub(in super::super) grant: Grant,
}

/// Fills in the fields that a framework may omit.
pub(in super::super) fn with_defaults(
    framework: &FrameworkId,
    pool: &AcceptedResources,
    mut info: mesos::ExecutorInfo,
) -> mesos::ExecutorInfo {
    info.framework_id = Some(framework.into());
    for resource in &mut info.resources {
        resource.allocation_info = Some(mesos::resource::AllocationInfo {
            role: Some(pool.role.as_str().to_owned()),
        });
    }
    info
}

/// Adds an executor to the state of its agent and framework.
fn track_executor(
    agent: &mut MasterAgent,
    framework: &mut MasterFramework,
    id: ExecutorId,
    executor: MasterExecutor,
) {
    let grant = &executor.grant;
    agent.allocated.add(&grant.resources);
    let held = framework
        .role_allocations
        .entry(grant.role.clone())
        .or_default();
    held.allocated.add(&grant.resources);
    framework.n_executors += 1;
    agent
        .executors
        .insert((grant.framework.clone(), id), executor);
}

impl MasterCore {
    /// The executors of an agent, as operators see them.
    pub(in super::super) fn executor_views(&self, agent: &MasterAgent) -> Vec<allot::ExecutorView> {
        let tasks_live = self.tasks_by_executor(agent);
        let view = |(key, executor): (&MasterExecutorKey, &MasterExecutor)| allot::ExecutorView {
            id: key.1.to_string(),
            framework_id: key.0.to_string(),
            framework_name: self.framework_name(&key.0),
            holds: executor.grant.resources.to_string(),
            tasks_live: tasks_live.get(&(&key.0, &key.1)).map_or(0, |n| *n),
        };
        agent.executors.iter().map(view).collect()
    }

    /// How many live tasks each executor of an agent has; those without any are left out.
    fn tasks_by_executor<'a>(
        &'a self,
        agent: &'a MasterAgent,
    ) -> BTreeMap<(&'a FrameworkId, &'a ExecutorId), u32> {
        let mut live = BTreeMap::new();
        if agent.executors.is_empty() {
            return live;
        }
        for (framework, task) in &agent.tasks {
            let framework_state = self.frameworks.get(framework);
            let task = framework_state.and_then(|f| f.tasks.get(task));
            let executor = task
                .filter(|task| !task.is_terminal())
                .and_then(|task| task.executor.as_ref());
            if let Some(executor) = executor {
                *live.entry((framework, executor)).or_default() += 1;
            }
        }
        live
    }

    /// Describes the resources that a framework's executors hold apart from their tasks.
    pub(in super::super) fn why_executors(&self, framework: &MasterFramework) -> Option<String> {
        if framework.n_executors == 0 {
            return None;
        }
        let (mut held, mut n_idle) = (Resources::EMPTY, 0);
        for agent in self.agents.values() {
            let tasks_live = self.tasks_by_executor(agent);
            for ((owner, id), executor) in &agent.executors {
                if *owner == framework.id {
                    held.add(&executor.grant.resources);
                    n_idle += usize::from(!tasks_live.contains_key(&(owner, id)));
                }
            }
        }
        let idle = match n_idle {
            0 => String::new(),
            n => format!("; {n} of them have no task"),
        };
        let executors = format_holders(framework.n_executors, "executor");
        Some(format!("its {executors} {held}, excluding tasks{idle}"))
    }

    /// Adds an executor, taking its resources from the pool.
    pub(in super::super) fn add_executor(
        &mut self,
        pool: &mut AcceptedResources,
        id: ExecutorId,
        executor: MasterExecutor,
    ) {
        let key = executor.grant.framework.clone();
        let (Some(framework), Some(agent)) = (
            self.frameworks.get_mut(&key),
            self.agents.get_mut(&pool.agent),
        ) else {
            return;
        };
        let from_offer = pool.take(&executor.grant.resources);
        let extra_copies = executor.grant.resources.minus(&from_offer);
        if !extra_copies.is_empty() {
            let holder = (key.clone(), pool.role.clone());
            agent
                .extra_shared_copies
                .entry(holder)
                .or_default()
                .add(&extra_copies);
        }
        pool.used.add(&executor.grant.resources);
        let message = format!(
            "launching executor {id} of {} on {} with {}",
            framework.info.name, agent.hostname, executor.grant.resources
        );
        let subject = EventSubject {
            agent: Some(&pool.agent),
            framework: Some(&key),
            task: None,
        };
        self.out.publish("executor-added", subject, message);
        agent.note_activity(self.out.now, true);
        track_executor(agent, framework, id, executor);
    }

    /// Frees an executor's resources and removes it. Returns false if it is unknown.
    fn release_executor(&mut self, agent_id: &AgentId, key: &MasterExecutorKey) -> bool {
        let Some(agent) = self.agents.get_mut(agent_id) else {
            return false;
        };
        let Some(MasterExecutor { mut grant, info }) = agent.executors.remove(key) else {
            return false;
        };
        agent.note_activity(self.out.now, true);
        agent.allocated.subtract(&grant.resources);
        if let Some(framework) = self.frameworks.get_mut(&key.0) {
            framework.n_executors = framework.n_executors.saturating_sub(1);
            if let Some(held) = framework.role_allocations.get_mut(&grant.role) {
                held.allocated.subtract(&grant.resources);
            }
        }
        grant.resources = agent.release_extra_shared_copies(&key.0, &grant.role, &grant.resources);
        if agent.is_allocatable() && !grant.resources.is_empty() {
            let now = self.out.now;
            self.allocator
                .recover(now, agent_id, &grant, Recovery::Ended);
            self.demand.on_room_freed(agent_id);
            self.offers.request_round();
            self.trim_revocable(agent_id);
        }
        if info.command.is_none() {
            self.keep_room_of_executor(agent_id, &key.1, &grant);
        }
        true
    }

    /// Releases all executors of an agent that is unreachable or removed.
    pub(super) fn release_executors(&mut self, agent: &AgentId) {
        let executors = self.agents.get(agent).map(|a| &a.executors);
        let keys: Vec<MasterExecutorKey> = executors
            .into_iter()
            .flatten()
            .map(|(k, _)| k.clone())
            .collect();
        for key in keys {
            self.release_executor(agent, &key);
            self.finish_removal_if_done(&key.0);
        }
    }

    /// Completes the removal of a framework once it has no tasks or executors left.
    fn finish_removal_if_done(&mut self, id: &FrameworkId) {
        if self
            .frameworks
            .get(id)
            .is_some_and(MasterFramework::is_fully_removed)
        {
            self.finish_removal(id);
        }
    }

    pub(in super::super) fn on_executor_ended(
        &mut self,
        agent: &AgentId,
        ended: &allot::ExecutorEnded,
    ) {
        self.out.activity.executor_exits += 1;
        let (Ok(framework), Ok(executor)) = (
            FrameworkId::try_from(&ended.framework_id),
            ExecutorId::try_from(&ended.executor_id),
        ) else {
            self.out.counters.updates_invalid += 1;
            return;
        };
        let key = (framework, executor);
        if !self.release_executor(agent, &key) {
            return;
        }
        let subject = EventSubject {
            agent: Some(agent),
            framework: Some(&key.0),
            task: None,
        };
        let name = self.framework_name(&key.0);
        let message = format!("executor {} of {name} exited", key.1);
        self.out.publish("executor-removed", subject, message);
        if let Some(conn) = self.frameworks.get(&key.0).and_then(MasterFramework::conn) {
            let mut event = empty_event(event::Type::Failure);
            event.failure = Some(Box::new(event::Failure {
                agent_id: Some(agent.into()),
                executor_id: Some((&key.1).into()),
                // Some clients require a status to be present.
                status: Some(ended.status.unwrap_or(-1)),
            }));
            self.out.send_framework(conn, event);
        }
        self.finish_removal_if_done(&key.0);
    }

    /// Forwards a message from an executor to its framework. Undeliverable messages are dropped
    /// silently.
    pub(in super::super) fn on_executor_message(
        &mut self,
        agent: &AgentId,
        incoming: allot::ExecutorMessage,
    ) {
        let conn = FrameworkId::try_from(&incoming.framework_id)
            .ok()
            .and_then(|id| self.frameworks.get(&id))
            .and_then(MasterFramework::conn);
        let conn = conn.filter(|_| incoming.data.len() <= MESSAGE_DATA_MAX);
        self.out.activity.from_executors.count(conn.is_some());
        if let Some(conn) = conn {
            let mut event = empty_event(event::Type::Message);
            event.message = Some(Box::new(event::Message {
                agent_id: agent.into(),
                executor_id: incoming.executor_id,
                data: incoming.data,
            }));
            self.out.send_framework(conn, event);
        }
    }

    /// MESSAGE, from a framework to its executor.
    pub(in super::super) fn on_message_call(
        &mut self,
        id: &FrameworkId,
        incoming: call::Message,
    ) -> Result<(), SchedulerCallError> {
        let forwarded = self.forward_to_executor(id, incoming);
        self.out
            .activity
            .to_executors
            .count(matches!(forwarded, Ok(true)));
        forwarded.map(drop)
    }

    /// Returns `false` if the agent is disconnected, and the message is dropped.
    fn forward_to_executor(
        &mut self,
        id: &FrameworkId,
        incoming: call::Message,
    ) -> Result<bool, SchedulerCallError> {
        if incoming.data.len() > MESSAGE_DATA_MAX {
            return Err(SchedulerCallError::MessageTooLarge {
                len: incoming.data.len(),
                limit: MESSAGE_DATA_MAX,
            });
        }
        let agent = match incoming.executor_id.value.as_str() {
            // A firewall precedes the launch of the executors that it protects.
            allotment_proto::groups::FIREWALL_EXECUTOR_ID => AgentId::try_from(&incoming.agent_id)?,
            _ => self.agent_of_executor(id, &incoming.agent_id, &incoming.executor_id)?,
        };
        let session = self.agents.get(&agent).and_then(MasterAgent::session);
        if let Some(session) = session {
            let message = allot::ExecutorMessage {
                framework_id: id.into(),
                executor_id: incoming.executor_id,
                data: incoming.data,
            };
            self.out
                .send_agent(session, Message::ExecutorMessage(message));
        }
        Ok(session.is_some())
    }

    /// SHUTDOWN of an executor by its framework.
    pub(in super::super) fn on_shutdown_call(
        &mut self,
        id: &FrameworkId,
        shutdown: &scheduler::call::Shutdown,
    ) -> Result<(), SchedulerCallError> {
        let agent = self.agent_of_executor(id, &shutdown.agent_id, &shutdown.executor_id)?;
        let key = (id.clone(), ExecutorId::try_from(&shutdown.executor_id)?);
        self.shut_down_executor(&agent, &key);
        Ok(())
    }

    fn agent_of_executor(
        &self,
        framework: &FrameworkId,
        agent: &mesos::AgentId,
        executor: &mesos::ExecutorId,
    ) -> Result<AgentId, SchedulerCallError> {
        let agent_id = AgentId::try_from(agent)?;
        let executor = ExecutorId::try_from(executor)?;
        let agent = self.agents.get(&agent_id);
        let key = (framework.clone(), executor);
        if agent.is_some_and(|agent| agent.executors.contains_key(&key)) {
            return Ok(agent_id);
        }
        Err(SchedulerCallError::ExecutorNotFound {
            executor: key.1,
            agent: agent_id,
        })
    }

    fn shut_down_executor(&mut self, agent: &AgentId, key: &MasterExecutorKey) {
        let session = self.agents.get(agent).and_then(MasterAgent::session);
        if let Some(session) = session {
            let shutdown = allot::ShutdownExecutor {
                framework_id: (&key.0).into(),
                executor_id: (&key.1).into(),
            };
            self.out
                .send_agent(session, Message::ShutdownExecutor(shutdown));
        }
    }

    /// Shuts down the executors of a removed framework on all connected agents.
    pub(in super::super) fn shut_down_executors_of(&mut self, id: &FrameworkId) {
        let agents = self.agents.iter();
        let own_executors: Vec<(AgentId, MasterExecutorKey)> = agents
            .flat_map(|(agent, agent_state)| {
                let keys = agent_state.executors.keys().filter(|key| key.0 == *id);
                keys.map(|key| (agent.clone(), key.clone()))
            })
            .collect();
        for (agent, key) in own_executors {
            self.shut_down_executor(&agent, &key);
        }
    }

    /// Reconciles the executors that an agent reports with the master's state.
    pub(super) fn reconcile_executors(
        &mut self,
        id: &AgentId,
        reported: BTreeMap<MasterExecutorKey, MasterExecutor>,
    ) {
        let tracked = self.agents.get(id).map(|a| &a.executors);
        let tracked: Vec<MasterExecutorKey> = tracked
            .into_iter()
            .flatten()
            .map(|(k, _)| k.clone())
            .collect();
        for key in tracked {
            // Executors that still exist are added again below, as the agent reports them.
            self.release_executor(id, &key);
            if !reported.contains_key(&key) {
                self.finish_removal_if_done(&key.0);
            }
        }
        let mut unwanted = Vec::new();
        for (key, executor) in reported {
            let (Some(framework), Some(agent)) =
                (self.frameworks.get_mut(&key.0), self.agents.get_mut(id))
            else {
                continue;
            };
            if framework.is_removed() {
                unwanted.push(key.clone());
            }
            let role = executor.grant.role.clone();
            let role = if framework.roles.contains(&role) || !executor.grant.resources.is_empty() {
                role
            } else {
                framework.roles.first().cloned().unwrap_or(role)
            };
            let executor = MasterExecutor {
                grant: Grant {
                    role,
                    ..executor.grant
                },
                ..executor
            };
            agent.note_activity(self.out.now, true);
            track_executor(agent, framework, key.1, executor);
        }
        for key in unwanted {
            self.shut_down_executor(id, &key);
        }
    }
}
