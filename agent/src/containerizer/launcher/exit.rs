//! Container exits: reaps inits, reads their reports, cleans up, and notifies the agent.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::errno::Errno;
use nix::unistd::{getpid, read};

use super::super::init::process::reap_ended;
use super::super::init::tree;
use super::super::isolators::cgroups::{MemoryVerdict, Short};
use super::super::protocol::messages::{Ended, Failed, Gone, Started, news};
use super::super::protocol::plan::failure_message;
use super::super::protocol::report::Report;
use super::super::sys;
use super::super::sys::{Stage, Usage, Wait};
use super::Launcher;
use super::container::{Container, MemoryWatch};

impl Launcher {
    /// Reaps exited inits and reports their tasks' outcomes.
    pub(in super::super) fn reap(&mut self) {
        while let Ok(Some(_)) = self.children.read_signal() {}
        let (mut ended, mut others) = (Vec::new(), Vec::new());
        reap_ended(|reaped| match self.by_pid.remove(&reaped.pid.as_raw()) {
            Some(id) => ended.push((id, reaped.usage)),
            None => others.push(reaped.pid.as_raw()),
        });
        // An init writes its report before it exits, so the report is in the pipe after reaping.
        self.read_reports();
        for pid in others {
            self.idle.forget(pid);
            self.on_exec_init_reaped(pid);
        }
        for (id, own_usage) in ended {
            if let Some(container) = self.containers.remove(&id) {
                self.finish(id, container, &own_usage);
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
            let reports: Vec<_> = records.iter().filter_map(Report::decode).collect();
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

    fn on_report(&mut self, id: u64, report: Report) {
        let Some(container) = self.containers.get_mut(&id) else {
            return;
        };
        match report {
            Report::Born(_) => {}
            Report::Started => {
                container.started = true;
                let pid = container.init.as_raw();
                self.tell(news::Kind::Started(Started { id, pid }));
            }
            Report::Failed { stage, errno } => container.failure = Some((stage, errno)),
            Report::Ended { status, usage } => {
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
        let Some(orders) = container.orders.take() else {
            return;
        };
        let init = container.init;
        if self.agent_gone {
            // The init exits, which finishes its container.
            return;
        }
        self.idle.add(init, orders);
        self.by_pid.remove(&init.as_raw());
        if let Some(container) = self.containers.remove(&id) {
            self.finish(id, container, &Usage::default());
        }
    }

    /// Reports a task's outcome and cleans up after its container. `own_usage` is the resource
    /// usage of the init.
    pub(super) fn finish(&mut self, id: u64, mut container: Container, own_usage: &Usage) {
        let verdict = self.memory_verdict(&mut container);
        self.by_uuid.remove(&container.uuid);
        let name = uuid::Uuid::from_u128(container.uuid).to_string();
        self.isolators.cleanup(&name);
        self.sessions.kill_those_of(id);
        self.kill_those_in(container.uuid);
        if let Some(parent) = container.beside {
            self.inside.remove(&(parent, id));
        }
        if let Some(shared_pid) = container.shared_pid {
            self.leave_shared_pid(shared_pid);
        }
        if container.ended.is_none() && container.failure.is_none() && !container.pid_namespace {
            // The init was killed, so its descendants have become the launcher's children.
            self.kill_orphans();
        }
        let short = verdict.and_then(|verdict| verdict.short);
        let undisturbed = container.ended.is_some() && container.destroying.is_none();
        let as_it_was = undisturbed && short.is_none();
        let group = match container.group.take() {
            Some(group) if as_it_was => self.isolators.keep(group),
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
            container.ended.is_none() && container.destroying.is_none() && short.is_none();
        let kind = match container.failure {
            Some((stage, errno)) if short.is_none() => news::Kind::Failed(Failed {
                id,
                message: failure_message(&container.program, stage, errno),
                of_image: [Stage::Root as i32, Stage::ImageDirectory as i32].contains(&stage),
            }),
            None if container.recovered.is_some() && unexplained => news::Kind::Gone(Gone {
                id,
                never_begun: false,
            }),
            None if !container.started && container.destroying.is_none() => {
                news::Kind::Failed(Failed {
                    id,
                    message: format!(
                        "the container's init process exited before it could run {:?}; the \
                         machine may be out of memory",
                        container.program
                    ),
                    of_image: false,
                })
            }
            Some(_) | None => {
                // A destroyed init reports nothing. Its own usage then includes that of its tree.
                let (status, usage) = container.ended.unwrap_or((libc::SIGKILL, *own_usage));
                let nanos =
                    |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
                news::Kind::Ended(Ended {
                    id,
                    status,
                    user_cpu_ns: nanos(usage.user),
                    system_cpu_ns: nanos(usage.system),
                    max_rss_bytes: usage.max_rss_bytes,
                    memory_limit_bytes: short.and(verdict).map(|v| v.limit_bytes),
                    memory_peak_bytes: verdict.and_then(|v| v.peak_bytes),
                    machine_was_short: short == Some(Short::Machine),
                })
            }
        };
        self.tell(kind);
    }

    /// Stops monitoring a terminated container's memory limit and returns the memory report.
    fn memory_verdict(&mut self, container: &mut Container) -> Option<MemoryVerdict> {
        let watch = std::mem::replace(&mut container.memory_watch, MemoryWatch::Off);
        let mut verdict = container.group.as_ref()?.memory_verdict()?;
        if let MemoryWatch::On(mut alarm) = watch
            && verdict.short.is_some()
        {
            verdict.short = Some(self.isolators.who_was_short(&mut alarm));
        }
        if container.memory_exceeded {
            verdict.short = Some(Short::Container);
        }
        Some(verdict)
    }

    /// Kills every child that is neither an init nor an exec init, with all its descendants.
    fn kill_orphans(&mut self) {
        let inits: BTreeSet<i32> = self
            .by_pid
            .keys()
            .copied()
            .chain(self.sessions.pids())
            .chain(self.idle.pids())
            .chain(self.shared_pids.pids())
            .collect();
        while !tree::descendants(getpid(), &inits).is_empty() {
            tree::kill_tree(getpid(), &inits);
            match sys::reap(Wait::Block) {
                // An init was reaped here, so its container must be finished too. Its report, if
                // any, is in the pipe.
                Ok(Some(reaped)) if self.by_pid.contains_key(&reaped.pid.as_raw()) => {
                    self.read_reports();
                    if let Some(id) = self.by_pid.remove(&reaped.pid.as_raw())
                        && let Some(container) = self.containers.remove(&id)
                    {
                        self.finish(id, container, &reaped.usage);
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
