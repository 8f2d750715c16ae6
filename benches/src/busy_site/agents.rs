//! What runs on the simulated agents, as they see it. These books check the cluster's decisions, and
//! time each freed room until the next launch.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use allotment_proto::allot::{
    NetworkInterest, NetworkReport, UsageAccount, UsageAmounts, UsageLine, UsageReport,
};
use allotment_proto::usage::HOUR;
use allotment_proto::{convert, mesos};
use bytes::Bytes;

use super::table::{self, TableCopy};
use super::teams::Teams;
use crate::masters::observer::{FleetObserver, FleetTaskKey};
use crate::report::clock;

/// The observer of the site's fleet.
#[derive(Debug)]
pub(super) struct SiteAgents {
    url: String,
    pub(super) interests: Vec<Option<NetworkInterest>>,
    books: Mutex<SiteBooks>,
}

#[derive(Debug, Default)]
pub(super) struct SiteBooks {
    agents: Vec<AgentBooks>,
    cores_per_agent: usize,
    /// The cores that each team uses, and its limit.
    teams: Vec<(usize, usize)>,
    /// The id of the queue's framework.
    queue: String,
    /// Whether each job has started, by cluster and process number.
    started: BTreeMap<usize, Vec<bool>>,
    pub(super) n_cores_used: usize,
    pub(super) n_jobs_started: usize,
    pub(super) n_instances_started: usize,
    pub(super) n_instances_ended: usize,
    /// The times from freed room to the next launch.
    latencies: Vec<Duration>,
    pub(super) n_table_bytes: usize,
    /// The first decision that was wrong.
    pub(super) violation: Option<String>,
}

#[derive(Debug, Default)]
struct AgentBooks {
    tasks: BTreeMap<String, RunningTask>,
    n_cores_used: usize,
    /// What each team's jobs (`true`) and instances use.
    usage: BTreeMap<(usize, bool), AccountUsage>,
    /// When jobs were told to finish, if nothing was launched since.
    freed_at: Option<Instant>,
    /// `None` until its first message. Only the first agent keeps a whole table current.
    table: Option<TableCopy>,
    revision: u64,
    n_reports_sent: u64,
    n_reports_recorded: u64,
}

#[derive(Debug, Clone, Copy)]
struct RunningTask {
    team: usize,
    cores: usize,
    memory_mib: u64,
    is_job: bool,
}

#[derive(Debug, Default)]
struct AccountUsage {
    cores: usize,
    memory_mib: u64,
    /// The tasks that started since the last report.
    n_started: u64,
}

/// The cluster and process number in the id of a job's task, such as `12.3.1-0a1b2c3d`.
fn job_of(task: &str) -> Option<(usize, usize)> {
    let mut parts = task.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

impl SiteAgents {
    /// `limits` has the cores that each team may use.
    pub(super) fn new(
        url: String,
        n_agents: usize,
        cores_per_agent: usize,
        limits: &[usize],
    ) -> Self {
        let books = SiteBooks {
            agents: std::iter::repeat_with(AgentBooks::default)
                .take(n_agents)
                .collect(),
            cores_per_agent,
            teams: limits.iter().map(|limit| (0, *limit)).collect(),
            ..SiteBooks::default()
        };
        let books = Mutex::new(books);
        Self {
            url,
            interests: Vec::new(),
            books,
        }
    }

    pub(super) fn books(&self) -> MutexGuard<'_, SiteBooks> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SiteBooks {
    fn launch(&mut self, agent: usize, task: &mesos::TaskInfo) -> Result<(), String> {
        let id = &task.task_id.value;
        let allocation = task
            .resources
            .first()
            .and_then(|it| it.allocation_info.as_ref());
        let team = allocation.and_then(|it| Teams::number(it.role()));
        let team = team.ok_or_else(|| format!("task {id} is not in a team's role"))?;
        let resources = convert::resources_from_wire(&task.resources).map_err(|e| e.to_string())?;
        let job = job_of(id);
        let task = RunningTask {
            team,
            cores: usize::try_from(resources.cpus().whole()).map_err(|e| e.to_string())?,
            memory_mib: resources.mem().whole(),
            is_job: job.is_some(),
        };
        let books = &mut self.agents[agent];
        books.tasks.insert(id.clone(), task);
        books.n_cores_used += task.cores;
        let usage = books.usage.entry((team, task.is_job)).or_default();
        usage.cores += task.cores;
        usage.memory_mib += task.memory_mib;
        usage.n_started += 1;
        self.n_cores_used += task.cores;
        let (used, limit) = &mut self.teams[team];
        *used += task.cores;
        if used > limit {
            return Err(format!(
                "team {team} uses {used} cores, and its limit is {limit}"
            ));
        }
        if books.n_cores_used > self.cores_per_agent {
            return Err(format!("task {id} overcommits agent {agent}"));
        }
        let Some((cluster, process)) = job else {
            self.n_instances_started += 1;
            return Ok(());
        };
        let started = self.started.entry(cluster).or_default();
        started.resize(started.len().max(process + 1), false);
        if std::mem::replace(&mut started[process], true) {
            return Err(format!("job {cluster}.{process} started twice"));
        }
        self.n_jobs_started += 1;
        Ok(())
    }

    pub(super) fn has_started(&self, cluster: usize, process: usize) -> bool {
        self.started.get(&cluster).and_then(|all| all.get(process)) == Some(&true)
    }

    /// The process number after the last started job of a cluster.
    pub(super) fn next_process(&self, cluster: usize) -> usize {
        self.started.get(&cluster).map_or(0, Vec::len)
    }

    /// The first job of each cluster that has not started although a later one has.
    pub(super) fn skipped_jobs(&self) -> Vec<(usize, usize)> {
        let first = |(cluster, all): (&usize, &Vec<bool>)| {
            Some((*cluster, all.iter().position(|has_started| !has_started)?))
        };
        self.started.iter().filter_map(first).collect()
    }

    /// Chooses jobs of an agent that together have at least `cores`, and starts its clock. `None` if
    /// it has too few, or still waits for a launch.
    pub(super) fn free_room(&mut self, agent: usize, cores: usize) -> Option<Vec<FleetTaskKey>> {
        let books = &mut self.agents[agent];
        let (mut chosen, mut n_freed) = (Vec::new(), 0);
        for (id, task) in books.tasks.iter().filter(|(_, task)| task.is_job) {
            if n_freed < cores {
                n_freed += task.cores;
                chosen.push((self.queue.clone(), id.clone()));
            }
        }
        if n_freed < cores || books.freed_at.is_some() {
            return None;
        }
        books.freed_at = Some(clock());
        Some(chosen)
    }

    /// The number of agents that have had a launch since room was freed on them.
    pub(super) fn n_refilled(&self) -> usize {
        self.agents
            .iter()
            .filter(|it| it.freed_at.is_none())
            .count()
    }

    pub(super) fn latencies(&self) -> Vec<Duration> {
        self.latencies.clone()
    }

    /// The copy of the whole table.
    pub(super) fn table(&self) -> Option<&TableCopy> {
        self.agents[0].table.as_ref()
    }

    /// The number of agents that have applied every change, and can reach the apps that they use.
    pub(super) fn n_current(&self, n_apps: usize) -> usize {
        let common = self.table().map_or(0, |it| it.common_revision);
        let is_current = |it: &&AgentBooks| match &it.table {
            Some(own) if own.is_partial => {
                it.revision >= common && own.n_ready_backends() == table::SERVICES_USED.min(n_apps)
            }
            _ => it.revision >= self.agents[0].revision.max(1),
        };
        self.agents.iter().filter(is_current).count()
    }

    /// An agent's next report, for the usage of one `interval` up to `now` in Unix time. `None` if
    /// it has no usage, or the previous report is not recorded yet.
    pub(super) fn usage_report(
        &mut self,
        agent: usize,
        now: u64,
        interval: Duration,
    ) -> Option<UsageReport> {
        let books = &mut self.agents[agent];
        if books.usage.is_empty() || books.n_reports_recorded < books.n_reports_sent {
            return None;
        }
        let lines = books.usage.iter_mut().map(|((team, is_job), usage)| {
            let core_seconds = usage.cores as f64 * interval.as_secs_f64();
            let mib_seconds = usage.memory_mib as f64 * interval.as_secs_f64();
            UsageLine {
                hour: now - now % HOUR,
                account: UsageAccount::new(
                    &Teams::name(*team),
                    "admin",
                    if *is_job { "batch" } else { "marathon" },
                ),
                amounts: UsageAmounts {
                    allocated_core_seconds: core_seconds,
                    used_core_seconds: Some(core_seconds / 2.0),
                    allocated_mib_seconds: mib_seconds,
                    used_mib_seconds: Some(mib_seconds / 2.0),
                    allocated_gpu_seconds: 0.0,
                    tasks_started: std::mem::take(&mut usage.n_started),
                },
            }
        });
        let lines = lines.collect();
        books.usage.retain(|_, usage| usage.cores > 0);
        books.n_reports_sent += 1;
        Some(UsageReport {
            process: 1,
            sequence: books.n_reports_sent,
            sent_at: now,
            lines,
        })
    }

    /// The number of started tasks that are in recorded usage reports. `None` while a report is
    /// under way.
    pub(super) fn n_starts_recorded(&self) -> Option<u64> {
        let is_recorded = |it: &AgentBooks| it.n_reports_recorded == it.n_reports_sent;
        let accounts = self.agents.iter().flat_map(|it| it.usage.values());
        let n_unreported: u64 = accounts.map(|usage| usage.n_started).sum();
        let n_started = (self.n_jobs_started + self.n_instances_started) as u64;
        (self.agents.iter().all(is_recorded)).then(|| n_started.saturating_sub(n_unreported))
    }
}

impl FleetObserver for SiteAgents {
    fn url(&self) -> &str {
        &self.url
    }

    fn network_report(&self, agent: usize) -> NetworkReport {
        table::network_report(agent)
    }

    fn network_interest(&self, agent: usize) -> Option<NetworkInterest> {
        self.interests.get(agent)?.clone()
    }

    fn on_network_update(&self, agent: usize, message: &Bytes, applied: Option<u64>) {
        let books = &mut *self.books();
        books.n_table_bytes += message.len();
        let table = &mut books.agents[agent].table;
        if agent == 0 || table.as_ref().is_none_or(|it| it.is_partial) {
            table.get_or_insert_default().apply(message);
        }
        if let Some(revision) = applied {
            books.agents[agent].revision = revision;
        }
    }

    fn on_launch(&self, agent: usize, framework: &str, tasks: &[mesos::TaskInfo]) {
        let books = &mut *self.books();
        let freed_at = books.agents[agent].freed_at.take();
        books.latencies.extend(freed_at.map(|at| at.elapsed()));
        for task in tasks {
            if books.queue.is_empty() && job_of(&task.task_id.value).is_some() {
                framework.clone_into(&mut books.queue);
            }
            if let Err(violation) = books.launch(agent, task) {
                books.violation.get_or_insert(violation);
            }
        }
    }

    fn on_end(&self, agent: usize, task: &str) {
        let books = &mut *self.books();
        let agent = &mut books.agents[agent];
        let Some(task) = agent.tasks.remove(task) else {
            return;
        };
        agent.n_cores_used -= task.cores;
        let usage = agent.usage.entry((task.team, task.is_job)).or_default();
        usage.cores -= task.cores;
        usage.memory_mib -= task.memory_mib;
        books.n_cores_used -= task.cores;
        books.teams[task.team].0 -= task.cores;
        books.n_instances_ended += usize::from(!task.is_job);
    }

    fn on_usage_recorded(&self, agent: usize, sequence: u64) {
        self.books().agents[agent].n_reports_recorded = sequence;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Launches a job of team 0 on one agent of 4 cores, and returns the first violation.
    fn launch(agents: &SiteAgents, id: &str, cores: usize) -> Option<String> {
        let resources = format!("cpus:{cores};mem:64").parse().unwrap();
        let mut task = mesos::TaskInfo {
            resources: convert::resources_to_wire(&resources, None),
            ..Default::default()
        };
        id.clone_into(&mut task.task_id.value);
        let role = Some(Teams::name(0));
        task.resources[0].allocation_info = Some(mesos::resource::AllocationInfo { role });
        task.resources[1].allocation_info = task.resources[0].allocation_info.clone();
        agents.on_launch(0, "F", &[task]);
        agents.books().violation.clone()
    }

    #[test]
    fn wrong_launches_are_violations() {
        for (limit, second, cores, violation) in [
            (3, "1.1.1-b", 2, "its limit is 3"),
            (8, "1.1.1-b", 3, "overcommits"),
            (8, "1.0.2-b", 1, "started twice"),
        ] {
            let agents = SiteAgents::new(String::new(), 1, 4, &[limit]);
            assert_eq!(launch(&agents, "1.0.1-a", 2), None);
            assert!(launch(&agents, second, cores).unwrap().contains(violation));
        }
    }

    #[test]
    fn freed_room_is_timed_once_until_the_next_launch() {
        let agents = SiteAgents::new(String::new(), 1, 4, &[4]);
        launch(&agents, "1.0.1-a", 2);
        assert_eq!(agents.books().free_room(0, 4), None);
        launch(&agents, "1.1.1-b", 2);
        let ended = agents.books().free_room(0, 4).unwrap();
        assert_eq!(agents.books().free_room(0, 4), None);
        ended.iter().for_each(|(_, task)| agents.on_end(0, task));
        assert_eq!(launch(&agents, "1.2.1-c", 4), None);
        assert_eq!(agents.books().latencies().len(), 1);
    }
}
