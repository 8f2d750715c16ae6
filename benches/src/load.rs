//! A framework that continuously launches short tasks and records their updates in a ledger.
//!
//! It uses only the public SDK, and does exactly what `docs/writing-a-framework.md` requires of a
//! framework: it acknowledges updates, and reconciles its open tasks when a subscription starts.
//! Each task writes a line when it starts and one when it ends.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use allotment_framework_sdk::{Call, Command, Config, Event, Offer, Scheduler, Task};
use allotment_types::{AgentId, FrameworkId, Resources, TaskId};
use tokio::sync::watch;

use crate::clock;
use crate::ledger::TaskLedger;

/// How long the unused part of an offer is filtered.
const REFUSE_FOR: Duration = Duration::from_millis(100);

/// The tasks to launch, and the cluster to launch them on.
#[derive(Debug, Clone)]
pub struct TaskLoadPlan {
    /// The masters, `host:port` each.
    pub masters: Vec<String>,
    /// The load's name, which prefixes its task IDs.
    pub name: String,
    /// The resources of each task.
    pub resources: Resources,
    /// How long each task sleeps.
    pub task_duration: Duration,
    /// The maximum number of launches per second.
    pub rate: f64,
    /// The maximum number of non-terminal tasks.
    pub open_max: usize,
    /// The file in which tasks record their starts and ends.
    pub proof: PathBuf,
}

/// The mode requested of the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferMode {
    /// Launch tasks.
    Launch,
    /// Stop launching, but keep receiving updates.
    Drain,
    /// Disconnect without stopping the tasks, like a framework that is restarted.
    Disconnect,
    /// Leave permanently.
    End,
}

/// A shared handle to the ledger of a running load.
#[derive(Debug, Clone, Default)]
pub struct SharedTaskLedger(Arc<Mutex<TaskLedger>>);

impl SharedTaskLedger {
    /// Locks the ledger.
    pub fn lock(&self) -> MutexGuard<'_, TaskLedger> {
        // Nothing panics while it holds the lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The framework's state across all its subscriptions.
struct TaskLoad {
    plan: TaskLoadPlan,
    ledger: SharedTaskLedger,
    next: u64,
    /// Where each task was launched.
    agents: BTreeMap<TaskId, AgentId>,
    started: Instant,
}

/// Launches tasks as planned until the mode is [`OfferMode::End`], by when its tasks must have
/// ended.
///
/// # Errors
/// Fails if the SDK rejects the plan, or the masters end the subscription.
pub async fn run(
    plan: TaskLoadPlan,
    ledger: SharedTaskLedger,
    mut mode: watch::Receiver<OfferMode>,
) -> anyhow::Result<()> {
    let mut load = TaskLoad {
        plan,
        ledger,
        next: 0,
        agents: BTreeMap::new(),
        started: clock(),
    };
    let mut id = None;
    loop {
        let now = *mode.borrow_and_update();
        match now {
            OfferMode::End => return Ok(()),
            OfferMode::Disconnect => mode.changed().await?,
            OfferMode::Launch | OfferMode::Drain => {
                id = load.subscribe(id, &mut mode).await?;
            }
        }
    }
}

impl TaskLoad {
    /// Runs one subscription, until the mode requests a disconnection or the end.
    async fn subscribe(
        &mut self,
        id: Option<FrameworkId>,
        mode: &mut watch::Receiver<OfferMode>,
    ) -> anyhow::Result<Option<FrameworkId>> {
        let mut scheduler = Scheduler::connect(Config {
            masters: self.plan.masters.clone(),
            name: self.plan.name.clone(),
            framework_id: id,
            failover_timeout: Duration::from_secs(3600),
            ..Config::default()
        })?;
        let mut events = Vec::new();
        loop {
            tokio::select! {
                n = scheduler.next_batch(&mut events) => {
                    anyhow::ensure!(n > 0, "the subscription of {} ended", self.plan.name);
                    let launches = *mode.borrow() == OfferMode::Launch;
                    for event in events.drain(..) {
                        let calls = self.on_event(event, launches)?;
                        scheduler.call_all(calls).await?;
                    }
                }
                changed = mode.changed() => changed?,
            }
            let now = *mode.borrow();
            match now {
                OfferMode::Launch | OfferMode::Drain => {}
                OfferMode::Disconnect => {
                    let id = scheduler.framework().cloned();
                    scheduler.stop().await;
                    return Ok(id);
                }
                OfferMode::End => {
                    scheduler.teardown().await;
                    return Ok(None);
                }
            }
        }
    }

    fn on_event(&mut self, event: Event, launches: bool) -> anyhow::Result<Vec<Call>> {
        match event {
            Event::Subscribed { .. } => {
                let open: Vec<_> = {
                    let ledger = self.ledger.lock();
                    let open = ledger.open();
                    open.map(|task| (task.clone(), self.agents.get(task).cloned()))
                        .collect()
                };
                // An empty list would reconcile all tasks.
                Ok(if open.is_empty() {
                    Vec::new()
                } else {
                    vec![Call::Reconcile(open)]
                })
            }
            Event::Offers(offers) => offers
                .into_iter()
                .map(|offer| self.answer(offer, launches))
                .collect(),
            Event::Update(update) => {
                self.ledger.lock().on_update(&update);
                Ok(update.acknowledgement().into_iter().collect())
            }
            Event::Error(reason) => anyhow::bail!("{}: {reason}", self.plan.name),
            Event::Disconnected { .. }
            | Event::InverseOffers(_)
            | Event::InverseRescinded(_)
            | Event::Rescinded(_)
            | Event::AgentLost(_)
            | Event::Executor { .. }
            | Event::Rejected { .. } => Ok(Vec::new()),
        }
    }

    fn answer(&mut self, offer: Offer, launches: bool) -> anyhow::Result<Call> {
        let mut left = offer.resources.clone();
        let mut tasks = Vec::new();
        while launches && self.may_launch() && left.contains(&self.plan.resources) {
            left.subtract(&self.plan.resources);
            let task = self.task()?;
            self.agents.insert(task.id.clone(), offer.agent.clone());
            tasks.push(task);
        }
        Ok(Call::Accept {
            agent: offer.agent,
            offers: vec![offer.id],
            tasks,
            refuse_for: Some(REFUSE_FOR),
        })
    }

    fn may_launch(&self) -> bool {
        let due = self.started.elapsed().as_secs_f64() * self.plan.rate;
        let ledger = self.ledger.lock();
        let n_open = ledger.n_launched() - ledger.n_ended();
        (self.next as f64) < due && n_open < self.plan.open_max
    }

    fn task(&mut self) -> anyhow::Result<Task> {
        let id = TaskId::parse(&format!("{}-{}", self.plan.name, self.next))?;
        self.next += 1;
        self.ledger.lock().on_launch(id.clone());
        let proof = self.plan.proof.display();
        let lasts = self.plan.task_duration.as_secs_f64();
        let line = format!("echo begin {id} >> {proof}; sleep {lasts}; echo end {id} >> {proof}");
        let resources = self.plan.resources.clone();
        Ok(Task::new(id, resources, Command::Shell(line)))
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{SharedTaskLedger as Books, TaskLoadPlan as Plan};
