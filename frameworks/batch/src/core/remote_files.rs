//! Clusters whose files are *remote*: on a machine that the leader does not see.
//!
//! The leader reaches them through that machine's replica. While the replica is *disconnected*,
//! their idle jobs are *parked*: they stay idle, but are neither matched nor reported as demand.
//! The output of a run that ends meanwhile is *kept* in the spool. The job then holds no task, and
//! completes when the output is *delivered*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_types::{TaskId, Timestamp};

use super::job::{ActiveRun, BatchJob, BatchJobState, JobCluster, JobKey, KeptOutput};
use super::record::{QueueRecord, StoredCluster};
use super::submit_machine::{SubmitMachine, names_files};
use super::{OutputRoute, OutputTransfer, QueueCore, QueueEffect, QueueReply, QueueTicket};

/// Where the files of a cluster are.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FileLocation {
    /// `None` for a spooled cluster, whose files are wherever the queue is.
    pub machine: Option<SubmitMachine>,
    /// Whether the leader does not see them.
    pub is_remote: bool,
}

#[derive(Debug, Default)]
pub(super) struct RemoteFiles {
    pub(super) clusters: BTreeSet<u32>,
    /// The runs whose output waits for delivery.
    pub(super) kept: BTreeMap<TaskId, JobKey>,
    /// The machines whose replicas serve their files.
    connected: Vec<SubmitMachine>,
}

impl RemoteFiles {
    /// Whether the leader can reach the files of a cluster in no way.
    pub(super) fn is_disconnected(&self, id: u32, cluster: &JobCluster) -> bool {
        let is_connected = |machine| self.connected.iter().any(|it| it.is_same(machine));
        self.clusters.contains(&id) && !cluster.machine.as_deref().is_some_and(is_connected)
    }
}

/// Whether the jobs of a cluster, as submitted, need their submit machine to start.
pub(super) fn needs_machine(cluster: &JobCluster) -> bool {
    let template = &cluster.template;
    let mut specs = std::iter::once(template).chain(cluster.descriptions());
    specs.any(|spec| names_files(template, spec))
}

impl QueueCore {
    /// An unfinished cluster.
    pub fn cluster(&self, id: u32) -> Option<&JobCluster> {
        self.clusters.get(&id)
    }

    /// The unfinished clusters.
    pub fn unfinished_clusters(&self) -> impl Iterator<Item = (u32, &JobCluster)> {
        self.clusters.iter().map(|(id, cluster)| (*id, cluster))
    }

    /// The machine with the files of a cluster, if they are remote.
    pub fn remote_machine(&self, id: u32) -> Option<&Arc<SubmitMachine>> {
        let id = self.remote.clusters.get(&id)?;
        self.clusters.get(id)?.machine.as_ref()
    }

    /// The clusters whose files are remote, with their machines.
    pub fn remote_clusters(&self) -> impl Iterator<Item = (u32, &Arc<SubmitMachine>)> {
        let ids = self.remote.clusters.iter();
        ids.filter_map(|id| Some((*id, self.remote_machine(*id)?)))
    }

    /// The machine that a job waits for, to start or to deliver its output.
    pub fn awaited_machine(&self, key: JobKey) -> Option<&Arc<SubmitMachine>> {
        let machine = self.remote_machine(key.cluster)?;
        let waits = match &self.jobs.get(&key)?.state {
            BatchJobState::Idle => self.idle.is_parked(key.cluster),
            BatchJobState::Running(running) => running.kept == KeptOutput::Complete,
            BatchJobState::Held { .. } => false,
        };
        (waits && self.is_disconnected(key.cluster)).then_some(machine)
    }

    /// The jobs that wait for a machine.
    pub(crate) fn awaiting_jobs(&self) -> impl Iterator<Item = (JobKey, &Arc<SubmitMachine>)> {
        let jobs = self.disconnected_clusters().flat_map(|id| self.jobs_of(id));
        jobs.filter_map(|key| Some((key, self.awaited_machine(key)?)))
    }

    fn is_disconnected(&self, id: u32) -> bool {
        (self.clusters.get(&id)).is_some_and(|cluster| self.remote.is_disconnected(id, cluster))
    }

    fn disconnected_clusters(&self) -> impl Iterator<Item = u32> {
        (self.remote.clusters.iter().copied()).filter(|id| self.is_disconnected(*id))
    }

    /// Sets the machines whose replicas serve their files. The next step returns the effects.
    pub fn set_connected_machines(&mut self, machines: Vec<SubmitMachine>) {
        let before = BTreeSet::from_iter(self.disconnected_clusters());
        self.remote.connected = machines;
        let after = BTreeSet::from_iter(self.disconnected_clusters());
        for id in before.symmetric_difference(&after) {
            self.on_reachability_changed(*id);
        }
    }

    /// Notes that a run has lost its input with its submit machine. Its failure will requeue the job
    /// instead of holding it.
    pub fn on_input_interrupted(&mut self, task: &TaskId) {
        let job = self.tasks.get(task).and_then(|key| self.jobs.get_mut(key));
        if let Some(running) = job.and_then(BatchJob::running_mut) {
            running.is_inherited = true;
        }
    }

    /// Idle jobs that wait for their files.
    pub fn n_parked(&self) -> usize {
        self.idle.n_parked()
    }

    /// Jobs whose output waits for delivery.
    pub fn undelivered(&self) -> impl ExactSizeIterator<Item = JobKey> {
        self.remote.kept.values().copied()
    }

    /// Handles clusters whose machine has turned out to share its files with the leader.
    pub(super) fn on_files_found(&mut self, found: &[(u32, Arc<SubmitMachine>)]) {
        for (id, machine) in found {
            // The cluster may have been relocated since the check began.
            if self.remote_machine(*id) == Some(machine) {
                self.set_remote(*id, false);
            }
        }
    }

    /// Assigns clusters to other machines, and replies with the number that changed.
    pub(super) fn on_relocate(&mut self, ticket: QueueTicket, moves: Vec<(u32, FileLocation)>) {
        let (mut changed, mut unchanged) = (0, 0);
        for (id, FileLocation { machine, is_remote }) in moves {
            let is_new = |cluster: &&mut JobCluster| cluster.machine.as_deref() != machine.as_ref();
            let Some(cluster) = self.clusters.get_mut(&id).filter(is_new) else {
                unchanged += 1;
                continue;
            };
            changed += 1;
            cluster.machine = machine.map(Arc::new);
            let stored = Box::new(StoredCluster::from(&*cluster));
            self.out.persist.push(QueueRecord::Cluster(id, stored));
            self.set_remote(id, is_remote);
        }
        self.reply(ticket, QueueReply::Acted { changed, unchanged });
    }

    fn set_remote(&mut self, id: u32, is_remote: bool) {
        match is_remote {
            true => self.remote.clusters.insert(id),
            false => self.remote.clusters.remove(&id),
        };
        self.update_autoclusters(id);
        self.on_reachability_changed(id);
    }

    fn on_reachability_changed(&mut self, id: u32) {
        for key in Vec::from_iter(self.jobs_of(id).filter(|key| self.is_undelivered(*key))) {
            if !self.retry_transfer(key) {
                self.deliver(key);
            }
        }
        self.update_parking(id);
    }

    /// Regroups the jobs whose requirements depend on where their files are.
    fn update_autoclusters(&mut self, id: u32) {
        let Some(cluster) = self.clusters.get(&id) else {
            return;
        };
        let (is_remote, mut numbers) = (self.remote.clusters.contains(&id), BTreeMap::new());
        for key in Vec::from_iter(self.jobs_of(id)) {
            let Some(job) = self
                .jobs
                .get_mut(&key)
                .filter(|job| job.size.autocluster != 0)
            else {
                continue;
            };
            let number = *numbers.entry(job.size).or_insert_with(|| {
                let (edits, memory_mib) = (job.edits.as_deref(), self.settings.default_memory_mib);
                let (size, _) = (self.autoclusters).size_and_priority(
                    (id, cluster, is_remote),
                    key.proc,
                    edits,
                    memory_mib,
                );
                size.autocluster
            });
            let before = job.size;
            job.size.autocluster = number;
            if job.size != before && job.state == BatchJobState::Idle {
                (self.idle).remove(before, job.priority, cluster.submitted, key);
                (self.idle).insert(job.size, job.priority, cluster.submitted, key);
                self.scheduler.wake();
            }
        }
    }

    /// Parks or unparks the idle jobs of a cluster, after its location or its jobs have changed.
    pub(super) fn update_parking(&mut self, id: u32) {
        let Some(cluster) = self.clusters.get(&id) else {
            return;
        };
        let jobs = || self.jobs.of_cluster(id, 0);
        let mut edits = jobs().filter_map(|(_, job)| job.edits.as_deref());
        let must_wait = self.remote.is_disconnected(id, cluster)
            && (needs_machine(cluster) || edits.any(|it| names_files(&cluster.template, it)));
        if must_wait == self.idle.is_parked(id) {
            return;
        }
        let idle = || jobs().filter(|(_, job)| job.state == BatchJobState::Idle);
        for (key, job) in idle() {
            self.idle
                .remove(job.size, job.priority, cluster.submitted, key);
        }
        match must_wait {
            true => self.idle.park(id),
            false => self.idle.unpark(id),
        }
        for (key, job) in idle() {
            self.idle
                .insert(job.size, job.priority, cluster.submitted, key);
        }
        self.scheduler.wake();
    }

    /// Completes the recovery: parks edited jobs, and delivers the output that is due here.
    pub(super) fn resume_remote_files(&mut self) {
        for id in self.remote.clusters.clone() {
            self.update_parking(id);
        }
        for key in Vec::from_iter(self.remote.kept.values().copied()) {
            self.deliver(key);
        }
    }

    pub(super) fn is_undelivered(&self, key: JobKey) -> bool {
        let running = self.jobs.get(&key).and_then(BatchJob::running);
        running.is_some_and(|running| running.kept == KeptOutput::Complete)
    }

    /// Handles a task whose output has arrived in the spool.
    pub(super) fn on_output_kept(&mut self, now: Timestamp, task: &TaskId) {
        let job = self.tasks.get(task).and_then(|key| self.jobs.get_mut(key));
        if let Some(running) = job.and_then(BatchJob::running_mut) {
            running.kept = KeptOutput::Partial;
            self.on_transferred(now, task, Ok(()));
        }
    }

    /// Called once all tasks of a run have ended and their output has left the agents. If some of
    /// it is only kept, releases the run's tasks and resources, and returns true.
    pub(super) fn awaits_delivery(&mut self, key: JobKey) -> bool {
        let running = self.jobs.get_mut(&key).and_then(BatchJob::running_mut);
        let Some(running) = running.filter(|running| running.kept == KeptOutput::Partial) else {
            return false;
        };
        let before = running.clone();
        running.kept = KeptOutput::Complete;
        running.shares = Arc::default();
        running.charged_to.cpus_milli = 0;
        let acknowledgement = (running.ending.as_mut()).and_then(|it| it.acknowledgement.take());
        self.release_usage(&before);
        self.detach_nodes(key, &before);
        let task = before.run.task;
        self.tasks.remove(&task);
        self.remote.kept.insert(task.clone(), key);
        self.persist_job(key);
        self.out.then.push(QueueEffect::RunEnded(task));
        self.out.then.extend(acknowledgement.map(QueueEffect::Call));
        self.deliver(key);
        true
    }

    /// Starts the delivery of a job's kept output, unless its machine is disconnected. The edge
    /// ignores a delivery that is in progress already.
    pub(super) fn deliver(&mut self, key: JobKey) {
        let running = self.jobs.get(&key).and_then(BatchJob::running);
        if let Some((running, access)) = running.zip(self.access(key))
            && !self.is_disconnected(key.cluster)
        {
            let transfer = OutputTransfer {
                job: key,
                task: running.run.task.clone(),
                agent: running.run.agent.clone(),
                files: Vec::new(),
                wanted: None,
                checkpoint: None,
                resumed: None,
                has_plugins: false,
                route: OutputRoute::Deliver(access.kept(&running.run.task)),
                access,
            };
            let effect = QueueEffect::Transfer(Box::new(transfer));
            self.out.then.push(effect);
        }
    }

    /// Deletes the kept output of a run that no longer belongs to its job.
    pub(super) fn discard_kept(&mut self, key: JobKey, running: &ActiveRun) {
        self.forget_results(key);
        if running.kept != KeptOutput::Nothing {
            let task = &running.run.task;
            self.remote.kept.remove(task);
            let directory = self.access(key).map(|access| access.kept(task));
            self.out.then.extend(directory.map(QueueEffect::Discard));
        }
    }
}
