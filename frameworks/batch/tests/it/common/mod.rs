//! A test harness for the queue. Each step is one input and advances time by one second.
//!
//! A [`ClusterQueue`] gets its offers and updates from the real master and agents. A plain
//! [`TestQueue`] has no master, and gets exactly the inputs that its test builds.

mod in_cluster;

use allotment_batch::internal::core::job::JobKey;
use allotment_batch::internal::core::{
    FinishedJob, JobAction, OutputTransfer, QueueCore, QueueEffect, QueueEffects, QueueInput,
    QueueRecord, QueueReply, QueueSettings, StoredQueue,
};
use allotment_batch::internal::store::QueueStore;
use allotment_batch::internal::submit::{
    self, LocalSubmitEnvironment, Submission, SubmitFileError,
};
use allotment_framework_sdk::api::{Reason, Source, TaskState};
use allotment_framework_sdk::{Call, Offer, Task, Update};
use allotment_proto::internal::allot::{
    ClusterSubmission, JobSelection, JobSpec, ProcRun, SandboxFile, SandboxSummary,
    SubmitJobsRequest, TaskExit,
};
use allotment_types::{AgentId, FrameworkId, OfferId, Role, TaskId, Timestamp};
use bytes::Bytes;

pub(crate) use self::in_cluster::ClusterQueue;

/// An empty directory that lasts as long as this test. A submission examines the files that it names.
pub(crate) fn submit_directory() -> String {
    thread_local! {
        static DIRECTORY: tempfile::TempDir = tempfile::tempdir().unwrap();
    }
    DIRECTORY.with(|it| it.path().display().to_string())
}

/// Expands a submit file in [`submit_directory`].
pub(crate) fn expand_as(
    owner: &str,
    cluster: u32,
    text: &str,
) -> Result<Submission, SubmitFileError> {
    let machine =
        LocalSubmitEnvironment::new(submit_directory().into(), jiff::Timestamp::UNIX_EPOCH);
    submit::expand(text, "job.sub", owner, cluster, &machine)
}

pub(crate) fn settings() -> QueueSettings {
    QueueSettings {
        order: allotment_batch::internal::core::JobOrder::FairShare,
        hostname: "here".to_owned(),
        default_memory_mib: 128,
        queue_max: 10_000,
        zone: jiff::tz::TimeZone::UTC,
        seed: 7,
        spool_dir: "/kept".to_owned(),
        maps: allotment_classads::UserMaps::default(),
        role: Role::star(),
        container_user: Some("1000:1000".to_owned()),
        limits: [("db".to_owned(), 2000)].into(),
        unreachable_grace: std::time::Duration::from_secs(60),
        sharing: allotment_batch::internal::core::sharing::FileSharing::default(),
    }
}

pub(crate) fn key(cluster: u32, proc: u32) -> JobKey {
    JobKey { cluster, proc }
}

pub(crate) fn framework() -> FrameworkId {
    "F1".parse().unwrap()
}

/// `/bin/true` in `/home`.
pub(crate) fn spec() -> JobSpec {
    JobSpec {
        executable: Some("/bin/true".to_owned()),
        initial_dir: Some("/home".to_owned()),
        ..JobSpec::default()
    }
}

pub(crate) fn cluster(template: JobSpec, count: u32) -> SubmitJobsRequest {
    SubmitJobsRequest {
        clusters: vec![ClusterSubmission {
            cluster: None,
            owner: "u".to_owned(),
            batch_name: String::new(),
            template,
            tables: Vec::new(),
            procs: vec![ProcRun {
                count,
                changes: None,
            }],
        }],
    }
}

pub(crate) fn offer(n: u32, agent: &str, resources: &str) -> Offer {
    Offer {
        id: OfferId::parse(&format!("O{n}")).unwrap(),
        agent: AgentId::parse(agent).unwrap(),
        hostname: "here".to_owned(),
        agent_url: "http://10.0.0.1:5051".to_owned(),
        role: Role::star(),
        resources: resources.parse().unwrap(),
        attributes: Vec::new(),
        domain: None,
        unavailability: None,
    }
}

pub(crate) fn update(task: &TaskId, state: TaskState) -> Update {
    Update {
        task: task.clone(),
        agent: Some("A1".parse().unwrap()),
        state,
        message: None,
        reason: None,
        source: Source::Executor,
        exit: None,
        sandbox: None,
        healthy: None,
        timestamp: 0.0,
        uuid: Some(Bytes::from_static(b"0123456789abcdef")),
    }
}

pub(crate) fn exited(task: &TaskId, code: i32) -> Update {
    let state = if code == 0 {
        TaskState::TaskFinished
    } else {
        TaskState::TaskFailed
    };
    Update {
        exit: Some(TaskExit {
            code: Some(code),
            ..TaskExit::default()
        }),
        sandbox: Some(SandboxSummary::default()),
        ..update(task, state)
    }
}

pub(crate) fn files(names: &[(&str, u64)]) -> SandboxSummary {
    SandboxSummary {
        stdout_bytes: 5,
        stderr_bytes: 0,
        files: names
            .iter()
            .map(|(name, size)| SandboxFile {
                name: (*name).to_owned(),
                size_bytes: *size,
            })
            .collect(),
        truncated: false,
    }
}

/// The queue's core, alone or in a cluster.
pub(crate) trait QueueDriver {
    fn core(&self) -> &QueueCore;
    fn drive(&mut self, now: Timestamp, input: QueueInput) -> QueueEffects;
}

impl QueueDriver for QueueCore {
    fn core(&self) -> &QueueCore {
        self
    }

    fn drive(&mut self, now: Timestamp, input: QueueInput) -> QueueEffects {
        self.step(now, input)
    }
}

/// The queue under test.
pub(crate) struct TestQueue<D = QueueCore> {
    pub(crate) core: D,
    pub(crate) now: Timestamp,
    pub(crate) effects: QueueEffects,
    offers: u32,
}

impl TestQueue {
    pub(crate) fn new() -> Self {
        let mut queue = Self::with(settings(), StoredQueue::default());
        queue.effects = QueueEffects::none();
        queue
    }

    /// A queue that recovers from `durable`, with the effects of its subscription.
    pub(crate) fn with(settings: QueueSettings, durable: StoredQueue) -> Self {
        let now = Timestamp::from_secs(1_000_000_000);
        let mut queue = Self {
            core: QueueCore::recover(settings, durable, now),
            now,
            effects: QueueEffects::none(),
            offers: 0,
        };
        queue.step(QueueInput::Subscribed(framework()));
        queue
    }

    /// Stores all records so far in `directory`, and restarts the queue from it.
    pub(crate) fn restart(&mut self, directory: &std::path::Path, settings: QueueSettings) {
        *self = Self::with(settings, self.store_and_load(directory));
    }

    /// Makes an offer and returns the tasks that are launched on it.
    pub(crate) fn offer(&mut self, resources: &str) -> Vec<Task> {
        self.offers += 1;
        self.step(QueueInput::Offers(vec![offer(
            self.offers,
            "A1",
            resources,
        )]));
        self.launched()
    }

    pub(crate) fn update(&mut self, update: Update) -> &mut Self {
        self.step(QueueInput::Update(update))
    }
}

impl<D: QueueDriver> TestQueue<D> {
    fn store_and_load(&mut self, directory: &std::path::Path) -> StoredQueue {
        let (mut store, _) = QueueStore::open(directory, 100).unwrap();
        let mut records = std::mem::take(&mut self.effects.persist);
        records.retain(|record| !matches!(record, QueueRecord::Log { .. }));
        records.push(QueueRecord::Framework(
            self.core.core().framework().cloned(),
        ));
        store.commit(records).unwrap();
        drop(store);
        QueueStore::open(directory, 100).unwrap().1
    }

    /// The numbers of the events that were logged so far. The records are not consumed.
    pub(crate) fn events(&self) -> String {
        let texts = self
            .effects
            .persist
            .iter()
            .filter_map(|record| match record {
                QueueRecord::Log { text, .. } => Some(text),
                _ => None,
            });
        let events = texts.flat_map(|text| text.split_terminator("...\n"));
        events
            .map(|event| &event[..3])
            .collect::<Vec<_>>()
            .join(" ")
    }

    pub(crate) fn step(&mut self, input: QueueInput) -> &mut Self {
        self.now = self.now + std::time::Duration::from_secs(1);
        let effects = self.core.drive(self.now, input);
        self.effects.append(effects);
        self
    }

    pub(crate) fn submit(&mut self, template: JobSpec, count: u32) -> &mut Self {
        self.step(QueueInput::Submit {
            ticket: 0,
            request: cluster(template, count),
        })
    }

    pub(crate) fn act(&mut self, action: JobAction, clusters: &[u32]) -> &mut Self {
        self.step(QueueInput::Act {
            ticket: 1,
            action,
            selection: JobSelection {
                clusters: clusters.to_vec(),
                ..JobSelection::default()
            },
            reason: None,
        })
    }

    /// Takes the calls that were made since this was last called.
    pub(crate) fn calls(&mut self) -> Vec<Call> {
        let mut calls = Vec::new();
        self.effects.then.retain(|effect| match effect {
            QueueEffect::Call(call) | QueueEffect::CallWith(call, _) => {
                calls.push(call.clone());
                false
            }
            _ => true,
        });
        calls
    }

    pub(crate) fn launched(&mut self) -> Vec<Task> {
        let calls = self.calls();
        let accepted = calls.into_iter().filter_map(|call| match call {
            Call::Accept { tasks, .. } => Some(tasks),
            _ => None,
        });
        accepted.flatten().collect()
    }

    pub(crate) fn transfers(&mut self) -> Vec<OutputTransfer> {
        let mut found = Vec::new();
        self.effects.then.retain(|effect| match effect {
            QueueEffect::Transfer(transfer) => {
                found.push((**transfer).clone());
                false
            }
            _ => true,
        });
        found
    }

    pub(crate) fn ended(&mut self) -> Vec<FinishedJob> {
        let mut found = Vec::new();
        self.effects.then.retain(|effect| match effect {
            QueueEffect::Ended(ended) => {
                found.push(*ended);
                false
            }
            _ => true,
        });
        found
    }

    pub(crate) fn answers(&mut self) -> Vec<QueueReply> {
        let mut found = Vec::new();
        self.effects.then.retain(|effect| match effect {
            QueueEffect::Reply(_, answer) => {
                found.push(answer.clone());
                false
            }
            _ => true,
        });
        found
    }

    /// Takes the event-log text that was written since this was last called.
    pub(crate) fn logged(&mut self) -> String {
        let mut text = String::new();
        for record in std::mem::take(&mut self.effects.persist) {
            if let QueueRecord::Log { text: more, .. } = record {
                text.push_str(&more);
            }
        }
        text
    }

    pub(crate) fn state(&self, cluster: u32, proc: u32) -> String {
        let view = self.core.core().show(key(cluster, proc));
        view.map_or_else(|| "gone".to_owned(), |view| view.state)
    }
}

pub(crate) fn lost(task: &TaskId, reason: Reason) -> Update {
    Update {
        reason: Some(reason),
        message: Some("the agent went away".to_owned()),
        source: Source::Master,
        uuid: None,
        ..update(task, TaskState::TaskLost)
    }
}
