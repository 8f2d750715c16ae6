//! Recently completed tasks and executors, for the operator API. They are not checkpointed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use allotment_proto::mesos::FrameworkInfo;
use allotment_types::FrameworkId;
use prost::Message as _;

use super::executor::AgentExecutor;
use super::task::AgentTask;
use super::{AgentCore, ListedExecutor, ListedTask};

/// How many tasks and executors are kept.
const ENTRIES_MAX: usize = 1000;
/// How many bytes of descriptions are kept.
const LEN_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct CompletedHistory {
    /// Oldest first, each with its size.
    entries: VecDeque<(CompletedEntry, usize)>,
    len: usize,
    /// The frameworks of the entries, each with its number of entries.
    frameworks: BTreeMap<FrameworkId, (FrameworkInfo, usize)>,
}

#[derive(Debug)]
enum CompletedEntry {
    Task(Arc<ListedTask>),
    Executor(Arc<ListedExecutor>),
}

impl CompletedEntry {
    fn framework(&self) -> &FrameworkId {
        match self {
            Self::Task(task) => &task.executor_run.framework,
            Self::Executor(executor) => &executor.executor_run.framework,
        }
    }
}

impl CompletedHistory {
    fn add(&mut self, entry: CompletedEntry, framework: &FrameworkInfo) {
        let len = framework.encoded_len()
            + match &entry {
                CompletedEntry::Task(task) => task.name.len() + task.details.len(),
                CompletedEntry::Executor(executor) => executor.info.encoded_len(),
            };
        if len > LEN_MAX {
            return;
        }
        let framework_entry = self.frameworks.entry(entry.framework().clone());
        let (info, n_entries) = framework_entry.or_default();
        if info != framework {
            info.clone_from(framework);
        }
        *n_entries += 1;
        self.len += len;
        self.entries.push_back((entry, len));
        while (self.entries.len() > ENTRIES_MAX || self.len > LEN_MAX)
            && let Some((oldest, len)) = self.entries.pop_front()
        {
            self.len -= len;
            if let Some((_, n_entries)) = self.frameworks.get_mut(oldest.framework()) {
                *n_entries -= 1;
                if *n_entries == 0 {
                    self.frameworks.remove(oldest.framework());
                }
            }
        }
    }

    pub(super) fn frameworks(&self) -> impl Iterator<Item = (&FrameworkId, &FrameworkInfo)> {
        self.frameworks.iter().map(|(id, (info, _))| (id, info))
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = Arc<ListedTask>> {
        self.entries.iter().filter_map(|(entry, _)| match entry {
            CompletedEntry::Task(task) => Some(Arc::clone(task)),
            CompletedEntry::Executor(_) => None,
        })
    }

    pub(super) fn executors(&self) -> impl Iterator<Item = Arc<ListedExecutor>> {
        self.entries.iter().filter_map(|(entry, _)| match entry {
            CompletedEntry::Executor(executor) => Some(Arc::clone(executor)),
            CompletedEntry::Task(_) => None,
        })
    }
}

impl AgentCore {
    /// Records a task whose terminal update was acknowledged, while its framework is still known.
    pub(super) fn record_completed_task(&mut self, task: &AgentTask) {
        if let Some(framework) = self.frameworks.get(task.framework())
            && let Some(listed) = task.listed(&framework.info, self.started)
        {
            self.history
                .add(CompletedEntry::Task(Arc::new(listed)), &framework.info);
        }
    }

    /// Records an executor that has exited, while its framework is still known.
    pub(super) fn record_completed_executor(&mut self, executor: &AgentExecutor) {
        if let Some(framework) = self.frameworks.get(&executor.framework) {
            let listed = ListedExecutor {
                is_completed: true,
                ..executor.listed(&framework.info)
            };
            self.history
                .add(CompletedEntry::Executor(Arc::new(listed)), &framework.info);
        }
    }
}
