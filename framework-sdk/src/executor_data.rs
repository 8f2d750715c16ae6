//! Extra data of status updates: custom executors' data, container addresses and check results.
//!
//! This is Mesos' `TaskStatus.data` and `container_status`, kept separately from [`Update`] until
//! the update is acknowledged.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_proto::allot::{LaunchStep, LifecycleStatus};
use allotment_proto::mesos::CheckStatusInfo;
use allotment_types::TaskId;
use bytes::Bytes;

use crate::api::Update;
use crate::groups::Progress;

/// The extra data of unacknowledged updates, keyed by uuid. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ExecutorData {
    by_uuid: Arc<Mutex<BTreeMap<Bytes, UpdateAttachments>>>,
    by_task: Arc<Mutex<BTreeMap<TaskId, TrackedProgress>>>,
}

/// A task's latest lifecycle progress. It is keyed by task, because reconciliation updates have no
/// uuid.
#[derive(Debug)]
struct TrackedProgress {
    progress: Progress,
    /// The uuid of its terminal update.
    last_update: Option<Bytes>,
}

#[derive(Debug, Default)]
struct UpdateAttachments {
    data: Option<Bytes>,
    addresses: Vec<IpAddr>,
    check: Option<CheckStatusInfo>,
    failed_step: Option<LaunchStep>,
}

impl ExecutorData {
    /// The data that the executor sent with this update, until it is acknowledged. `None` if it
    /// sent none, and for updates from the master.
    pub fn of(&self, update: &Update) -> Option<Bytes> {
        self.attachments().get(update.uuid.as_ref()?)?.data.clone()
    }

    /// The task's IP addresses, as long as the update is not acknowledged. On the host's network,
    /// that is the agent's address. Updates that the master made have none.
    pub fn addresses(&self, update: &Update) -> Vec<IpAddr> {
        let attachments = self.attachments();
        let attached = update.uuid.as_ref().and_then(|uuid| attachments.get(uuid));
        attached.map_or_else(Vec::new, |attached| attached.addresses.clone())
    }

    /// The latest result of the task's check, until the update is acknowledged.
    pub fn check(&self, update: &Update) -> Option<CheckStatusInfo> {
        self.attachments().get(update.uuid.as_ref()?)?.check
    }

    /// The step at which the launch failed, as long as the update is not acknowledged.
    pub fn failed_step(&self, update: &Update) -> Option<LaunchStep> {
        self.attachments().get(update.uuid.as_ref()?)?.failed_step
    }

    /// The latest progress of a task with a lifecycle, until its terminal update is acknowledged.
    pub fn progress(&self, task: &TaskId) -> Option<Progress> {
        Some(self.tracked().get(task)?.progress.clone())
    }

    pub(crate) fn track(
        &self,
        update: &Update,
        status: Option<LifecycleStatus>,
        address: Option<IpAddr>,
    ) {
        let mut tracked = self.tracked();
        let previous = tracked.remove(&update.task);
        let TrackedProgress {
            progress,
            last_update,
        } = match (status, previous) {
            (Some(new), Some(previous)) if new.sequence < previous.progress.status.sequence => {
                previous
            }
            (Some(status), previous) => TrackedProgress {
                progress: Progress { status, address },
                last_update: previous.and_then(|previous| previous.last_update),
            },
            (None, Some(previous)) if !update.is_terminal() => previous,
            (None, _) => return,
        };
        let uuid = update.uuid.as_deref().filter(|_| update.is_terminal());
        let last_update = uuid.map(Bytes::copy_from_slice).or(last_update);
        let entry = TrackedProgress {
            progress,
            last_update,
        };
        tracked.insert(update.task.clone(), entry);
    }

    pub(crate) fn insert(
        &self,
        update: &Update,
        data: Option<Bytes>,
        addresses: Vec<IpAddr>,
        check: Option<CheckStatusInfo>,
        failed_step: Option<LaunchStep>,
    ) {
        let data = data.filter(|data| !data.is_empty());
        if let Some(uuid) = &update.uuid
            && (data.is_some() || !addresses.is_empty() || check.is_some() || failed_step.is_some())
        {
            // Copies: slices would keep the whole received message alive.
            let data = data.map(|data| Bytes::copy_from_slice(&data));
            let uuid = Bytes::copy_from_slice(uuid);
            self.attachments().insert(
                uuid,
                UpdateAttachments {
                    data,
                    addresses,
                    check,
                    failed_step,
                },
            );
        }
    }

    pub(crate) fn forget(&self, task: &TaskId, uuid: &Bytes) {
        self.attachments().remove(uuid);
        let mut tracked = self.tracked();
        if tracked
            .get(task)
            .and_then(|entry| entry.last_update.as_ref())
            == Some(uuid)
        {
            tracked.remove(task);
        }
    }

    fn tracked(&self) -> MutexGuard<'_, BTreeMap<TaskId, TrackedProgress>> {
        self.by_task.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn attachments(&self) -> MutexGuard<'_, BTreeMap<Bytes, UpdateAttachments>> {
        // Each change is atomic, so the map is valid even after a panic.
        self.by_uuid.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
