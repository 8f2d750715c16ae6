//! The state machine that runs one task, from the first fitting offer to its terminal state. It
//! does no I/O.
//!
//! Sockets, output and Ctrl-C are handled by the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::demand::{AgentGroup, PRIORITY_INTERACTIVE};
use allotment_framework_sdk::scheduling::{
    OfferScheduler, OfferSet, OpenOffer, RunTime, SchedulingEvent, SchedulingOptions, TaskBuilder,
    Waiting, Workload,
};
use allotment_framework_sdk::tasks::AgentFilter;
use allotment_framework_sdk::{Offer, Task, Update};
use allotment_projects::task::GRANT_VARIABLE;
use allotment_proto::internal::features::PROJECTS;
use allotment_proto::limits::{MaxRunTime, RunTimeExceeded};
use allotment_proto::policy;
use allotment_types::{AgentId, Role, TaskId};

use super::ports::{self, PublishedRunPort};

/// The key of the task's demand.
pub const DEMAND: &str = "task";

/// The lifecycle stage of the task.
#[derive(Debug, Clone, PartialEq)]
pub enum RunStage {
    /// No offer has fitted yet.
    Waiting,
    /// Launched on the agent that serves at this URL.
    Launched { agent_url: String },
    /// The task's process has started.
    Running { agent_url: String },
    /// The task is terminal. The agent is known if the task was launched.
    Ended {
        agent_url: Option<String>,
        update: Box<Update>,
    },
}

/// Runs one task once.
#[derive(Debug)]
pub struct SingleTaskScheduler {
    scheduler: OfferScheduler,
    task: Task,
    host_user: Option<String>,
    /// The agent ports to publish for the task.
    ports: Vec<PublishedRunPort>,
    /// Messages with the addresses of the published ports, until they are shown.
    reached: Vec<String>,
    run_time: RunTime,
    filter: AgentFilter,
    time_limit: Option<Duration>,
    /// The agent of the latest launch.
    agent: Option<AgentId>,
    base_id: String,
    launches: u32,
    stage: RunStage,
    is_killed: bool,
}

impl SingleTaskScheduler {
    pub fn new(
        (task, host_user): (Task, Option<String>),
        ports: Vec<PublishedRunPort>,
        run_time: RunTime,
        role: Role,
    ) -> Self {
        let mut options = SchedulingOptions::new(role);
        options.watch_agents = false;
        Self {
            scheduler: OfferScheduler::new(options),
            base_id: task.id.to_string(),
            task,
            host_user,
            ports,
            reached: Vec::new(),
            run_time,
            filter: AgentFilter::default(),
            time_limit: None,
            agent: None,
            launches: 0,
            stage: RunStage::Waiting,
            is_killed: false,
        }
    }

    /// Restricts the task to some agents, and kills it after a time.
    #[must_use]
    pub fn with_limits(self, filter: AgentFilter, time_limit: Option<Duration>) -> Self {
        let mut options = SchedulingOptions::new(self.scheduler.role().clone());
        options.watch_agents = !filter.is_empty() || self.has_project();
        Self {
            scheduler: OfferScheduler::new(options),
            filter,
            time_limit,
            ..self
        }
    }

    fn has_project(&self) -> bool {
        self.task.env.contains_key(GRANT_VARIABLE)
    }

    fn accepts(&self, agent: &Offer) -> bool {
        self.filter.accepts(agent) && (!self.has_project() || agent.has_feature(PROJECTS))
    }

    /// Whether an agent meets the task's constraints, but is too old for its project.
    pub(crate) fn has_outdated_agent(&self) -> bool {
        let mut agents = self.scheduler.plan().agents.values();
        agents.any(|it| self.filter.accepts(it) && !self.accepts(it))
    }

    /// The agents that can run the task, if it has constraints or some are too old.
    pub fn eligible_agents(&self) -> Option<BTreeSet<AgentId>> {
        let agents = self.scheduler.plan().agents.values();
        let accepted = agents.filter(|agent| self.accepts(agent));
        (!self.filter.is_empty() || self.has_outdated_agent())
            .then(|| accepted.map(|it| it.agent.clone()).collect())
    }

    pub fn stage(&self) -> &RunStage {
        &self.stage
    }

    pub fn task(&self) -> &Task {
        &self.task
    }

    pub fn agent(&self) -> Option<&AgentId> {
        self.agent.as_ref()
    }

    pub const fn run_time(&self) -> RunTime {
        self.run_time
    }

    /// The declared run time, or else the role's longest one.
    pub fn effective_run_time(&self) -> RunTime {
        match (self.run_time, self.max_run_time()) {
            (RunTime::Unknown, Some(limit)) => RunTime::AtMost(limit.time),
            (declared, _) => declared,
        }
    }

    /// The role's longest run time, unless the task's own time limit is shorter.
    pub fn binding_max_run_time(&self) -> Option<MaxRunTime> {
        self.max_run_time()
            .filter(|limit| self.time_limit.is_none_or(|own| own >= limit.time))
    }

    fn max_run_time(&self) -> Option<MaxRunTime> {
        self.scheduler
            .plan()
            .limits
            .max_run_time(self.scheduler.role())
    }

    /// Compares a task that still waits with its role's longest run time.
    ///
    /// # Errors
    /// Its run time or its time limit is longer.
    pub fn check_run_time(&self) -> Result<(), RunTimeExceeded> {
        match (self.effective_run_time(), self.max_run_time()) {
            (RunTime::AtMost(time), Some(limit)) if self.is_waiting() => {
                limit.check(time.max(self.time_limit.unwrap_or_default()))
            }
            _ => Ok(()),
        }
    }

    pub fn ports(&self) -> &[PublishedRunPort] {
        &self.ports
    }

    /// Takes the messages about published ports. They are returned only once, and only while the
    /// task runs.
    pub fn port_messages(&mut self) -> Vec<String> {
        match self.stage {
            RunStage::Running { .. } => std::mem::take(&mut self.reached),
            RunStage::Waiting | RunStage::Launched { .. } | RunStage::Ended { .. } => Vec::new(),
        }
    }

    /// Requests a graceful stop; the task is killed after `grace`. A task that is still waiting is
    /// never launched.
    pub fn kill(&mut self, grace: Duration) {
        self.is_killed = true;
        self.scheduler.all_demand_changed();
        if self.is_live() {
            (self.scheduler).kill(&self.task.id, self.agent.as_ref(), Some(grace));
        }
    }

    fn is_waiting(&self) -> bool {
        self.stage == RunStage::Waiting && !self.is_killed
    }

    const fn is_live(&self) -> bool {
        matches!(
            self.stage,
            RunStage::Launched { .. } | RunStage::Running { .. }
        )
    }

    fn on_update(&mut self, update: Update) {
        if update.task != self.task.id {
            return self.scheduler.discard_orphan(&update, None);
        }
        match (&self.stage, update.state) {
            // The offer was gone before the task started: it never ran, so it may run elsewhere.
            (RunStage::Launched { .. }, TaskState::TaskDropped) if !self.is_killed => {
                self.stage = RunStage::Waiting;
                let next = format!("{}.{}", self.base_id, self.launches + 1);
                // Appending a dot and a number keeps the ID well-formed.
                if let Ok(id) = TaskId::parse(&next) {
                    self.task.id = id;
                }
                self.scheduler.all_demand_changed();
            }
            (RunStage::Launched { agent_url }, TaskState::TaskRunning) => {
                self.stage = RunStage::Running {
                    agent_url: agent_url.clone(),
                };
            }
            // The last update is acknowledged after the output is copied. A pool keeps the agent
            // until then.
            (RunStage::Launched { agent_url } | RunStage::Running { agent_url }, _)
                if update.is_terminal() =>
            {
                self.stage = RunStage::Ended {
                    agent_url: Some(agent_url.clone()),
                    update: Box::new(update),
                };
                return;
            }
            (RunStage::Ended { .. }, _) if update.is_terminal() => return,
            (RunStage::Waiting | RunStage::Launched { .. } | RunStage::Running { .. }, _)
            | (RunStage::Ended { .. }, _) => {}
        }
        self.scheduler.acknowledge(&update);
    }
}

impl Workload for SingleTaskScheduler {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        &mut self.scheduler
    }

    fn waiting(&mut self, _: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        let mut shape = ports::shape(&self.task, &self.ports);
        shape.eligible = self.eligible_agents().map(AgentGroup::only);
        let mut entry = Waiting::new(DEMAND, vec![shape], self.is_waiting().into());
        entry.run_time = self.effective_run_time();
        BTreeMap::from([(self.scheduler.role().clone(), vec![entry])])
    }

    fn place(&mut self, offers: &mut OfferSet) {
        // Without a declared run time, the command may be placed on an agent that leaves soon.
        let run_time = match self.effective_run_time() {
            RunTime::Unknown => RunTime::Finite,
            declared => declared,
        };
        // The cores beside free GPUs are taken last.
        let stranded = |offer: &OpenOffer| offer.packing_cost(&self.task.resources).stranded_gpus();
        offers.rank_by(|a, b| stranded(a).cmp(&stranded(b)));
        offers.fill(|offer| {
            if self.is_waiting()
                && offer.stays_for(run_time)
                && self.accepts(offer)
                && let Some((task, reached)) = ports::fit(&self.task, &self.ports, offer)
            {
                let mut task = TaskBuilder::from(task)
                    .host_user(self.host_user.clone())
                    .priority(PRIORITY_INTERACTIVE)
                    .run_time(self.effective_run_time())
                    .label(policy::SHORT, "true")
                    .demand_key(DEMAND);
                if let Some(limit) = self.time_limit {
                    task = task.time_limit(limit);
                }
                offer.launch(task);
                (self.agent, self.reached) = (Some(offer.agent.clone()), reached);
                self.launches += 1;
                self.stage = RunStage::Launched {
                    agent_url: offer.agent_url.clone(),
                };
            }
            false
        });
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        let agent = self.agent.clone().filter(|_| self.is_live());
        Vec::from_iter(agent.map(|agent| (self.task.id.clone(), agent)))
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        match event {
            SchedulingEvent::Update(update) => self.on_update(update),
            SchedulingEvent::PlanChanged { previous, .. }
                if previous.limits != self.scheduler.plan().limits =>
            {
                self.scheduler.all_demand_changed()
            }
            _ if !self.filter.is_empty() || self.has_project() => {
                self.scheduler.all_demand_changed()
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_framework_sdk::testing::Harness;
    use allotment_framework_sdk::{Call, Command, Event, Timestamp, api};
    use std::cell::RefCell;
    use std::rc::Rc;

    type SharedSingleTaskScheduler = Rc<RefCell<SingleTaskScheduler>>;

    fn calls(once: &SharedSingleTaskScheduler, now: Timestamp) -> Vec<Call> {
        let calls = once.borrow_mut().finish_turn(now).into_iter();
        calls.map(|call| call.into_parts().0).collect()
    }

    fn cluster() -> (
        SharedSingleTaskScheduler,
        Harness<impl FnMut(Timestamp, Event) -> Vec<Call> + use<>>,
    ) {
        with_ports(&[])
    }

    fn with_ports(
        ports: &[&str],
    ) -> (
        SharedSingleTaskScheduler,
        Harness<impl FnMut(Timestamp, Event) -> Vec<Call> + use<>>,
    ) {
        let ports = ports.iter().map(|text| ports::parse(text).unwrap());
        let needs = "cpus:2; mem:64".parse().unwrap();
        let task = Task::new("t".parse().unwrap(), needs, Command::Shell("x".to_owned()));
        let once = Rc::new(RefCell::new(SingleTaskScheduler::new(
            (task, None),
            ports.collect(),
            RunTime::Unknown,
            Role::star(),
        )));
        let core = once.clone();
        let mut cluster = Harness::new(move |now, event| {
            core.borrow_mut().receive(now, event);
            calls(&core, now)
        });
        cluster.subscribed();
        (once, cluster)
    }

    #[test]
    fn the_first_fitting_offer_is_used_and_the_rest_declined() {
        let (once, mut cluster) = cluster();
        cluster.agent("small", "cpus:1; mem:1024");
        cluster.agent("big", "cpus:4; mem:1024");
        cluster.agent("too", "cpus:4; mem:1024");
        cluster.offer();
        assert_eq!(cluster.live(), ["t"]);
        assert_eq!(cluster.held_offers(), 0);
        assert!(cluster.is_suppressed());
        cluster.running("t");
        let agent_url = "http://big:5051".to_owned();
        assert_eq!(*once.borrow().stage(), RunStage::Running { agent_url });
        cluster.finished("t");
        assert!(matches!(once.borrow().stage(), RunStage::Ended { .. }));
        assert_eq!(
            cluster.unacknowledged().len(),
            1,
            "until the output is copied"
        );
    }

    #[test]
    fn a_dropped_launch_is_retried_with_a_new_id() {
        let (_once, mut cluster) = cluster();
        cluster.agent("big", "cpus:4; mem:1024");
        cluster.offer();
        cluster.update("t", api::TaskState::TaskDropped);
        assert!(!cluster.is_suppressed());
        cluster.offer();
        assert_eq!(cluster.live(), ["t.2"]);
    }

    #[test]
    fn a_kill_lost_with_the_connection_is_resent() {
        let (once, mut cluster) = cluster();
        cluster.agent("big", "cpus:4; mem:1024");
        cluster.offer();
        cluster.running("t");
        once.borrow_mut().kill(Duration::from_secs(3));
        let calls = calls(&once, cluster.now());
        assert_eq!(calls.len(), 1);
        cluster.calls();
        cluster.disconnected();
        cluster.subscribed();
        let said = cluster.calls();
        assert!(said.contains(&calls[0]), "{said:?}");
    }

    #[test]
    fn after_a_kill_nothing_is_launched_any_more() {
        let (once, mut cluster) = cluster();
        once.borrow_mut().kill(Duration::ZERO);
        cluster.agent("big", "cpus:4; mem:1024");
        cluster.offer();
        assert!(cluster.live().is_empty());
        assert_eq!(cluster.held_offers(), 0);
    }

    #[test]
    fn a_wanted_port_is_taken_from_an_offer_that_has_it() {
        let (once, mut cluster) = with_ports(&["8080:80", "443"]);
        cluster.agent("other", "cpus:4; mem:1024; ports:[31000-31009]");
        cluster.offer();
        assert_eq!(*once.borrow().stage(), RunStage::Waiting);
        cluster.agent("web", "cpus:4; mem:1024; ports:[8080-8081, 31000-31009]");
        cluster.offer();
        cluster.running("t");
        let mut once = once.borrow_mut();
        assert_eq!(
            once.port_messages(),
            [
                "port 80 is published at web:8080",
                "port 443 is published at web:31000"
            ]
        );
        assert!(once.port_messages().is_empty(), "it is told once");
    }
}
