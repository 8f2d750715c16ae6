//! Steps the core in turns, and performs each step's effects once its records are durable.

use std::time::Duration;

use allotment_framework_sdk::runtime::{Framework, Input, InputOf, RequestId, StepOf};
use allotment_framework_sdk::store::limits::{Cause, LimitError};

use super::{FrameworkCrashPoint, ProcessEnvironment, STORE_RETRY, VirtualProcess};
use crate::TestEdge;
use crate::network::{index_below, paced};

/// The pause before a core is loaded again after a step without a request exceeded a limit.
const RELOAD_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Uncommitted<F: Framework> {
    request: Option<RequestId>,
    step: StepOf<F>,
}

impl<E: TestEdge> VirtualProcess<E> {
    pub(super) fn push(
        &mut self,
        input: InputOf<E::Framework>,
        world: &mut ProcessEnvironment<'_>,
    ) {
        let Some(running) = &mut self.running else {
            return;
        };
        let notices = E::annotate(&input, &running.session.executor_data());
        running
            .inputs
            .extend(notices.into_iter().map(Input::Notice));
        running.inputs.push(input);
        let network = &mut *world.network;
        (running.turn_at).get_or_insert_with(|| network.now + network.latency() / 4);
    }

    /// Steps what has arrived, if a turn, a notice or the core's deadline is due.
    pub(super) fn turn(&mut self, world: &mut ProcessEnvironment<'_>) {
        let now = world.network.now;
        let Some(running) = &mut self.running else {
            return;
        };
        let mut is_due = running.turn_at.is_some_and(|at| at <= now);
        while let Some(due) = running.notices.first_entry().filter(|it| *it.key() <= now) {
            (running.inputs).extend(due.remove().into_iter().map(Input::Notice));
            is_due = true;
        }
        if paced(running.core.next_deadline(), running.last_tick).is_some_and(|at| at <= now) {
            running.last_tick = now;
            running.inputs.push(Input::Tick);
            is_due = true;
        }
        if is_due {
            running.turn_at = None;
            // With limits, each request is a step of its own, so that it can be failed alone.
            let has_limits = self.storage.is_replicated();
            let request_of = |input: &InputOf<E::Framework>| match input {
                Input::Request(id, _) if has_limits => Some(*id),
                _ => None,
            };
            let mut inputs = std::mem::take(&mut running.inputs).into_iter().peekable();
            while let Some(first) = inputs.next() {
                let (request, mut batch) = (request_of(&first), vec![first]);
                let joins = |next: &_| request.is_none() && request_of(next).is_none();
                batch.extend(std::iter::from_fn(|| inputs.next_if(joins)));
                let steps = running.core.step_all(now, batch).into_iter();
                (running.uncommitted).extend(steps.map(|step| Uncommitted { request, step }));
            }
        }
        self.start_commit(world);
    }

    /// Starts the next commit, or performs the effects if there is nothing to write.
    fn start_commit(&mut self, world: &mut ProcessEnvironment<'_>) {
        let Some(running) = self.running.as_mut().filter(|it| it.commit.is_none()) else {
            return;
        };
        let steps = &mut running.uncommitted;
        if steps.iter().any(|it| !it.step.persist.is_empty()) {
            let at = world.network.now + world.network.latency();
            running.commit = Some((at, steps.len()));
        } else {
            let effects = steps.drain(..).flat_map(|it| it.step.then).collect();
            self.perform(effects, world);
        }
    }

    pub(super) fn finish_commit(&mut self, world: &mut ProcessEnvironment<'_>) {
        let (now, reaches_storage) = (world.network.now, self.reaches_storage(world));
        let Some(running) = &mut self.running else {
            return;
        };
        let Some((_, n_steps)) = running.commit.take_if(|(at, _)| *at <= now) else {
            return;
        };
        if !reaches_storage {
            running.commit = Some((now + STORE_RETRY, n_steps));
            return;
        }
        let grouped = running.uncommitted.drain(..n_steps).map(|it| {
            let records = Some(it.step.persist).filter(|records| !records.is_empty());
            let groups = records.map(|records| E::Framework::group(vec![records]));
            (it.request, groups.unwrap_or_default(), it.step.then)
        });
        let steps: Vec<_> = grouped.collect();
        let crash = self.planned_crash.take();
        let mut n_writable = steps.iter().map(|(_, groups, _)| groups.len()).sum();
        if matches!(crash, Some((FrameworkCrashPoint::DuringCommit, _))) {
            n_writable = index_below(&mut world.network.random, n_writable);
        }
        let (mut effects, mut rejection) = (Vec::new(), None);
        for (request, mut groups, then) in steps {
            groups.truncate(n_writable);
            n_writable -= groups.len();
            let cause = request.map_or(Cause::Background, |_| Cause::Request);
            if let Err(error) = self.storage.commit(groups, cause) {
                rejection = Some((request, error));
                break;
            }
            effects.extend(then);
        }
        if let Some((_, downtime)) = crash {
            return self.stop(Some(downtime), world);
        }
        self.perform(effects, world);
        if let Some((request, error)) = rejection {
            self.reload(request, error, world);
        }
    }

    /// Drops a core that is ahead of its storage.
    fn reload(
        &mut self,
        request: Option<RequestId>,
        error: LimitError,
        world: &mut ProcessEnvironment<'_>,
    ) {
        if let Some(response) = request.and_then(|id| self.responses.get_mut(&id)) {
            *response = Some(Err(error.into()));
        }
        let pause = request.map_or(RELOAD_PAUSE, |_| Duration::ZERO);
        self.stop(Some(pause), world);
    }

    fn perform(
        &mut self,
        effects: Vec<<E::Framework as Framework>::Effect>,
        world: &mut ProcessEnvironment<'_>,
    ) {
        for effect in effects {
            self.with_edge(world, |edge, context| edge.perform(effect, context));
        }
    }
}
