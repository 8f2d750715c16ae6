//! The frameworks, executors and tasks that one caller may view, grouped as Mesos groups them.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_client::guard::AuthContext;
use allotment_client::mesos::Failure;
use allotment_proto::agent::response;
use allotment_proto::json::legacy::in_both_forms;
use allotment_proto::{details, mesos};
use allotment_security::{Caller, Object, Right};
use allotment_types::{FrameworkId, Resources};

use super::super::query::AgentQuery;
use super::{AgentOperatorApi, blocking, query_event_loop};
use crate::internal::core::{
    AgentListing, ContainerId, ExecutorRunIds, ListedExecutor, ListedTask, ListedTaskStage,
};

#[derive(Debug)]
pub(super) struct AuthorizedAgentView {
    pub(super) agent: mesos::AgentInfo,
    /// The total resources, without the reservations of roles that the caller may not view.
    pub(super) total: Resources,
    /// The allocated resources, filtered like `total`.
    pub(super) allocated: Resources,
    pub(super) frameworks: Vec<VisibleFramework>,
    /// The caller may view the whole cluster.
    pub(super) is_complete: bool,
}

#[derive(Debug)]
pub(super) struct VisibleFramework {
    pub(super) info: mesos::FrameworkInfo,
    pub(super) is_completed: bool,
    pub(super) executors: Vec<VisibleExecutor>,
}

#[derive(Debug)]
pub(super) struct VisibleExecutor {
    pub(super) listed: Arc<ListedExecutor>,
    pub(super) tasks: Vec<VisibleTask>,
}

#[derive(Debug)]
pub(super) struct VisibleTask {
    pub(super) listed: Arc<ListedTask>,
    /// The task in Mesos' form, without its resources.
    pub(super) message: mesos::Task,
}

impl AgentOperatorApi {
    /// Runs `work` on the caller's view, on a thread that may block.
    pub(super) async fn with_view<T: Send + 'static>(
        &self,
        auth: &AuthContext,
        work: impl FnOnce(AuthorizedAgentView) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let caller = auth.caller().await?;
        let permit = Arc::clone(&self.listing).acquire_owned().await;
        let listing = query_event_loop(&self.queries, AgentQuery::Listing).await?;
        blocking(move || {
            let _turn = permit;
            Ok(work(AuthorizedAgentView::of(listing, &caller)))
        })
        .await
    }
}

impl AuthorizedAgentView {
    fn of(listing: AgentListing, caller: &Caller) -> Self {
        let sees_role = |role: &str| caller.can(Right::View, Object::Role(role));
        let owns = |id: &FrameworkId| {
            let principal = listing
                .frameworks
                .get(id)
                .and_then(|f| f.info.principal.as_deref());
            principal.is_some() && principal == caller.name()
        };
        let sees_task = |task: &Arc<ListedTask>| {
            owns(&task.executor_run.framework)
                || caller.can_access_task(Right::View, &task.id, &task.role, task.owner.as_deref())
        };
        let mut grouped: BTreeMap<FrameworkId, Vec<VisibleExecutor>> = BTreeMap::new();
        for executor in group_by_executor(
            listing.executors,
            listing.tasks.into_iter().filter(sees_task),
        ) {
            let ListedExecutor {
                executor_run, role, ..
            } = &*executor.listed;
            if !executor.tasks.is_empty() || owns(&executor_run.framework) || sees_role(role) {
                grouped
                    .entry(executor_run.framework.clone())
                    .or_default()
                    .push(executor);
            }
        }
        let is_complete = caller.can(Right::View, Object::Cluster);
        let frameworks = listing
            .frameworks
            .into_iter()
            .filter_map(|(id, framework)| {
                let executors = grouped.remove(&id).or_else(|| is_complete.then(Vec::new))?;
                Some(VisibleFramework {
                    info: framework.info,
                    is_completed: framework.is_completed,
                    executors,
                })
            });
        let visible = |resources: &Resources| {
            resources.filter(|_, lot| {
                lot.reserved_for()
                    .is_none_or(|role| sees_role(role.as_str()))
            })
        };
        let total = visible(&listing.total);
        Self {
            agent: mesos::AgentInfo {
                resources: in_both_forms(&total, None),
                ..listing.agent
            },
            total,
            allocated: visible(&listing.allocated),
            frameworks: frameworks.collect(),
            is_complete,
        }
    }

    pub(super) fn executors(&self) -> impl Iterator<Item = &VisibleExecutor> {
        self.frameworks.iter().flat_map(|f| &f.executors)
    }

    pub(super) fn get_frameworks(&self) -> response::GetFrameworks {
        let mut reply = response::GetFrameworks::default();
        for framework in &self.frameworks {
            let list = if framework.is_completed {
                &mut reply.completed_frameworks
            } else {
                &mut reply.frameworks
            };
            let framework_info = framework.info.clone();
            list.push(response::get_frameworks::Framework { framework_info });
        }
        reply
    }

    pub(super) fn get_executors(&self) -> response::GetExecutors {
        let mut reply = response::GetExecutors::default();
        for VisibleExecutor { listed, .. } in self.executors() {
            let list = if listed.is_completed {
                &mut reply.completed_executors
            } else {
                &mut reply.executors
            };
            let executor_info = mesos::ExecutorInfo {
                resources: in_both_forms(&listed.resources, Some(&listed.role)),
                ..listed.info.clone()
            };
            list.push(response::get_executors::Executor { executor_info });
        }
        reply
    }

    pub(super) fn get_tasks(&self) -> response::GetTasks {
        let mut reply = response::GetTasks::default();
        for VisibleTask { listed, message } in self.executors().flat_map(|e| &e.tasks) {
            let list = match listed.stage {
                ListedTaskStage::Queued => &mut reply.queued_tasks,
                ListedTaskStage::Launched => &mut reply.launched_tasks,
                ListedTaskStage::Terminated => &mut reply.terminated_tasks,
                ListedTaskStage::Completed => &mut reply.completed_tasks,
            };
            list.push(mesos::Task {
                resources: in_both_forms(&listed.resources, Some(&listed.role)),
                ..message.clone()
            });
        }
        reply
    }
}

/// Puts each task with its executor.
fn group_by_executor(
    executors: Vec<Arc<ListedExecutor>>,
    tasks: impl Iterator<Item = Arc<ListedTask>>,
) -> impl Iterator<Item = VisibleExecutor> {
    let without_tasks = |listed: Arc<ListedExecutor>| {
        let tasks = Vec::new();
        (
            listed.executor_run.container.clone(),
            VisibleExecutor { listed, tasks },
        )
    };
    let mut by_run: indexmap::IndexMap<ContainerId, VisibleExecutor> =
        executors.into_iter().map(without_tasks).collect();
    for task in tasks.map(VisibleTask::of) {
        let executor = by_run.entry(task.listed.executor_run.container.clone());
        let executor = executor.or_insert_with(|| VisibleExecutor {
            listed: Arc::new(task.implicit_executor()),
            tasks: Vec::new(),
        });
        executor.tasks.push(task);
    }
    by_run.into_values()
}

impl VisibleTask {
    fn of(listed: Arc<ListedTask>) -> Self {
        let ExecutorRunIds {
            agent,
            framework,
            executor,
            ..
        } = &listed.executor_run;
        let message = mesos::Task {
            name: listed.name.clone(),
            task_id: mesos::TaskId {
                value: listed.id.clone(),
            },
            framework_id: framework.into(),
            executor_id: (!listed.is_command).then(|| mesos::ExecutorId {
                value: executor.clone(),
            }),
            agent_id: agent.into(),
            state: listed.state.into(),
            ..details::decode(&listed.details)
        };
        Self { listed, message }
    }

    /// The command executor that Mesos would have started for it. For any other task, this stands in
    /// for an executor that has exited and is no longer remembered.
    fn implicit_executor(&self) -> ListedExecutor {
        let task = &self.listed;
        let mut info = mesos::ExecutorInfo {
            executor_id: mesos::ExecutorId {
                value: task.executor_run.executor.clone(),
            },
            framework_id: Some((&task.executor_run.framework).into()),
            ..Default::default()
        };
        if task.is_command {
            // Mesos adds the start of the command line, which can contain a password.
            info.name = Some(format!("Command Executor (Task: {})", task.id));
            info.source = Some(task.id.clone());
            info.labels.clone_from(&self.message.labels);
            info.discovery.clone_from(&self.message.discovery);
            info.container = self.message.container.as_deref().cloned();
        }
        ListedExecutor {
            executor_run: task.executor_run.clone(),
            info,
            resources: Resources::EMPTY,
            role: task.role.clone(),
            is_completed: !task.is_command || task.stage == ListedTaskStage::Completed,
        }
    }
}

#[cfg(test)]
mod tests {
    use allotment_security::PrincipalKind;

    use super::*;
    use crate::internal::core::ListedFramework;

    fn listing() -> AgentListing {
        let framework = FrameworkId::parse("f").unwrap();
        let task = |(id, role, owner): (&str, &str, Option<&str>)| {
            Arc::new(ListedTask {
                executor_run: ExecutorRunIds {
                    agent: "a".parse().unwrap(),
                    framework: framework.clone(),
                    executor: id.to_owned(),
                    container: ContainerId::parse(&uuid::Uuid::new_v4().to_string()).unwrap(),
                },
                id: id.to_owned(),
                name: id.to_owned(),
                is_command: true,
                stage: ListedTaskStage::Launched,
                state: mesos::TaskState::TaskRunning,
                resources: Resources::EMPTY,
                role: role.to_owned(),
                owner: owner.map(str::to_owned),
                details: bytes::Bytes::new(),
            })
        };
        let tasks = [
            ("in-role", "eng/web", None),
            ("shop.instance-1._app.1", "*", None),
            ("job", "*", Some("user1")),
        ];
        let listed = ListedFramework {
            info: mesos::FrameworkInfo {
                principal: Some("scheduler".to_owned()),
                ..Default::default()
            },
            is_completed: false,
        };
        AgentListing {
            agent: mesos::AgentInfo::default(),
            total: "cpus:1;cpus(eng):2".parse().unwrap(),
            allocated: Resources::EMPTY,
            executors: Vec::new(),
            tasks: tasks.map(task).to_vec(),
            frameworks: [(framework, listed)].into(),
        }
    }

    #[test]
    fn callers_see_tasks_by_role_app_owner_or_framework() {
        let reply = "in-role shop.instance-1._app.1 job";
        for (name, grant, expected, cpus) in [
            ("user2", "view", reply, 3.0),
            ("user2", "view:eng", "in-role", 3.0),
            ("user2", "view:/shop", "shop.instance-1._app.1", 1.0),
            ("user1", "view:data", "job", 1.0),
            ("user2", "view:data", "", 1.0),
            ("scheduler", "view:data", reply, 1.0),
        ] {
            let caller = Caller::new(PrincipalKind::User, name, vec![grant.parse().unwrap()]);
            let view = AuthorizedAgentView::of(listing(), &caller);
            let executors = view
                .executors()
                .map(|e| e.listed.executor_run.executor.as_str());
            assert_eq!(executors.collect::<Vec<_>>().join(" "), expected, "{grant}");
            assert_eq!(view.frameworks.is_empty(), expected.is_empty(), "{grant}");
            assert_eq!(view.total.cpus().as_f64(), cpus, "{grant}");
        }
    }
}
