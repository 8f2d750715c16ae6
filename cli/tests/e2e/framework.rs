//! A framework for tests: the public SDK behind blocking calls.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::{
    Call, Command, Config, Event, ExecutorEvent, Offer, Scheduler, Task, Update,
};
use allotment_types::{FrameworkId, Resources, Role};
use tokio::runtime::Runtime;

use crate::common::DEADLINE;

/// One subscription.
#[derive(Debug)]
pub(crate) struct BlockingTestFramework {
    runtime: Runtime,
    scheduler: Option<Scheduler>,
    /// Updates that were received while waiting for something else.
    backlog: Vec<Update>,
    /// Executor events that were received before they were awaited. Messages are not ordered with
    /// updates.
    pub(crate) executor_events: VecDeque<ExecutorEvent>,
    pub(crate) id: FrameworkId,
}

impl BlockingTestFramework {
    /// Subscribes in `role` and waits for the subscription to be confirmed.
    #[track_caller]
    pub(crate) fn subscribe(master: &str, role: &str) -> Self {
        Self::resubscribe(master, role, None)
    }

    /// Subscribes with modified settings.
    #[track_caller]
    pub(crate) fn subscribe_with(
        master: &str,
        role: &str,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let mut config = default_config(master, role, None);
        change(&mut config);
        Self::connect(config)
    }

    /// Subscribes as the framework `id`, if one is given.
    #[track_caller]
    pub(crate) fn resubscribe(master: &str, role: &str, id: Option<&FrameworkId>) -> Self {
        Self::connect(default_config(master, role, id))
    }

    #[track_caller]
    fn connect(config: Config) -> Self {
        let runtime = Runtime::new().unwrap();
        let scheduler = runtime.block_on(async { Scheduler::connect(config).unwrap() });
        let mut framework = Self {
            runtime,
            scheduler: Some(scheduler),
            backlog: Vec::new(),
            executor_events: VecDeque::new(),
            id: FrameworkId::parse("none-yet").unwrap(),
        };
        framework.id = framework.wait_for_event("a subscription", |event| match event {
            Event::Subscribed { framework } => Some(framework.clone()),
            _ => None,
        });
        framework
    }

    /// Waits for an event for which the closure returns a value.
    ///
    /// Every update is acknowledged. Other updates are kept for [`Self::update`], and executor
    /// events are kept too; all other events are skipped.
    #[track_caller]
    pub(crate) fn wait_for_event<T>(
        &mut self,
        what: &str,
        select: impl FnMut(&Event) -> Option<T>,
    ) -> T {
        self.wait_for_event_within(DEADLINE, select)
            .unwrap_or_else(|| panic!("never heard of {what}"))
    }

    /// Waits for a matching event for at most `limit`.
    pub(crate) fn wait_for_event_within<T>(
        &mut self,
        limit: Duration,
        mut select: impl FnMut(&Event) -> Option<T>,
    ) -> Option<T> {
        let scheduler = self.scheduler.as_mut().unwrap();
        let backlog = &mut self.backlog;
        let executor_news = &mut self.executor_events;
        let hearing = async {
            loop {
                let event = scheduler.next().await.expect("the subscription goes on");
                if let Event::Update(update) = &event
                    && let Some(acknowledgement) = update.acknowledgement()
                {
                    scheduler.call(acknowledgement).await.unwrap();
                }
                if let Some(found) = select(&event) {
                    return found;
                }
                match event {
                    Event::Update(update) => backlog.push(update),
                    Event::Executor { news, .. } => executor_news.push_back(news),
                    _ => {}
                }
            }
        };
        self.runtime
            .block_on(async { tokio::time::timeout(limit, hearing).await })
            .ok()
    }

    /// The next offer.
    #[track_caller]
    pub(crate) fn offer(&mut self) -> Offer {
        self.wait_for_event("an offer", |event| match event {
            Event::Offers(offers) => offers.first().cloned(),
            _ => None,
        })
    }

    /// The next update of `task` in `state`.
    #[track_caller]
    pub(crate) fn update(&mut self, task: &str, state: TaskState) -> Update {
        let is_meant = |update: &Update| update.task.as_str() == task && update.state == state;
        if let Some(heard) = self.backlog.iter().position(is_meant) {
            return self.backlog.remove(heard);
        }
        self.wait_for_event(&format!("{task} in {state:?}"), |event| match event {
            Event::Update(update) if is_meant(update) => Some(update.clone()),
            _ => None,
        })
    }

    pub(crate) fn call(&self, call: Call) {
        let scheduler = self.scheduler.as_ref().unwrap();
        self.runtime.block_on(scheduler.call(call)).unwrap();
    }

    /// Launches `tasks` on `offer`; the rest is refused for `refuse_for`.
    pub(crate) fn accept(&self, offer: &Offer, tasks: Vec<Task>, refuse_for: Duration) {
        self.call(Call::Accept {
            agent: offer.agent.clone(),
            offers: vec![offer.id.clone()],
            tasks,
            refuse_for: Some(refuse_for),
        });
    }

    /// Disconnects without stopping its tasks.
    pub(crate) fn leave(mut self) {
        if let Some(scheduler) = self.scheduler.take() {
            self.runtime.block_on(scheduler.stop());
        }
    }
}

fn default_config(master: &str, role: &str, id: Option<&FrameworkId>) -> Config {
    Config {
        masters: vec![master.to_owned()],
        name: role.to_owned(),
        roles: vec![Role::parse(role).unwrap()],
        framework_id: id.cloned(),
        failover_timeout: Duration::from_secs(3600),
        ..Config::default()
    }
}

/// A task that runs until it is killed.
pub(crate) fn endless(id: &str, resources: &str) -> Task {
    task(id, resources, "echo started; exec sleep 3600")
}

/// A task that runs `line` in a shell.
pub(crate) fn task(id: &str, resources: &str, line: &str) -> Task {
    let resources: Resources = resources.parse().unwrap();
    Task::new(
        id.parse().unwrap(),
        resources,
        Command::Shell(line.to_owned()),
    )
}
