//! The queue as a [`Framework`] of the SDK's runtime.

use allotment_framework_sdk::Event;
use allotment_framework_sdk::runtime::{
    self, Explanation, Framework, InputOf, Query, Start, StepOf,
};
use allotment_proto::internal::allot::{
    JobSelection, JobSpec, SetAccountRequest, SubmitJobsRequest,
};
use allotment_types::{FrameworkId, TaskId, Timestamp};

use super::chirp::Chirp;
use super::job::JobKey;
use super::remote_files::FileLocation;
use super::{
    JobAction, QueueCore, QueueEffect, QueueInput, QueueRecord, QueueReply, QueueSettings,
    QueueTicket, StoredQueue,
};

/// The name of the call that changes the subscription's roles.
pub(super) const UPDATE_ROLES: &str = "UPDATE_FRAMEWORK";

/// A change that a caller requests. Each is the [`QueueInput`] of the same name, without its
/// ticket.
#[derive(Debug, Clone, PartialEq)]
pub enum QueueRequest {
    /// [`QueueInput::Reserve`].
    Reserve(u32),
    /// [`QueueInput::ReserveArray`].
    ReserveArray(u32),
    /// [`QueueInput::Dismiss`].
    Dismiss(Vec<(JobKey, u64)>),
    /// [`QueueInput::Submit`].
    Submit(SubmitJobsRequest),
    /// [`QueueInput::SubmitFrom`].
    SubmitFrom(SubmitJobsRequest, Vec<FileLocation>, Vec<JobKey>),
    /// [`QueueInput::Relocate`].
    Relocate(Vec<(u32, FileLocation)>),
    /// [`QueueInput::Act`].
    Act {
        action: JobAction,
        selection: JobSelection,
        reason: Option<String>,
    },
    /// [`QueueInput::Edit`].
    Edit(JobSelection, Box<JobSpec>),
    /// [`QueueInput::SetAccount`].
    SetAccount(SetAccountRequest),
    /// [`QueueInput::Schedule`].
    Schedule(super::schedules::ScheduleRequest),
    /// [`QueueInput::Chirp`].
    Chirp(TaskId, Chirp),
}

impl QueueRequest {
    fn into_input(self, ticket: QueueTicket) -> QueueInput {
        match self {
            Self::Reserve(count) => QueueInput::Reserve { ticket, count },
            Self::Dismiss(jobs) => QueueInput::Dismiss { ticket, jobs },
            Self::Submit(request) => QueueInput::Submit { ticket, request },
            Self::ReserveArray(n_jobs) => QueueInput::ReserveArray { ticket, n_jobs },
            Self::SubmitFrom(request, locations, failures) => QueueInput::SubmitFrom {
                ticket,
                request,
                locations,
                failures,
            },
            Self::Relocate(moves) => QueueInput::Relocate { ticket, moves },
            Self::Act {
                action,
                selection,
                reason,
            } => QueueInput::Act {
                ticket,
                action,
                selection,
                reason,
            },
            Self::Chirp(task, chirp) => QueueInput::Chirp {
                ticket,
                task,
                chirp,
            },
            Self::Schedule(request) => QueueInput::Schedule { ticket, request },
            Self::SetAccount(request) => QueueInput::SetAccount { ticket, request },
            Self::Edit(selection, changes) => QueueInput::Edit {
                ticket,
                selection,
                changes,
            },
        }
    }
}

fn input_from_event(event: Event) -> Option<QueueInput> {
    match event {
        Event::Subscribed { framework } => Some(QueueInput::Subscribed(framework)),
        Event::Disconnected { .. } => Some(QueueInput::Disconnected),
        Event::Offers(offers) => Some(QueueInput::Offers(offers)),
        Event::Rescinded(offer) => Some(QueueInput::Rescinded(offer)),
        Event::Update(update) => Some(QueueInput::Update(update)),
        Event::AgentLost(agent) => Some(QueueInput::AgentLost(agent)),
        Event::InverseOffers(inverse_offers) => Some(QueueInput::InverseOffers(inverse_offers)),
        // Other calls are reconciled: tasks that were never launched come back as lost.
        Event::Rejected { call, .. } => (call == UPDATE_ROLES).then_some(QueueInput::RolesRefused),
        // No job runs in a custom executor.
        Event::InverseRescinded(_) | Event::Executor { .. } | Event::Error(_) => None,
    }
}

impl Framework for QueueCore {
    type Settings = QueueSettings;
    type Stored = StoredQueue;
    type Request = QueueRequest;
    type Response = QueueReply;
    type Notice = QueueInput;
    type Record = QueueRecord;
    type Effect = QueueEffect;

    fn load(settings: QueueSettings, start: Start, durable: StoredQueue) -> anyhow::Result<Self> {
        let Start { role, seed, now } = start;
        Ok(Self::recover(
            QueueSettings {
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
            runtime::Input::Event(event) => input_from_event(event),
            runtime::Input::Plan(plan) => Some(QueueInput::Plan(plan)),
            runtime::Input::Request(ticket, request) => Some(request.into_input(ticket)),
            runtime::Input::Notice(input) => Some(input),
            runtime::Input::Removed(reason) => Some(QueueInput::FrameworkEnded(reason)),
            runtime::Input::Tick => Some(QueueInput::Tick),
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
    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        let mut clusters = self.clusters();
        if let Some(subject) = &query.subject {
            clusters.retain(|cluster| subject.parse() == Ok(cluster.cluster));
        }
        let held = clusters
            .iter()
            .map(|cluster_view| (cluster_view, "held", cluster_view.held));
        let idle = clusters
            .iter()
            .map(|cluster_view| (cluster_view, "waiting", cluster_view.idle));
        let mut n_undelivered = std::collections::BTreeMap::new();
        for key in self.undelivered() {
            *n_undelivered.entry(key.cluster).or_insert(0) += 1;
        }
        let undelivered = clusters
            .iter()
            .filter_map(|view| Some((view, "undelivered", *n_undelivered.get(&view.cluster)?)));
        let troubled = held
            .chain(idle)
            .chain(undelivered)
            .filter(|(_, _, count)| *count > 0);
        let explained = troubled.map(|(cluster, state, count)| Explanation {
            extent: format!("{count} of {}", count_jobs(cluster.total)),
            headline: format!("It has jobs that are {state}."),
            next: format!("Run `allot why {}` for details.", cluster.cluster),
            ..about_cluster(cluster.cluster, &cluster.batch_name, state)
        });
        let schedules = self.explain_schedules(now, query.subject.as_deref());
        explained.chain(schedules).collect()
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
