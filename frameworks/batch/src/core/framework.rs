//! The queue as a [`Framework`] of the SDK's runtime.

use allotment_framework_sdk::Event;
use allotment_framework_sdk::runtime::{
    self, Explanation, Framework, InputOf, Query, Start, StepOf,
};
use allotment_proto::allot::{JobSelection, JobSpec, SetAccountRequest, SubmitJobsRequest};
use allotment_types::{FrameworkId, TaskId, Timestamp};

use super::chirp::Chirp;
use super::job::JobKey;
use super::{Action, Answer, Core, Durable, Effect, Input, Record, Settings, Ticket};

/// The name of the call that changes the subscription's roles.
pub(super) const UPDATE_ROLES: &str = "UPDATE_FRAMEWORK";

/// A change that a caller requests. Each is the [`Input`] of the same name, without its ticket.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    /// [`Input::Reserve`].
    Reserve(u32),
    /// [`Input::Dismiss`].
    Dismiss(Vec<(JobKey, u64)>),
    /// [`Input::Submit`].
    Submit(SubmitJobsRequest),
    /// [`Input::Act`].
    Act {
        action: Action,
        selection: JobSelection,
        reason: Option<String>,
    },
    /// [`Input::Edit`].
    Edit(JobSelection, Box<JobSpec>),
    /// [`Input::SetAccount`].
    SetAccount(SetAccountRequest),
    /// [`Input::Chirp`].
    Chirp(TaskId, Chirp),
}

impl Request {
    fn into_input(self, ticket: Ticket) -> Input {
        match self {
            Self::Reserve(count) => Input::Reserve { ticket, count },
            Self::Dismiss(jobs) => Input::Dismiss { ticket, jobs },
            Self::Submit(request) => Input::Submit { ticket, request },
            Self::Act {
                action,
                selection,
                reason,
            } => Input::Act {
                ticket,
                action,
                selection,
                reason,
            },
            Self::Chirp(task, chirp) => Input::Chirp {
                ticket,
                task,
                chirp,
            },
            Self::SetAccount(request) => Input::SetAccount { ticket, request },
            Self::Edit(selection, changes) => Input::Edit {
                ticket,
                selection,
                changes,
            },
        }
    }
}

fn of_event(event: Event) -> Option<Input> {
    match event {
        Event::Subscribed { framework } => Some(Input::Subscribed(framework)),
        Event::Disconnected { .. } => Some(Input::Disconnected),
        Event::Offers(offers) => Some(Input::Offers(offers)),
        Event::Rescinded(offer) => Some(Input::Rescinded(offer)),
        Event::Update(update) => Some(Input::Update(update)),
        Event::AgentLost(agent) => Some(Input::AgentLost(agent)),
        Event::InverseOffers(asked) => Some(Input::InverseOffers(asked)),
        // Other calls are reconciled: tasks that were never launched come back as lost.
        Event::Rejected { call, .. } => (call == UPDATE_ROLES).then_some(Input::RolesRefused),
        // No job runs in a custom executor.
        Event::InverseRescinded(_) | Event::Executor { .. } | Event::Error(_) => None,
    }
}

impl Framework for Core {
    type Settings = Settings;
    type Stored = Durable;
    type Request = Request;
    type Response = Answer;
    type Notice = Input;
    type Record = Record;
    type Effect = Effect;

    fn load(settings: Settings, start: Start, durable: Durable) -> anyhow::Result<Self> {
        let Start { role, seed, now } = start;
        Ok(Self::recover(
            Settings {
                role,
                seed,
                ..settings
            },
            durable,
            now,
        ))
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.framework()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        let input = match input {
            runtime::Input::Event(event) => of_event(event),
            runtime::Input::Plan(plan) => Some(Input::Plan(plan)),
            runtime::Input::Request(ticket, request) => Some(request.into_input(ticket)),
            runtime::Input::Notice(input) => Some(input),
            runtime::Input::Removed(reason) => Some(Input::FrameworkEnded(reason)),
            runtime::Input::Tick => Some(Input::Tick),
            _ => None,
        };
        input
            .map(|input| Self::step(self, now, input))
            .unwrap_or_default()
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        Self::next_deadline(self)
    }

    /// Explains the clusters with held or idle jobs. The I/O layer adds the reasons, which depend
    /// on the agents, and the jobs in the history.
    fn explain(&mut self, _: Timestamp, query: &Query) -> Vec<Explanation> {
        let mut clusters = self.clusters();
        if let Some(subject) = &query.subject {
            clusters.retain(|cluster| subject.parse() == Ok(cluster.cluster));
        }
        let held = clusters.iter().map(|it| (it, "held", it.held));
        let idle = clusters.iter().map(|it| (it, "waiting", it.idle));
        let troubled = held.chain(idle).filter(|(_, _, count)| *count > 0);
        let explained = troubled.map(|(cluster, state, count)| Explanation {
            extent: format!("{count} of {}", count_jobs(cluster.total)),
            headline: format!("It has jobs that are {state}."),
            next: format!("Run `allot why {}` for details.", cluster.cluster),
            ..about_cluster(cluster.cluster, &cluster.batch_name, state)
        });
        explained.collect()
    }
}

/// `1 job`, `2 jobs`.
pub(crate) fn count_jobs(n: u32) -> String {
    format!("{n} job{}", if n == 1 { "" } else { "s" })
}

/// An explanation for a cluster, without its reason.
pub(crate) fn about_cluster(cluster: u32, batch_name: &str, state: &str) -> Explanation {
    Explanation {
        kind: "cluster".to_owned(),
        id: cluster.to_string(),
        name: match batch_name {
            "" => format!("cluster {cluster}"),
            name => name.to_owned(),
        },
        state: state.to_owned(),
        ..Explanation::default()
    }
}
