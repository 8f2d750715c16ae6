//! Reports idle jobs to the master as demand: one entry per line (a queue of identical idle jobs),
//! in scheduling order.
//!
//! A line's *head* is its first job. A line is *stuck* while the master reports that it cannot
//! start: its agents are occupied, none fits, or it exceeds a quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Offer;
use allotment_framework_sdk::demand::{
    AgentGroup, PRIORITY_INTERACTIVE, RunTime, Shape, TaskPolicy, Waiting,
};
use allotment_framework_sdk::plan::WaitReason;
use allotment_types::Timestamp;

use super::QueueCore;
use super::accounts::FairShareRank;
use super::idle::IdleOrderKey;
use super::job::{BatchJobState, JobKey, JobSize};

/// The maximum number of lines per role that are reported, and therefore considered for backfill.
const LINES_MAX: usize = 64;
/// The maximum number of consecutive jobs of one line for which resources are reserved.
const AHEAD_MAX: usize = 64;
/// Requirements can depend on the time, so they are evaluated again after this long.
const ELIGIBILITY_TTL: Duration = Duration::from_secs(60);

/// The first job of a line.
pub(super) type IdleLineHead = (FairShareRank, IdleOrderKey, JobSize);

/// The agents that meet the requirements of each autocluster, and by account if some agents serve one
/// user only.
#[derive(Debug, Default)]
pub(super) struct Eligibility {
    agents: BTreeMap<(u32, Option<u32>), Arc<Vec<AgentGroup>>>,
    has_single_user_agents: Option<bool>,
    until: Timestamp,
}

impl QueueCore {
    /// Those of the lines that the queue's own limits allow to start, in scheduling order.
    pub(super) fn heads_of(&self, lines: &[JobSize]) -> Vec<IdleLineHead> {
        let head = |size: &JobSize| {
            Some((
                self.fair_share_rank(self.now, *size)?,
                self.idle.head(*size)?,
                *size,
            ))
        };
        let mut heads: Vec<IdleLineHead> = lines.iter().filter_map(head).collect();
        heads.sort_unstable();
        heads
    }

    /// The demand entries for the lines of one role.
    pub(super) fn demand_entries(&mut self, heads: &[IdleLineHead]) -> Vec<(JobSize, Waiting)> {
        // Lines that cannot start must not take the turn of others.
        let (mut live, mut stuck) = (Vec::new(), Vec::new());
        for head in heads {
            if live.len() == LINES_MAX {
                break;
            }
            if !self.is_stuck(head.2) {
                live.push(*head)
            } else if stuck.len() < LINES_MAX / 2 {
                stuck.push(*head)
            }
        }
        let ahead = self
            .jobs_before_next_line(&live)
            .into_iter()
            .chain(std::iter::repeat(0));
        live.into_iter()
            .chain(stuck)
            .zip(ahead)
            .map(|((_, (.., first), size), ahead)| {
                let tasks = if size.nodes > 0 {
                    self.node_shapes(first)
                } else {
                    vec![self.shape(size, 1)]
                };
                let mut entry = Waiting::new(self.demand_key(size), tasks, self.idle.count(size));
                let remaining_limits = [
                    self.limits
                        .remaining_jobs(&self.autoclusters.shares(size.autocluster)),
                    self.autoclusters
                        .accounts
                        .jobs_within_quota(size.account, size.total_cpus_milli()),
                    // The next parallel job of the line may have other nodes.
                    (size.nodes > 0).then_some(1),
                ];
                entry.startable = remaining_limits
                    .into_iter()
                    .flatten()
                    .min()
                    .and_then(|limit| u32::try_from(limit).ok());
                entry.ahead = u32::try_from(ahead).ok();
                entry.run_time = run_time(size);
                entry.spread = size.nodes > 0;
                (size, entry)
            })
            .collect()
    }

    /// How many jobs of each line come before the next line.
    fn jobs_before_next_line(&self, heads: &[IdleLineHead]) -> Vec<usize> {
        let mut planned: BTreeMap<u32, u64> = BTreeMap::new();
        let turn = |(index, (own_rank, _, size)): (usize, &IdleLineHead)| {
            // Whether only the positions of their jobs order two lines.
            let is_peer = |(rank, _, other): &&IdleLineHead| {
                other.account == size.account
                    || (!self.settings.order.is_fair_share() && rank == own_rank)
            };
            let later = || heads[index + 1..].iter();
            let account_position = later().find(is_peer).map(|(_, position, _)| *position);
            let mut n = self
                .idle
                .before(*size, account_position)
                .take(AHEAD_MAX)
                .count();
            let cpus = planned.entry(size.account).or_default();
            if let Some((rank, ..)) = later().find(|other| !is_peer(other)) {
                let lead = self
                    .autoclusters
                    .accounts
                    .headroom_before(size.account, *rank, self.now)
                    .max(1);
                n = n.min(jobs_in(lead.saturating_sub(*cpus), *size));
            }
            *cpus += n as u64 * size.total_cpus_milli();
            n
        };
        heads.iter().enumerate().map(turn).collect()
    }

    fn is_stuck(&self, size: JobSize) -> bool {
        !self.stuck_keys.is_empty() && {
            let key = self.demand_key(size);
            self.stuck_keys.contains(&key) && self.is_reported_as(size, &key)
        }
    }

    /// Whether the line was reported under this key.
    fn is_reported_as(&self, size: JobSize, key: &str) -> bool {
        let reported = self.reported_demand.get(&self.role_of(size));
        reported.and_then(|sizes| sizes.get(key)) == Some(&size)
    }

    /// Reads the master's reasons. Returns whether other lines are stuck than before.
    pub(super) fn update_stuck_lines(&mut self) -> bool {
        let stuck = self.scheduler.plan().reasons.iter().filter(|reason| {
            ["occupied", "too-large", "no-agent", "exceeds-quota"].contains(&reason.kind.as_str())
        });
        let keys = stuck.map(|reason| reason.key.clone()).collect();
        std::mem::replace(&mut self.stuck_keys, keys) != self.stuck_keys
    }

    pub(super) fn shape(&mut self, size: JobSize, copies: u32) -> Shape {
        if self.eligibility.until <= self.now {
            self.eligibility = Eligibility {
                until: self.now + ELIGIBILITY_TTL,
                ..Eligibility::default()
            };
        }
        let by_account = self
            .eligibility
            .has_single_user_agents
            .get_or_insert_with(|| {
                self.scheduler
                    .plan()
                    .agents
                    .values()
                    .any(|candidate| candidate.is_single_user())
            });
        let key = (size.autocluster, by_account.then_some(size.account));
        if key != (0, None) && !self.eligibility.agents.contains_key(&key) {
            let matching = self.scheduler.plan().agents.values().filter(|agent| {
                self.accepts_user(size, agent)
                    && self
                        .match_cache(self.now, agent)
                        .meets(&self.autoclusters, size.autocluster)
            });
            let agents = AgentGroup::only(matching.map(|agent| agent.agent.clone()));
            self.eligibility.agents.insert(key, agents);
        }
        let mut shape = Shape::new(self.autoclusters.resources(size));
        shape.any_ports = u32::try_from(size.ports).unwrap_or(u32::MAX);
        shape.copies = copies;
        shape.eligible = self.eligibility.agents.get(&key).cloned();
        shape
    }

    /// A line's key for the master and for operators: its account and a hash of its resource
    /// request.
    fn demand_key(&self, size: JobSize) -> String {
        let JobSize {
            cpus_milli,
            memory_mib,
            disk_mib,
            runtime_secs,
            ports,
            gpus_milli,
            nodes,
            account,
            autocluster,
            revocable,
        } = size;
        let fields = [
            cpus_milli,
            memory_mib,
            disk_mib,
            runtime_secs,
            ports,
            // Whole GPUs keep the keys that running tasks have in their labels.
            gpus_milli / 1000 + ((gpus_milli % 1000) << 32),
            nodes,
            account.into(),
            autocluster.into(),
            revocable.into(),
        ];
        let hash = fields.into_iter().fold(0, |hash, field| {
            allotment_types::Random::new(hash ^ field).next_u64()
        });
        format!(
            "{:.64}#{:012x}",
            self.autoclusters.accounts.name(account),
            hash >> 16
        )
    }

    /// The policy of a job's task, or of one of its nodes.
    pub(super) fn task_policy(&self, size: JobSize, priority: i32, node: u32) -> TaskPolicy {
        let max_priority = PRIORITY_INTERACTIVE - 2;
        let priority = if self.is_nice(size) {
            -PRIORITY_INTERACTIVE
        } else if size.cpus_milli == 0 {
            PRIORITY_INTERACTIVE
        } else {
            // Preempting one node loses the work of all.
            priority.clamp(-max_priority, max_priority) + i32::from(size.nodes > 1)
        };
        TaskPolicy {
            priority,
            run_time: run_time(size),
            demand: (node == 0).then(|| self.demand_key(size)),
            budget: None,
        }
    }

    /// Whether such jobs may use an offer, by its role and its earmark.
    pub(super) fn may_use(&self, size: JobSize, offer: &Offer) -> bool {
        self.scheduler
            .plan()
            .earmark(&offer.id)
            .is_none_or(|key| self.is_reported_as(size, key))
            && self.role_of(size) == offer.role
            && self.accepts_user(size, offer)
    }

    /// Whether an agent accepts any user of the account. If several users share an account, the
    /// agent itself rejects the jobs of the other users.
    fn accepts_user(&self, size: JobSize, agent: &Offer) -> bool {
        let accepts = |uid: &Option<u32>| {
            let user = uid.map(|uid| uid.to_string());
            let user = user.as_deref().or(self.settings.container_user.as_deref());
            user.is_none_or(|user| agent.accepts_user(user))
        };
        !agent.is_single_user()
            || (self.autoclusters.uids.get(&size.account)).is_none_or(|all| all.iter().any(accepts))
    }

    /// The number of agents that take tasks, and of pools.
    pub(crate) fn n_agents(&self) -> usize {
        self.scheduler.plan().agents.len()
    }

    /// How many agents and pools serve only another user.
    pub(crate) fn n_refusing_user(&self, size: JobSize) -> usize {
        self.scheduler
            .plan()
            .agents
            .values()
            .filter(|agent| !self.accepts_user(size, agent))
            .count()
    }

    /// Why the master cannot start an idle job.
    pub fn wait_reason(&self, key: JobKey) -> Option<WaitReason> {
        let job = self
            .jobs
            .get(&key)
            .filter(|job| job.state == BatchJobState::Idle)?;
        let mut reason = self
            .scheduler
            .plan()
            .reason(&self.demand_key(job.size))?
            .clone();
        let (.., first) = self.idle.before(job.size, None).next()?;
        if first != key && ["reserved", "preempting"].contains(&reason.kind.as_str()) {
            reason.cause = format!("job {first} is ahead of it, and {}", reason.cause);
            reason.advice = "wait for its turn".to_owned();
        }
        Some(reason)
    }

    /// How many idle jobs of the same role are ahead of an idle job, at the accounts' current
    /// usage.
    pub fn ahead_of(&self, key: JobKey) -> Option<usize> {
        let job = self
            .jobs
            .get(&key)
            .filter(|job| job.state == BatchJobState::Idle)?;
        let submitted = self.clusters.get(&key.cluster)?.submitted;
        let position = self.idle.position(job.size, job.priority, submitted, key);
        let role = self.role_of(job.size);
        let lines = self.lines_by_role(|other| *other == role).remove(&role);
        let mut heads = self.heads_of(&lines.unwrap_or_default());
        heads.retain(|(.., size)| *size != job.size && !self.is_stuck(*size));
        let in_line = self.idle.before(job.size, Some(position)).count();
        let is_reserved = self
            .wait_reason(key)
            .is_some_and(|reason| reason.kind == "reserved");
        let Some(rank) = self
            .fair_share_rank(self.now, job.size)
            .filter(|_| !is_reserved || in_line > 0)
        else {
            return Some(in_line);
        };
        let mut leads: BTreeMap<u32, u64> = BTreeMap::new();
        let others = heads.into_iter().map(|(other_rank, _, size)| {
            let is_fair_share = self.settings.order.is_fair_share();
            if size.account == job.size.account || (!is_fair_share && other_rank == rank) {
                return self.idle.before(size, Some(position)).count();
            } else if !is_fair_share {
                return if other_rank < rank {
                    self.idle.count(size)
                } else {
                    0
                };
            }
            let lead = leads.entry(size.account).or_insert_with(|| {
                self.autoclusters
                    .accounts
                    .headroom_before(size.account, rank, self.now)
            });
            let n = jobs_in(*lead, size).min(self.idle.count(size));
            *lead = lead.saturating_sub(n as u64 * size.total_cpus_milli());
            n
        });
        Some(in_line + others.sum::<usize>())
    }
}

/// How many such jobs start before these thousandths of a core are used up.
fn jobs_in(cpus_milli: u64, size: JobSize) -> usize {
    usize::try_from(cpus_milli.div_ceil(size.total_cpus_milli().max(1))).unwrap_or(usize::MAX)
}

/// The run time to declare to the master. A job without cores runs a DAG and waits for other jobs,
/// so no job may wait for it.
fn run_time(size: JobSize) -> RunTime {
    match (size.cpus_milli, size.runtime_secs) {
        (0, _) => RunTime::Unlimited,
        (_, 0) => RunTime::Finite,
        (_, secs) => RunTime::AtMost(Duration::from_secs(secs)),
    }
}
