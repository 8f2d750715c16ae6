//! Performs a plan, stage by stage: write the intents, act, await health, write the results.
//!
//! Nothing but the store remembers anything, so the next plan resumes after any interruption.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_functions::archive;
use serde_json::Value;

use super::live::{LiveResources, Observed, StackResourceHealth};
use super::plan::{
    StackApplyOptions, StackGoal, StackGoalSource, StackPlan, StackPlanStage, StackPlanWork, plan,
};
use super::state::{Op, Revision, StackRecord, StackResourcePhase, StackState, StackStatus};
use super::{diff, guard};
use crate::placeholder::{self, Placeholder, PlaceholderValues};
use crate::{Resource, StackResourceKey, StackResourceKind};

/// Enough to undo a few mistakes. All stacks share one namespace.
const REVISIONS_MAX: usize = 5;
/// An app is given up after this many failed tasks. A few are usual while its peers start.
const FAILURES_MAX: usize = 5;
/// An app must stay ready for this long, because a task that fails at once also runs for a moment.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A wait is explained when it has lasted this long, and again each time it has quadrupled.
const EXPLAIN_TIME: Duration = Duration::from_secs(5);

/// Why something was not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StackFault {
    /// A step has failed. The apply is rolled back.
    Failed(String),
    /// The store or the lease is lost. Nothing more may be changed.
    Aborted(String),
}

impl std::fmt::Display for StackFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Failed(reason) | Self::Aborted(reason)) = self;
        f.write_str(reason)
    }
}

impl std::error::Error for StackFault {}

/// How a resource is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceWriteMode {
    /// It did not exist.
    Create,
    /// Its whole definition is replaced.
    Update,
    /// An app is scaled to 0.
    Suspend,
}

/// The engine's interface to the cluster.
#[expect(async_fn_in_trait, reason = "the engine runs on one thread")]
pub trait StackCluster {
    /// The keys and values that start with `prefix`.
    async fn list(&mut self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, StackFault>;
    /// Stores all or nothing, and only while this process holds the lease.
    async fn commit(&mut self, ops: Vec<Op>) -> Result<(), StackFault>;
    /// Those of these resources that exist. Each kind is listed once.
    async fn observe(&mut self, records: &[&StackRecord]) -> LiveResources;
    /// The value of a [`Placeholder::Fact`], if it has one yet.
    async fn fact(&mut self, key: &str) -> Option<String>;
    /// Reserves the ids of a job's clusters.
    async fn reserve(&mut self, job: &Resource, spec: &Value) -> Result<Vec<u32>, StackFault>;
    /// Sends a definition, whose placeholders are replaced in `spec`.
    async fn write(
        &mut self,
        how: ResourceWriteMode,
        record: &StackRecord,
        spec: &Value,
    ) -> Result<(), StackFault>;
    /// Begins to delete a resource, unless it is gone.
    async fn remove(&mut self, record: &StackRecord) -> Result<(), StackFault>;
    /// The `allot why` explanation of an app or a job that is being waited for.
    async fn explain(&mut self, record: &StackRecord) -> Vec<String>;
    /// Waits briefly, reports the reason, and returns the elapsed time.
    async fn pause(&mut self, reason: &str) -> Duration;
    /// Reports progress.
    ///
    /// You must implement this. Its default only calls the name that it had in release 0.1.0.
    fn report_progress(&mut self, text: &str) {
        self.tell(text);
    }

    /// The former name of [`Self::report_progress`].
    #[doc(hidden)]
    fn tell(&mut self, text: &str) {
        self.report_progress(text);
    }
}

/// How an apply, a rollback or a removal has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StackOutcome {
    /// The cluster and the store already had what was wanted.
    Unchanged,
    /// They have it now.
    Done,
}

/// One command's work on one stack.
#[derive(Debug)]
pub struct StackRun<'a, C> {
    /// The cluster.
    pub cluster: &'a mut C,
    /// The stack, as it is stored.
    pub state: StackState,
    /// Its secrets, and the facts that are known.
    pub values: PlaceholderValues,
    /// The caller, and the changes that the caller allows.
    pub options: StackApplyOptions,
    /// How long one stage may take.
    pub timeout: Duration,
    /// Whether a failed apply is undone.
    pub rolls_back: bool,
    /// The time of a new revision, in seconds since the Unix epoch.
    pub now: f64,
}

/// The observed health of a resource during a wait.
#[derive(Default)]
struct ResourceHealthWatch {
    failures: BTreeSet<String>,
    ready_since: Option<Duration>,
}

impl<C: StackCluster> StackRun<'_, C> {
    /// Looks at the cluster, and plans the way to `goal`.
    pub async fn plan(&mut self, goal: &StackGoal) -> StackPlan {
        self.survey(goal).await.0
    }

    /// Plans the way to `goal`, and also returns the observed resources.
    pub async fn survey(&mut self, goal: &StackGoal) -> (StackPlan, LiveResources) {
        let is_template = goal.source == StackGoalSource::Template;
        // A stored bucket may name any server, and a finished job is not looked up.
        let new = goal.stack.resources.iter().filter(|it| {
            is_template || !matches!(it.kind, StackResourceKind::Bucket | StackResourceKind::Job)
        });
        let new = new.filter(|it| {
            !matches!(
                it.kind,
                StackResourceKind::Job | StackResourceKind::Schedule
            ) || !self.state.records.contains_key(&it.key())
        });
        let new: Vec<_> = new
            .map(|it| StackRecord::new(it.clone(), StackResourcePhase::Creating))
            .collect();
        let old = self
            .state
            .records
            .values()
            .filter(|it| match it.resource.kind {
                StackResourceKind::Bucket => false,
                StackResourceKind::Job => !matches!(
                    it.phase,
                    StackResourcePhase::Done | StackResourcePhase::Kept
                ),
                _ => true,
            });
        let is_inside =
            |it: &&StackRecord| guard::outside(&self.state.name, &it.resource).is_none();
        let records: Vec<&StackRecord> = old.chain(&new).filter(is_inside).collect();
        let live = self.cluster.observe(&records).await;
        let facts = facts_in(records.iter().map(|it| &it.resource.spec));
        self.learn(facts).await;
        self.learn_outputs(&goal.stack.outputs).await;
        (
            plan(goal, &self.state, &live, &self.values, &self.options),
            live,
        )
    }

    async fn learn(&mut self, keys: BTreeSet<String>) {
        for key in keys {
            if let Some(value) = self.cluster.fact(&key).await {
                self.values.facts.insert(key, value);
            }
        }
    }

    /// Asks for the facts that these outputs need.
    pub async fn learn_outputs(&mut self, outputs: &BTreeMap<String, String>) {
        let texts: Vec<Value> = outputs.values().map(|it| it.as_str().into()).collect();
        self.learn(facts_in(&texts)).await;
    }

    /// Performs a plan for `goal` that has no blockers.
    ///
    /// # Errors
    /// The failure, and the resulting state of the stack.
    pub async fn apply(
        &mut self,
        goal: &StackGoal,
        plan: StackPlan,
    ) -> Result<StackOutcome, StackFault> {
        if let Some((_, reason)) = plan.blockers.first() {
            return Err(StackFault::Failed(reason.clone()));
        }
        let is_complete = self
            .state
            .head
            .as_ref()
            .is_some_and(|head| head.status == StackStatus::Complete);
        let digest = archive::hash(&serde_json::to_vec(&goal.stack).unwrap_or_default());
        let is_current = self.state.current().is_some_and(|it| it.digest == digest);
        if plan.work.is_empty()
            && is_complete
            && is_current
            && goal.source != StackGoalSource::Nothing
        {
            return Ok(StackOutcome::Unchanged);
        }
        let (status, target) = match goal.source {
            StackGoalSource::Template => (StackStatus::Applying, None),
            StackGoalSource::Revision(number) => (StackStatus::RollingBack, Some(number)),
            StackGoalSource::Nothing => (StackStatus::Removing, None),
        };
        let begin = self
            .state
            .set_head(|head| (head.status, head.target, head.error) = (status, target, None));
        self.cluster.commit(vec![begin]).await?;
        let (clean, build): (Vec<_>, Vec<_>) = plan
            .work
            .into_iter()
            .partition(|(stage, _)| matches!(stage, StackPlanStage::Clean(_)));
        match self.perform(build).await {
            Err(StackFault::Failed(reason)) => return Err(self.undo(goal, reason).await),
            other => other?,
        }
        let is_empty = matches!(
            goal.source,
            StackGoalSource::Nothing | StackGoalSource::Revision(0)
        );
        if !is_empty {
            self.store_revision(goal, (!is_current).then_some(digest))
                .await?;
        }
        // Deleted resources cannot be restored, so a failure from here on undoes nothing.
        if let Err(fault) = self.perform(clean).await {
            if let StackFault::Failed(reason) = &fault {
                let op = self
                    .state
                    .set_head(|head| head.error = Some(reason.clone()));
                self.cluster.commit(vec![op]).await?;
                return Err(StackFault::Failed(format!(
                    "{reason}\nonly deletions are left; run the command again to finish them"
                )));
            }
            return Err(fault);
        }
        if goal.source != StackGoalSource::Nothing {
            self.set_status(
                if is_empty {
                    StackStatus::RolledBack
                } else {
                    StackStatus::Complete
                },
                None,
            )
            .await?;
        }
        Ok(StackOutcome::Done)
    }

    /// Deletes all that is stored of a stack, after its resources and its secrets.
    ///
    /// # Errors
    /// The store cannot be written.
    pub async fn erase(&mut self) -> Result<(), StackFault> {
        let mut ops = vec![(self.state.head_key(), None)];
        for prefix in [self.state.records_prefix(), self.state.revisions_prefix()] {
            ops.extend(
                self.cluster
                    .list(&prefix)
                    .await?
                    .into_iter()
                    .map(|(key, _)| (key, None)),
            );
        }
        self.state = StackState::new(self.state.name.clone());
        self.cluster.commit(ops).await
    }

    /// The ids of the secrets that a record or a revision still uses.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn secrets_in_use(
        &mut self,
        with_revisions: bool,
    ) -> Result<BTreeSet<String>, StackFault> {
        let mut resources: Vec<Resource> = self
            .state
            .records
            .values()
            .map(|it| it.resource.clone())
            .collect();
        if with_revisions {
            let stored = self.cluster.list(&self.state.revisions_prefix()).await?;
            resources.extend(
                stored
                    .iter()
                    .filter_map(|(_, value)| serde_json::from_slice(value).ok()),
            );
        }
        let path = self.state.name.secrets_path();
        Ok(resources
            .iter()
            .flat_map(|it| it.secrets(&path))
            .map(str::to_owned)
            .collect())
    }

    async fn set_status(
        &mut self,
        status: StackStatus,
        error: Option<&str>,
    ) -> Result<(), StackFault> {
        let error = error.map(|reason| format!("{reason:.4000}"));
        let op = self
            .state
            .set_head(|head| (head.status, head.target, head.error) = (status, None, error));
        self.cluster.commit(vec![op]).await
    }

    /// One commit, so that a revision is complete or absent. No digest: the latest is the same.
    async fn store_revision(
        &mut self,
        goal: &StackGoal,
        digest: Option<String>,
    ) -> Result<(), StackFault> {
        let mut revisions = self.state.head.clone().unwrap_or_default().revisions;
        let mut ops = Vec::new();
        if let Some(digest) = digest {
            let number = revisions.last().map_or(1, |it| it.number.saturating_add(1));
            ops.extend(
                goal.stack
                    .resources
                    .iter()
                    .map(|it| self.state.revision_op(number, it)),
            );
            revisions.push(Revision {
                number,
                by: self.options.caller.to_string(),
                at: self.now,
                digest,
                restores: if let StackGoalSource::Revision(earlier) = goal.source {
                    Some(earlier)
                } else {
                    None
                },
                description: goal.stack.description.clone(),
                outputs: goal.stack.outputs.clone(),
            });
        }
        for old in revisions
            .drain(..revisions.len().saturating_sub(REVISIONS_MAX))
            .collect::<Vec<_>>()
        {
            let keys = self
                .cluster
                .list(&self.state.revision_prefix(old.number))
                .await?;
            ops.extend(keys.into_iter().map(|(key, _)| (key, None)));
        }
        for resource in &goal.stack.resources {
            if let Some(record) = self
                .state
                .records
                .get(&resource.key())
                .filter(|it| it.is_adopted)
                .cloned()
            {
                ops.push(self.state.set(StackRecord {
                    is_adopted: false,
                    ..record
                }));
            }
        }
        ops.push(self.state.set_head(|head| {
            head.target = head
                .target
                .and_then(|_| revisions.last().map(|it| it.number));
            (head.status, head.revisions) = (StackStatus::Cleaning, revisions);
        }));
        self.cluster.commit(ops).await
    }

    /// Returns to the latest revision after a failure, and says what became of the stack.
    async fn undo(&mut self, goal: &StackGoal, reason: String) -> StackFault {
        let undone = match self.rolls_back && goal.source == StackGoalSource::Template {
            true => self.roll_back(&reason).await.map(Some),
            false => Ok(None),
        };
        let (status, sequel) = match undone {
            Ok(Some(0)) => (
                StackStatus::RolledBack,
                "the apply was rolled back".to_owned(),
            ),
            Ok(Some(number)) => (
                StackStatus::RolledBack,
                format!("the stack was rolled back to revision {number}"),
            ),
            Ok(None) => (
                StackStatus::Failed,
                "nothing was undone; apply a template, or run `allot stack rollback`".to_owned(),
            ),
            Err(StackFault::Failed(second)) => (
                StackStatus::Failed,
                format!(
                    "the rollback has failed too: {second}\napply a template, or run `allot stack rollback`"
                ),
            ),
            Err(StackFault::Aborted(second)) => {
                return StackFault::Aborted(format!(
                    "{reason}\nthe rollback was interrupted: {second}"
                ));
            }
        };
        match self.set_status(status, Some(&reason)).await {
            Ok(()) => StackFault::Failed(format!("{reason}\n{sequel}")),
            Err(second) => StackFault::Aborted(format!("{reason}\n{second}")),
        }
    }

    async fn roll_back(&mut self, reason: &str) -> Result<u32, StackFault> {
        self.cluster
            .report_progress(&format!("{reason}; rolling back"));
        self.set_status(StackStatus::RollingBack, Some(reason))
            .await?;
        let number = self.state.current().map_or(0, |it| it.number);
        let goal = StackGoal {
            stack: self.state.revision(self.cluster, number).await?,
            source: StackGoalSource::Revision(number),
        };
        // These flags were given for the template's plan, which the user has seen.
        (self.options.adopt, self.options.delete_volumes) = (false, false);
        let plan = self.plan(&goal).await;
        if let Some((_, reason)) = plan.blockers.first() {
            return Err(StackFault::Failed(reason.clone()));
        }
        self.perform(plan.work).await.map(|()| number)
    }

    async fn perform(
        &mut self,
        stages: impl IntoIterator<Item = (StackPlanStage, Vec<(StackPlanWork, StackRecord)>)>,
    ) -> Result<(), StackFault> {
        for (_, mut work) in stages {
            // An update may free a route or a port for a new resource.
            work.sort_by_key(|(work, record)| {
                (
                    record.resource.kind,
                    *work == StackPlanWork::Write(ResourceWriteMode::Create),
                )
            });
            self.stage(work).await?;
        }
        Ok(())
    }

    fn failed(&self, record: &StackRecord, fault: StackFault) -> StackFault {
        let Resource { kind, name, .. } = &record.resource;
        match fault {
            StackFault::Failed(reason) => {
                StackFault::Failed(format!("{kind} {name}: {}", self.values.scrub(&reason)))
            }
            StackFault::Aborted(reason) => StackFault::Aborted(self.values.scrub(&reason)),
        }
    }

    /// A definition as it is sent.
    fn resolved(&self, record: &StackRecord) -> Result<Value, StackFault> {
        let spec = &record.resource.spec;
        let is_fact = |it: &Placeholder<'_>| matches!(it, Placeholder::Fact(_));
        let reason = match placeholder::all(spec)
            .into_iter()
            .find(|it| self.values.get(*it).is_none())
        {
            None => return Ok(self.values.resolve(spec)),
            Some(found) if is_fact(&found) => {
                format!("{found} has no value; it needs a running agent or framework")
            }
            Some(found) => format!("{found} has no value; apply the template with its inputs"),
        };
        Err(self.failed(record, StackFault::Failed(reason)))
    }

    async fn stage(
        &mut self,
        mut work: Vec<(StackPlanWork, StackRecord)>,
    ) -> Result<(), StackFault> {
        let writes = work
            .iter()
            .filter(|(work, _)| matches!(work, StackPlanWork::Write(_)));
        let unknown = &facts_in(writes.map(|(_, it)| &it.resource.spec))
            - &self.values.facts.keys().cloned().collect();
        self.learn(unknown).await;
        let mut intents = Vec::new();
        for (work, record) in &mut work {
            match work {
                StackPlanWork::Remove => record.phase = StackResourcePhase::Removing,
                StackPlanWork::Write(_) if record.resource.kind == StackResourceKind::Job => {
                    let reserved = self
                        .cluster
                        .reserve(&record.resource, &self.resolved(record)?)
                        .await;
                    record.clusters = reserved.map_err(|fault| self.failed(record, fault))?;
                }
                _ => {}
            }
            intents.push(match work {
                StackPlanWork::Forget => self.state.forget(&record.resource),
                _ => self.state.set(record.clone()),
            });
        }
        self.cluster.commit(intents).await?;
        work.retain(|(work, _)| !matches!(work, StackPlanWork::Save | StackPlanWork::Forget));
        for (work, record) in &work {
            let done = match work {
                StackPlanWork::Write(ResourceWriteMode::Suspend) => {
                    self.cluster
                        .write(ResourceWriteMode::Suspend, record, &Value::Null)
                        .await
                }
                StackPlanWork::Write(mode) => {
                    self.cluster
                        .write(*mode, record, &self.resolved(record)?)
                        .await
                }
                StackPlanWork::Remove => self.cluster.remove(record).await,
                _ => Ok(()),
            };
            done.map_err(|fault| self.failed(record, fault))?;
        }
        self.wait(work).await
    }

    /// Waits until each resource is healthy or gone, and stores that as it happens.
    async fn wait(
        &mut self,
        mut work: Vec<(StackPlanWork, StackRecord)>,
    ) -> Result<(), StackFault> {
        let (mut waited, mut watches) = (
            Duration::ZERO,
            BTreeMap::<StackResourceKey, ResourceHealthWatch>::new(),
        );
        let mut explain_at = EXPLAIN_TIME;
        while !work.is_empty() {
            let live = self
                .cluster
                .observe(&work.iter().map(|(_, it)| it).collect::<Vec<_>>())
                .await;
            let (mut ops, mut waiting, mut fault) = (Vec::new(), Vec::new(), None);
            for (action, record) in work {
                let (key, is_suspended) = (
                    record.resource.key(),
                    action == StackPlanWork::Write(ResourceWriteMode::Suspend),
                );
                let is_removed = record.phase == StackResourcePhase::Removing && !is_suspended;
                let health = match (live.unavailable.get(&key.0), live.resources.get(&key)) {
                    (Some(reason), _) => StackResourceHealth::Waiting(reason.clone()),
                    (None, None) if is_removed || is_suspended => StackResourceHealth::Ready,
                    (None, None) => StackResourceHealth::Failed(
                        "it was deleted outside the stack; apply again".to_owned(),
                    ),
                    (None, Some(it)) if is_suspended => it.health.clone(),
                    (None, Some(it)) if is_removed => leaving(key.0, it),
                    (None, Some(it)) => {
                        self.health(&record, it, watches.entry(key.clone()).or_default(), waited)
                    }
                };
                match health {
                    StackResourceHealth::Ready => {
                        let word = match key.0 {
                            _ if is_removed => "deleted",
                            _ if is_suspended => "scaled to 0",
                            StackResourceKind::Job => "finished",
                            _ => "ready",
                        };
                        self.cluster
                            .report_progress(&format!("{} {} is {word}", key.0, key.1));
                        let phase = if is_suspended {
                            StackResourcePhase::Kept
                        } else {
                            StackResourcePhase::Done
                        };
                        ops.push(if is_removed {
                            self.state.forget(&record.resource)
                        } else {
                            self.state.set(StackRecord { phase, ..record })
                        });
                    }
                    StackResourceHealth::Waiting(reason) => {
                        waiting.push((reason, (action, record)))
                    }
                    StackResourceHealth::Failed(reason) => {
                        fault =
                            fault.or_else(|| Some(self.failed(&record, StackFault::Failed(reason))))
                    }
                }
            }
            if !ops.is_empty() {
                self.cluster.commit(ops).await?;
            }
            fault.map_or(Ok(()), Err)?;
            if let Some((reason, (_, record))) = waiting.first() {
                if waited >= self.timeout {
                    let reason = self.explained(record, reason).await;
                    let reason = format!(
                        "gave up after {} s (--timeout): {reason}",
                        self.timeout.as_secs()
                    );
                    return Err(self.failed(record, StackFault::Failed(reason)));
                }
                if waited >= explain_at {
                    explain_at *= 4;
                    let reason = StackFault::Failed(self.explained(record, reason).await);
                    self.cluster.report_progress(&format!(
                        "still waiting for {}",
                        self.failed(record, reason)
                    ));
                }
                let others = if waiting.len() > 1 {
                    format!(" (and {} more)", waiting.len() - 1)
                } else {
                    String::new()
                };
                waited += self
                    .cluster
                    .pause(&format!(
                        "{}{others}",
                        self.failed(record, StackFault::Failed(reason.clone()))
                    ))
                    .await;
            }
            work = waiting.into_iter().map(|(_, it)| it).collect();
        }
        Ok(())
    }

    /// After a rollback it is too late to ask why.
    async fn explained(&mut self, record: &StackRecord, reason: &str) -> String {
        let lines = self.cluster.explain(record).await;
        [vec![reason.to_owned()], lines].concat().join("\n  ")
    }

    fn health(
        &self,
        record: &StackRecord,
        live: &Observed,
        watch: &mut ResourceHealthWatch,
        waited: Duration,
    ) -> StackResourceHealth {
        if record.resource.kind != StackResourceKind::App {
            return live.health.clone();
        }
        if live
            .failure
            .as_ref()
            .is_some_and(|task| watch.failures.insert(task.clone()))
            || live.health != StackResourceHealth::Ready
        {
            watch.ready_since = None;
        }
        match &live.health {
            StackResourceHealth::Waiting(reason) if watch.failures.len() >= FAILURES_MAX => {
                StackResourceHealth::Failed(format!("{FAILURES_MAX} tasks have failed: {reason}"))
            }
            StackResourceHealth::Ready
                if waited < *watch.ready_since.get_or_insert(waited) + SETTLE_TIME
                    && live.spec["instances"] != 0 =>
            {
                StackResourceHealth::Waiting("it has just started".to_owned())
            }
            StackResourceHealth::Ready => {
                let wanted = diff::aligned(&record.resource, &live.spec);
                let changes = diff::changes(&live.spec, &wanted, &wanted, &self.values);
                changes.first().map_or(StackResourceHealth::Ready, |it| {
                    StackResourceHealth::Failed(format!(
                        "its {} was changed or rolled back meanwhile",
                        it.path
                    ))
                })
            }
            other => other.clone(),
        }
    }
}

/// The health of a deletion, while the resource is still seen.
fn leaving(kind: StackResourceKind, live: &Observed) -> StackResourceHealth {
    match &live.health {
        // The history keeps a job.
        StackResourceHealth::Ready | StackResourceHealth::Failed(_)
            if kind == StackResourceKind::Job =>
        {
            StackResourceHealth::Ready
        }
        StackResourceHealth::Waiting(reason) | StackResourceHealth::Failed(reason) => {
            StackResourceHealth::Waiting(reason.clone())
        }
        StackResourceHealth::Ready => StackResourceHealth::Waiting("it is stopping".to_owned()),
    }
}

fn facts_in<'a>(specs: impl IntoIterator<Item = &'a Value>) -> BTreeSet<String> {
    let all = specs.into_iter().flat_map(placeholder::all);
    all.filter_map(|it| {
        if let Placeholder::Fact(key) = it {
            Some(key.to_owned())
        } else {
            None
        }
    })
    .collect()
}
