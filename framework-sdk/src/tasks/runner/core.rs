//! The runner's pure core: keyed tasks whose outcomes are kept until the run is finished.
//!
//! Stored format 1: `current-run` is the number of the current run, and all other keys start with
//! `run-NUMBER/`. One write therefore ends a run. Outcomes are at `run-NUMBER/outcome/KEY`.

use std::collections::BTreeMap;

use allotment_types::{Effects, FrameworkId, TaskId, Timestamp};

use crate::api::Call;
use crate::runtime::{
    Action, Entries, Explanation, Framework, Input, InputOf, KeyValue, Query, RequestId, Start,
    StepOf,
};
use crate::store::{Singleton, Table};
use crate::tasks::explain::explain_outcome;
use crate::tasks::{KeyedTask, KeyedTasks, SubmitError, TaskOutcome};

pub(super) const RUN_KEY: &str = "current-run";
pub(super) const RUN: Singleton<u64> = Singleton::new(RUN_KEY);
const OUTCOMES: Table<String, TaskOutcome> = Table::new("outcome/");

#[derive(Debug, Clone)]
pub(super) enum RunnerRequest {
    /// Answered with the task's outcome.
    Run(Box<KeyedTask>),
    Cancel(String),
    /// Drops a key's outcome if it is that of this attempt, so that the task can run again.
    Forget(String, TaskId),
    Finish,
}

pub(super) type RunnerResponse = Result<Option<TaskOutcome>, SubmitError>;

#[derive(Debug)]
pub(super) struct RunnerCore {
    run: u64,
    pub(super) tasks: KeyedTasks,
    outcomes: BTreeMap<String, TaskOutcome>,
    /// The fingerprint of each key that this process has asked for.
    requested: BTreeMap<String, String>,
    waiters: BTreeMap<String, Vec<RequestId>>,
    /// The keys of earlier runs, which a crash has left behind.
    leftovers: Vec<String>,
    is_finished: bool,
    out: StepOf<Self>,
}

fn prefix(run: u64) -> String {
    format!("run-{run}/")
}

fn stored_len(outcome: &TaskOutcome) -> usize {
    crate::store::fence::len_of(&Vec::from_iter(OUTCOMES.put(&outcome.key, outcome)))
}

impl Framework for RunnerCore {
    type Settings = ();
    type Stored = Entries;
    type Request = RunnerRequest;
    type Response = RunnerResponse;
    type Notice = ();
    type Record = KeyValue;
    type Effect = Action<RunnerResponse>;

    fn load((): (), start: Start, stored: Entries) -> anyhow::Result<Self> {
        let run = RUN.read(&stored)?.unwrap_or(0);
        let (mut current, mut leftovers) = (Vec::new(), Vec::new());
        for (key, value) in stored {
            match key.strip_prefix(&prefix(run)) {
                Some(key) => current.push((key.to_owned(), value)),
                None if key.starts_with("run-") => leftovers.push(key),
                None if key == RUN_KEY => {}
                None => anyhow::bail!(
                    "another kind of framework stores the key {key:?} under this name; choose \
                     another name"
                ),
            }
        }
        let mut tasks = KeyedTasks::load(&start, &mut current)?;
        let outcomes = OUTCOMES.read(&current)?;
        tasks.table.stored_len += outcomes.values().map(stored_len).sum::<usize>();
        Ok(Self {
            run,
            tasks,
            outcomes,
            requested: BTreeMap::new(),
            waiters: BTreeMap::new(),
            leftovers,
            is_finished: false,
            out: Effects::none(),
        })
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.tasks.framework_id()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        let mut combined = Effects::none();
        (self.step_all(now, vec![input]).into_iter()).for_each(|step| combined.append(step));
        combined
    }

    /// Each input is one atomic group, and the demand is stated once.
    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        let mut steps: Vec<_> = self.leftovers.drain(..).map(deletion).collect();
        for input in inputs {
            if self.is_finished {
                break;
            }
            match self.tasks.receive(now, input) {
                Some(Input::Request(id, RunnerRequest::Finish)) => self.finish(id, &mut steps),
                Some(Input::Request(id, request)) => self.on_request(id, request),
                _ => {}
            }
            steps.extend(self.end_step());
        }
        if !self.is_finished {
            self.out = self.tasks.finish_turn();
            steps.extend(self.end_step());
        }
        steps
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.tasks.next_deadline().filter(|_| !self.is_finished)
    }

    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        match (query.subject.as_ref()).and_then(|key| self.outcomes.get(key)) {
            Some(outcome) => vec![explain_outcome("task", outcome)],
            None => self.tasks.explain(now, query),
        }
    }
}

fn deletion(key: String) -> StepOf<RunnerCore> {
    Effects {
        persist: vec![(key, None)],
        then: Vec::new(),
    }
}

impl RunnerCore {
    fn on_request(&mut self, id: RequestId, request: RunnerRequest) {
        let response = match request {
            RunnerRequest::Run(task) => match self.on_run(*task) {
                Ok(key) if !self.outcomes.contains_key(&key) => {
                    return self.waiters.entry(key).or_default().push(id);
                }
                result => result.map(|key| self.outcomes.get(&key).cloned()),
            },
            RunnerRequest::Cancel(key) => {
                self.tasks.cancel(&key);
                Ok(None)
            }
            RunnerRequest::Forget(key, task) => {
                let last = self.outcomes.get(&key).map(|it| &it.last_attempt);
                if last.is_some_and(|last| last.as_ref().is_some_and(|it| it.task == task)) {
                    self.forget(&key);
                }
                Ok(None)
            }
            RunnerRequest::Finish => Ok(None),
        };
        self.out.then.push(Action::Respond(id, response));
    }

    /// Submits a task unless it has an outcome, and returns its key. A different definition that an
    /// earlier process left under the key is replaced, because the program or its input has
    /// changed.
    fn on_run(&mut self, task: KeyedTask) -> Result<String, SubmitError> {
        let (key, fingerprint) = (task.key.clone(), task.fingerprint());
        if self
            .requested
            .get(&key)
            .is_some_and(|it| *it != fingerprint)
        {
            return Err(SubmitError::KeyInUse(key));
        }
        if (self.outcomes.get(&key)).is_none_or(|it| it.fingerprint != fingerprint) {
            if self.tasks.get(&key) != Some(&task) {
                self.tasks.replace(task)?;
            }
            self.forget(&key);
        }
        self.requested.insert(key.clone(), fingerprint);
        Ok(key)
    }

    fn forget(&mut self, key: &String) {
        if let Some(outcome) = self.outcomes.remove(key) {
            self.tasks.table.stored_len -= stored_len(&outcome);
            self.out.persist.push(OUTCOMES.delete(key));
        }
    }

    /// Stores and delivers the new outcomes, and returns the step.
    fn end_step(&mut self) -> Option<StepOf<Self>> {
        while let Some(outcome) = self.tasks.next_outcome().filter(|_| !self.is_finished) {
            self.out
                .persist
                .extend(OUTCOMES.put(&outcome.key, &outcome));
            self.tasks.table.stored_len += stored_len(&outcome);
            for id in self.waiters.remove(&outcome.key).into_iter().flatten() {
                (self.out.then).push(Action::Respond(id, Ok(Some(outcome.clone()))));
            }
            self.outcomes.insert(outcome.key.clone(), outcome);
        }
        let mut step = std::mem::take(&mut self.out);
        step.persist.extend(self.tasks.take_records());
        for (key, _) in &mut step.persist {
            key.insert_str(0, &prefix(self.run));
        }
        (!step.is_empty() && !self.is_finished).then_some(step)
    }

    /// Ends the run with one write, deletes its records, and removes the framework with its tasks.
    fn finish(&mut self, id: RequestId, steps: &mut Vec<StepOf<Self>>) {
        self.is_finished = true;
        steps.push(Effects {
            persist: Vec::from_iter(RUN.put(&(self.run + 1))),
            then: Vec::new(),
        });
        let outcomes = self.outcomes.keys().map(|key| OUTCOMES.delete(key).0);
        let keys = outcomes.chain(self.tasks.table.stored_keys());
        steps.extend(keys.map(|key| deletion(prefix(self.run) + &key)));
        steps.push(Effects {
            persist: Vec::new(),
            then: vec![Call::Teardown.into(), Action::Respond(id, Ok(None))],
        });
    }
}
