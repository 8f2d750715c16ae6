//! Container exits: reaps inits, reads their reports, cleans up, and notifies the agent.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::errno::Errno;
use nix::unistd::{getpid, read};

use super::super::init::process::reap_ended;
use super::super::isolators::cgroups::{MemoryReport, OomCause};
use super::super::protocol::messages::{
    ContainerExited, ContainerGone, ContainerStarted, LaunchFailed, launcher_event,
};
use super::super::protocol::plan::failure_message;
use super::super::protocol::report::InitReport;
use super::super::sys;
use super::super::sys::tree;
use super::super::sys::{ReapedUsage, SpawnStage, WaitMode};
use super::LauncherProcess;
use super::container::{LaunchedContainer, MemoryWatch};

impl LauncherProcess {
    /// Reaps exited inits and reports their tasks' outcomes.
    pub(in super::super) fn reap(&mut self) {
        while let Ok(Some(_)) = self.children.read_signal() {}
        let (mut ended, mut other_pids) = (Vec::new(), Vec::new());
        reap_ended(|reaped| match self.by_pid.remove(&reaped.pid.as_raw()) {
            Some(id) => ended.push((id, reaped.usage)),
            None => other_pids.push(reaped.pid.as_raw()),
        });
        // An init writes its report before it exits, so the report is in the pipe after reaping.
        self.read_reports();
        for pid in other_pids {
            self.idle_inits.forget(pid);
            self.on_exec_init_reaped(pid);
        }
        for (id, own_usage) in ended {
            if let Some(container) = self.containers.remove(&id) {
                self.finish_container(id, container, &own_usage);
            }
        }
    }

    pub(super) fn read_reports(&mut self) {
        loop {
            let n = match read(&self.reports, &mut self.buffer) {
                Ok(n) if n > 0 => n,
                Err(Errno::EINTR) => continue,
                Ok(_) | Err(_) => return,
            };
            let (records, _) = self.buffer.get(..n).unwrap_or_default().as_chunks();
            let reports: Vec<_> = records.iter().filter_map(InitReport::decode).collect();
            for (uuid, report) in reports {
                match self.by_uuid.get(&uuid) {
                    Some(id) => self.on_report(*id, report),
                    None => self.on_session_report(uuid, report),
                }
            }
            if n < self.buffer.len() {
                return;
            }
        }
    }

    /// Handles a report from a container's init.
    fn on_report(&mut self, id: u64, report: InitReport) {
        let Some(container) = self.containers.get_mut(&id) else {
            return;
        };
        match report {
            InitReport::InitStarted(_) => {}
            InitReport::Started => {
                container.started = true;
                let pid = container.init.as_raw();
                self.queue_event(launcher_event::Kind::Started(ContainerStarted { id, pid }));
            }
            InitReport::Failed { stage, errno } => container.failure = Some((stage, errno)),
            InitReport::Ended { status, usage } => {
                container.ended = Some((status, usage));
                self.free_init(id);
            }
        }
    }

    /// Returns a reusable init to the pool after its container has terminated.
    fn free_init(&mut self, id: u64) {
        let Some(container) = self.containers.get_mut(&id) else {
            return;
        };
        let Some(channel) = container.reuse_channel.take() else {
            return;
        };
        let init = container.init;
        container.keeps_root = !self.agent_gone && channel.keeps_root();
        if self.agent_gone || channel.has_image() && !container.keeps_root {
            // The init exits, which finishes its container.
            return;
        }
        self.idle_inits.add(init, channel);
        self.by_pid.remove(&init.as_raw());
        if let Some(container) = self.containers.remove(&id) {
            self.finish_container(id, container, &ReapedUsage::default());
        }
    }

    /// Reports a task's outcome and cleans up after its container. `own_usage` is the resource
    /// usage of the init.
    pub(super) fn finish_container(
        &mut self,
        id: u64,
        mut container: LaunchedContainer,
        own_usage: &ReapedUsage,
    ) {
        let memory = self.memory_report(&mut container);
        self.by_uuid.remove(&container.uuid);
        let name = uuid::Uuid::from_u128(container.uuid).to_string();
        self.isolators.cleanup(&name);
        self.sessions.kill_for_container(id);
        self.kill_nested(container.uuid);
        if let Some(parent) = container.parent {
            self.nested.remove(&(parent, id));
        }
        if let Some(shared_pid) = container.shared_pid {
            self.leave_shared_pid(shared_pid);
        }
        if container.ended.is_none() && container.failure.is_none() && !container.pid_namespace {
            // The init was killed, so its descendants have become the launcher's children.
            self.kill_orphans();
        }
        let oom_cause = memory.and_then(|memory| memory.oom_cause);
        let undisturbed = container.ended.is_some() && container.destroying.is_none();
        let is_clean = undisturbed && oom_cause.is_none();
        let group = match container.group.take() {
            Some(group) if is_clean => self.isolators.keep_for_reuse(group),
            group => group,
        };
        // The cgroups are usually empty, and then there is nothing to kill.
        if let Some(mut group) = group
            && !group.remove()
        {
            group.kill_members();
            if !group.remove() {
                self.leftover_groups.push(group);
            }
        }
        if container.disowned {
            return;
        }
        let unexplained =
            container.ended.is_none() && container.destroying.is_none() && oom_cause.is_none();
        let kind = match container.failure {
            Some((stage, errno)) if oom_cause.is_none() => {
                launcher_event::Kind::Failed(LaunchFailed {
                    id,
                    message: failure_message(&container.program, stage, errno),
                    of_image: [SpawnStage::Root as i32, SpawnStage::ImageDirectory as i32]
                        .contains(&stage),
                    of_program: stage == SpawnStage::Exec as i32,
                })
            }
            None if container.is_recovered() && unexplained => {
                launcher_event::Kind::Gone(ContainerGone {
                    id,
                    never_begun: false,
                })
            }
            None if !container.started && container.destroying.is_none() => {
                launcher_event::Kind::Failed(LaunchFailed {
                    id,
                    message: format!(
                        "the container's init process exited before it could run {:?}; the \
                         machine may be out of memory",
                        container.program
                    ),
                    of_image: false,
                    of_program: false,
                })
            }
            Some(_) | None => {
                // A destroyed init reports nothing. Its own usage then includes that of its tree.
                let (status, usage) = container.ended.unwrap_or((libc::SIGKILL, *own_usage));
                let nanos =
                    |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
                launcher_event::Kind::Ended(ContainerExited {
                    id,
                    status,
                    user_cpu_ns: nanos(usage.user),
                    system_cpu_ns: nanos(usage.system),
                    max_rss_bytes: usage.max_rss_bytes,
                    memory_limit_bytes: oom_cause.and(memory).map(|v| v.limit_bytes),
                    memory_peak_bytes: memory.and_then(|v| v.peak_bytes),
                    machine_was_short: oom_cause == Some(OomCause::Machine),
                    keeps_root: container.keeps_root,
                })
            }
        };
        self.queue_event(kind);
    }

    /// Stops monitoring a terminated container's memory limit and returns the memory report.
    fn memory_report(&mut self, container: &mut LaunchedContainer) -> Option<MemoryReport> {
        let watch = std::mem::replace(&mut container.memory_watch, MemoryWatch::Off);
        let mut memory = container.group.as_ref()?.memory_report()?;
        if let MemoryWatch::On(mut monitor) = watch
            && memory.oom_cause.is_some()
        {
            memory.oom_cause = Some(self.isolators.oom_cause(&mut monitor));
        }
        if container.memory_exceeded {
            memory.oom_cause = Some(OomCause::Container);
        }
        Some(memory)
    }

    /// Kills every child that is neither an init nor an exec init, with all its descendants.
    fn kill_orphans(&mut self) {
        let inits: BTreeSet<i32> = self
            .by_pid
            .keys()
            .copied()
            .chain(self.sessions.pids())
            .chain(self.idle_inits.pids())
            .chain(self.shared_pids.pids())
            .collect();
        while !tree::descendants(getpid(), &inits).is_empty() {
            tree::kill_tree(getpid(), &inits);
            match sys::reap(WaitMode::Block) {
                // An init was reaped here, so its container must be finished too. Its report, if
                // any, is in the pipe.
                Ok(Some(reaped)) if self.by_pid.contains_key(&reaped.pid.as_raw()) => {
                    self.read_reports();
                    if let Some(id) = self.by_pid.remove(&reaped.pid.as_raw())
                        && let Some(container) = self.containers.remove(&id)
                    {
                        self.finish_container(id, container, &reaped.usage);
                        return;
                    }
                }
                Ok(Some(reaped)) => {
                    self.read_reports();
                    self.on_exec_init_reaped(reaped.pid.as_raw());
                }
                Ok(None) => {}
                Err(_) => return,
            }
        }
    }
}
