//! Reports idle jobs to the master as demand: one entry per line (a queue of identical idle jobs),
//! in scheduling order.
//!
//! A line's *head* is its first job. A line is *stuck* while the master reports that it cannot
//! start: its agents are occupied, none fits, or it exceeds a quota.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Offer;
use allotment_framework_sdk::demand::{PRIORITY_INTERACTIVE, RunTime, Shape, TaskPolicy, Waiting};
use allotment_framework_sdk::plan::WaitReason;

use super::QueueCore;
use super::accounts::FairShareRank;
use super::idle::IdleOrderKey;
use super::job::{BatchJobState, JobKey, JobSize};
use super::stated_lines::StatedLine;

/// A statement gives the places of about this many jobs, and of at least a few in each line. The
/// master waits for the next statement once they have room.
const PLACES_MAX: usize = 256;
const PLACES_PER_LINE_MIN: usize = 4;

/// The first job of a line.
pub(super) type IdleLineHead = (FairShareRank, IdleOrderKey, JobSize);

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
        let lines = self.lines_to_state(heads);
        let mut entries: Vec<(JobSize, Waiting)> = lines
            .iter()
            .map(|line| (line.head.2, self.demand_entry(line.head)))
            .collect();
        if lines.len() > 1 {
            self.state_order(&lines, &mut entries);
        }
        entries
    }

    fn demand_entry(&mut self, (_, (.., first), size): IdleLineHead) -> Waiting {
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
                .jobs_within_quota(size.account, self.autoclusters.charge(size).cpus_milli),
            self.jobs_within_user_limit(size),
            // The next parallel job of the line may have other nodes.
            (size.nodes > 0).then_some(1),
        ];
        let least = remaining_limits.into_iter().flatten().min();
        entry.startable = least.and_then(|limit| u32::try_from(limit).ok());
        entry.run_time = self.run_time(size);
        entry.spread = size.nodes > 0;
        if size.nodes > 0 && entry.count > 1 {
            (entry.ahead, entry.has_sequel) = (Some(1), true);
        }
        entry
    }

    /// Adds what the master needs to serve the entries as the queue would: the standing of each
    /// account, and the places of the first jobs.
    fn state_order(&self, lines: &[StatedLine], entries: &mut [(JobSize, Waiting)]) {
        let is_fair_share = self.settings.order.is_fair_share();
        let mut n_lines: BTreeMap<u32, usize> = BTreeMap::new();
        for (size, _) in entries.iter() {
            *n_lines.entry(size.account).or_default() += 1;
        }
        let n_live = lines.iter().filter(|line| !line.is_stuck).count();
        let per_line = (PLACES_MAX / n_live.max(1)).max(PLACES_PER_LINE_MIN);
        let mut jobs: Vec<(IdleOrderKey, usize)> = Vec::new();
        for (index, (line, (size, entry))) in lines.iter().zip(entries.iter_mut()).enumerate() {
            let (rank, has_other_users) = (line.head.0, n_lines.len() > 1);
            if has_other_users {
                let standing = entry.user.insert(
                    self.autoclusters
                        .accounts
                        .standing(rank, self.autoclusters.charge(*size)),
                );
                standing.step *= u64::from(is_fair_share);
            }
            let has_peers = !is_fair_share || n_lines[&size.account] > 1;
            let is_one_known = line.stands_for_others || (has_other_users && rank.is_by_quota());
            let n_places = if has_peers && !is_one_known && !line.is_stuck {
                per_line
            } else {
                1
            };
            jobs.extend(
                self.idle
                    .before(*size, None)
                    .take(n_places)
                    .map(|job| (job, index)),
            );
            if line.stands_for_others
                || ((has_peers || is_one_known) && entry.count as usize > n_places)
            {
                entry.ahead = entry.ahead.or_else(|| u32::try_from(n_places).ok());
                entry.has_sequel = true;
            }
        }
        jobs.sort();
        for ((_, index), place) in jobs.into_iter().zip(0..) {
            entries[index].1.places.push(place);
        }
    }

    pub(super) fn is_stuck(&self, size: JobSize) -> bool {
        self.stuck_lines.contains(&size)
    }

    /// Whether the line was reported under this key.
    fn is_reported_as(&self, size: JobSize, key: &str) -> bool {
        let reported = self.reported_demand.get(&self.role_of(size));
        reported.and_then(|sizes| sizes.get(key)) == Some(&size)
    }

    /// Reads the master's reasons. Returns whether other lines are stuck than before.
    pub(super) fn update_stuck_lines(&mut self) -> bool {
        self.reserved_lines = self.lines_waiting_as(&["reserved", "preempting"]);
        let lines = self.lines_waiting_as(&["occupied", "too-large", "no-agent", "exceeds-quota"]);
        std::mem::replace(&mut self.stuck_lines, lines) != self.stuck_lines
    }

    pub(super) fn shape(&mut self, size: JobSize, copies: u32) -> Shape {
        self.match_agents([size]);
        let mut shape = Shape::new(self.autoclusters.resources(size));
        shape.any_ports = u32::try_from(size.ports).unwrap_or(u32::MAX);
        shape.copies = copies;
        shape.eligible = self.eligibility.agents_of(size).cloned();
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
            run_time: self.run_time(size),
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
            && self.stays_for_implied_run_time(size, offer)
    }

    /// Whether an agent accepts any user of the account. If several users share an account, the
    /// agent itself rejects the jobs of the other users.
    pub(super) fn accepts_user(&self, size: JobSize, agent: &Offer) -> bool {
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
        let demand_key = self.demand_key(job.size);
        let Some(mut reason) = self.scheduler.wait_reason(&demand_key).cloned() else {
            let is_unstated = !self.is_reported_as(job.size, &demand_key);
            return is_unstated.then(|| self.reason_of_unstated(job.size))?;
        };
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
            let load = self
                .autoclusters
                .accounts
                .load_of(self.autoclusters.charge(size));
            let n = usize::try_from(lead.div_ceil(load.max(1))).unwrap_or(usize::MAX);
            let n = n.min(self.idle.count(size));
            *lead = lead.saturating_sub(load.saturating_mul(n as u64));
            n
        });
        Some(in_line + others.sum::<usize>())
    }

    /// The run time to declare to the master. A job without cores runs a DAG and waits for other jobs,
    /// so no job may wait for it.
    fn run_time(&self, size: JobSize) -> RunTime {
        match (size.cpus_milli, self.run_time_secs(size)) {
            (0, _) => RunTime::Unlimited,
            (_, 0) => RunTime::Finite,
            (_, secs) => RunTime::AtMost(Duration::from_secs(secs)),
        }
    }
}
