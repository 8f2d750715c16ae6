//! An operator's commands and views, through the master's own requests.

use std::time::Duration;

use allotment_master::internal::core::{
    MasterReply, MasterRequest, MasterRequestError, StoredLimits,
};
use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::allot::{self, AgentView, FrameworkView, TaskView};
use allotment_proto::convert::amounts_view;
use allotment_types::{Resources, TaskId, Timestamp};

use crate::{FrameworkHandle, TestCluster, TestEdge, parse};

impl TestCluster {
    /// Sets a role's weight.
    #[track_caller]
    pub fn set_weight(&mut self, role: &str, weight: f64) {
        let role = role.to_owned();
        self.operate(MasterRequest::SetWeight(allot::SetWeightRequest {
            role,
            weight,
        }));
    }

    /// Replaces a role's quota. Guarantees and limits are like `cpus:4;mem:4096`, or empty.
    #[track_caller]
    pub fn set_quota(&mut self, role: &str, guarantees: &str, limits: &str) {
        let amounts = |resources: Resources| {
            let scalars: Vec<_> = resources.scalars().collect();
            amounts_view(scalars.iter().map(|(name, amount)| (*name, amount)))
        };
        self.operate(MasterRequest::SetQuota(allot::SetQuotaRequest {
            role: role.to_owned(),
            guarantees: amounts(parse(guarantees)),
            limits: amounts(parse(limits)),
            force: Some(true),
        }));
    }

    /// Sets a role's longest run time, in whole seconds. `None` removes it.
    #[track_caller]
    pub fn set_max_run_time(&mut self, role: &str, time: Option<Duration>) {
        let mut request = allot::SetMaxRunTimeRequest::default();
        role.clone_into(&mut request.role);
        request.seconds = time.map(|time| time.as_secs().try_into().unwrap_or(u32::MAX));
        self.change_limits(|limits| limits.set_max_run_time(&request));
    }

    /// Changes the limit of a user, or of `*`, to amounts like `cpus:4;gpus:1`. No amounts remove it.
    #[track_caller]
    pub fn set_user_limit(&mut self, user: &str, amounts: &str) {
        let mut request = allot::SetUserLimitRequest::default();
        user.clone_into(&mut request.user);
        let amounts: Resources = parse(amounts);
        for (name, amount) in amounts.scalars() {
            let limit = request.limit.get_or_insert_default();
            match name.as_str() {
                "cpus" => limit.cpus_milli = Some(amount.thousandths()),
                "gpus" => limit.gpus_milli = Some(amount.thousandths()),
                other => panic!("a user's {other} cannot be limited; use cpus or gpus"),
            }
        }
        self.change_limits(|limits| limits.set_user_limit(&request));
    }

    #[track_caller]
    fn change_limits(
        &mut self,
        change: impl FnOnce(&mut StoredLimits) -> Result<MasterRequest, MasterRequestError>,
    ) {
        let Some(mut stored) = StoredLimits::from_reply(&self.operate(StoredLimits::read())) else {
            unreachable!("the master answered another request");
        };
        match change(&mut stored) {
            Ok(commit) => drop(self.operate(commit)),
            Err(refusal) => panic!("the master rejected the request: {refusal}"),
        }
    }

    /// Preempts for guaranteed tasks that have waited this long. `None` turns preemption off.
    #[track_caller]
    pub fn set_preemption(&mut self, after: Option<Duration>) {
        let after_seconds = after.map(|after| after.as_secs_f64());
        let request = allot::SetPreemptionRequest { after_seconds };
        self.operate(MasterRequest::SetPreemption(request));
    }

    /// Stops offering an agent and kills its tasks. With a deadline, frameworks get inverse offers
    /// and that long to replace their tasks with the label `allot.drain=migrate`.
    #[track_caller]
    pub fn drain(&mut self, hostname: &str, deadline: Option<Duration>) {
        self.operate(self.activity(hostname, Activity::Drained, deadline));
    }

    /// Stops offering an agent. Its tasks keep running.
    #[track_caller]
    pub fn deactivate(&mut self, hostname: &str) {
        self.operate(self.activity(hostname, Activity::Deactivated, None));
    }

    /// Offers an agent again, and ends its drain.
    #[track_caller]
    pub fn activate(&mut self, hostname: &str) {
        self.operate(self.activity(hostname, Activity::Active, None));
    }

    /// Announces a maintenance window; without a duration it never ends. The agent keeps running
    /// until you drain or stop it.
    #[track_caller]
    pub fn schedule_maintenance(
        &mut self,
        hostname: &str,
        start: Timestamp,
        duration: Option<Duration>,
    ) {
        self.operate(MasterRequest::SetMaintenance(
            allot::SetMaintenanceRequest {
                agent: self.agent_id(hostname).to_string(),
                start: Some(start.as_secs_f64()),
                duration_seconds: duration.map(|duration| duration.as_secs_f64()),
            },
        ));
    }

    /// Cancels an agent's maintenance window.
    #[track_caller]
    pub fn cancel_maintenance(&mut self, hostname: &str) {
        self.operate(MasterRequest::SetMaintenance(
            allot::SetMaintenanceRequest {
                agent: self.agent_id(hostname).to_string(),
                ..Default::default()
            },
        ));
    }

    /// Marks an agent as gone, as `allot agent remove` does.
    #[track_caller]
    pub fn remove_agent(&mut self, hostname: &str) {
        let agent = self.agent_id(hostname).to_string();
        self.operate(MasterRequest::RemoveAgent(allot::RemoveAgentRequest {
            agent,
        }));
    }

    /// Kills a task without its framework, as `allot task kill` does.
    #[track_caller]
    pub fn kill_task(&mut self, id: &TaskId) {
        self.operate(MasterRequest::KillTask(allot::KillTaskRequest {
            task_id: id.to_string(),
            framework_id: None,
        }));
    }

    /// Removes a framework and kills its tasks.
    #[track_caller]
    pub fn remove_framework<E: TestEdge>(&mut self, framework: FrameworkHandle<E>) {
        let framework_id = self.framework_view(framework).id;
        let request = allot::RemoveFrameworkRequest { framework_id };
        self.operate(MasterRequest::RemoveFramework(request));
    }

    /// The master's view of an agent, with its free resources and the answers to inverse offers.
    #[track_caller]
    pub fn agent_view(&mut self, hostname: &str) -> AgentView {
        match self.operate(MasterRequest::GetAgent(self.agent_id(hostname))) {
            MasterReply::Agent(agent) => *agent,
            other => unreachable!("{other:?}"),
        }
    }

    /// The master's view of a framework, with its live tasks and outstanding offers.
    #[track_caller]
    pub fn framework_view<E: TestEdge>(&mut self, framework: FrameworkHandle<E>) -> FrameworkView {
        let id = self.framework_id(framework).map(ToString::to_string);
        let MasterReply::Frameworks(all) = self.operate(MasterRequest::ListFrameworks) else {
            unreachable!("the master answered another request");
        };
        match all.into_iter().find(|it| Some(&it.id) == id.as_ref()) {
            Some(view) => view,
            None => panic!("the master has removed framework {id:?}"),
        }
    }

    /// The master's view of the live tasks.
    #[track_caller]
    pub fn task_views(&mut self) -> Vec<TaskView> {
        match self.operate(MasterRequest::ListTasks(allot::ListTasksRequest::default())) {
            MasterReply::Tasks(tasks) => tasks,
            other => unreachable!("{other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn activity(
        &self,
        hostname: &str,
        activity: Activity,
        deadline: Option<Duration>,
    ) -> MasterRequest {
        MasterRequest::SetAgent(allot::SetAgentRequest {
            agent: self.agent_id(hostname).to_string(),
            activity: activity.into(),
            grace_seconds: None,
            deadline_seconds: deadline.map(|deadline| deadline.as_secs_f64()),
        })
    }

    /// Sends any request of `allotment-master` to the leader, for commands and views that have no
    /// method here. No time passes.
    ///
    /// # Panics
    /// No master leads, or it rejects the request.
    #[track_caller]
    pub fn operate(&mut self, request: MasterRequest) -> MasterReply {
        match self.master.ask(request, &mut self.network) {
            Some(Ok(reply)) => reply,
            Some(Err(refusal)) => panic!("the master rejected the request: {refusal}"),
            None => panic!("no master leads; wait for `has_master`"),
        }
    }
}
