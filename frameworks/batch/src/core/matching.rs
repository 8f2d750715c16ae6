//! Matches idle jobs to offers and launches them.
//!
//! `packing` chooses the offer for each job. A job that declares its run
//! time starts only on an agent that remains available for that long.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use allotment_framework_sdk::scheduling::{OfferSet, TaskBuilder};
use allotment_framework_sdk::{Call, Offer, Task};
use allotment_proto::internal::allot::{AccountView, SetAccountRequest};
use allotment_types::{ResourceName, Resources, TaskId, Timestamp};

use super::accounts::FairShareRank;
use super::ads::LaunchContext;
use super::agent_unavailability::is_relayed;
use super::autoclusters::MatchCache;
use super::error::PrepareTaskError;
use super::idle::IdleOrderKey;
use super::job::{ActiveRun, BatchJobState, JobKey, JobRun, JobSize, ParallelNode};
use super::offer_remainder::OfferRemainder;
use super::packing::OfferCandidate;
use super::record::QueueRecord;
use super::sharing::DirectFileAccess;
use super::spool::{self, JobFileAccess};
use super::submit::check_spec;
use super::{
    QueueCore, QueueEffect, QueueRejection, QueueReply, QueueTicket, checkpoints, java, job_ad,
    launch, machine_macros, slurm,
};
use crate::internal::job_options::slurm::{AllocatedNode, NODE_COMMAND};
use crate::internal::submit::spec;

/// HTCondor's `HoldReasonCode` for an expression that evaluates to undefined.
pub(super) const HOLD_UNDEFINED_EXPRESSION: u32 = 5;

/// The resources and position of a run on its agent.
pub(super) struct JobPlacement<'a> {
    pub(super) size: JobSize,
    /// The host ports of its services.
    pub(super) ports: Vec<u16>,
    /// For a parallel job: the node's index, and the hosts of all nodes.
    pub(super) node: u32,
    pub(super) hosts: &'a [&'a str],
    /// For a Slurm job with several nodes: all of them.
    pub(super) nodes: &'a [AllocatedNode],
}

/// A task with the options that [`Task`] has no field for.
pub(super) struct PreparedTask {
    task: Task,
    has_supervisor: bool,
    time_limit: Option<Duration>,
}

impl From<PreparedTask> for TaskBuilder {
    fn from(prepared: PreparedTask) -> Self {
        let task =
            Self::from(prepared.task).wrapper(prepared.has_supervisor.then_some(NODE_COMMAND));
        match prepared.time_limit {
            Some(limit) => task.time_limit(limit),
            None => task,
        }
    }
}

impl QueueCore {
    /// Places idle jobs on a set of offers: parallel jobs first, then single-node jobs.
    pub(super) fn on_offers(&mut self, now: Timestamp, offers: &mut OfferSet) {
        let size = |offer: &Offer| (offer.resources.cpus(), offer.resources.mem());
        for offer in offers.iter().map(|offer| &**offer) {
            let largest = self
                .largest_offers
                .entry(offer.agent.clone())
                .or_insert_with(|| offer.clone());
            if largest.attributes != offer.attributes || size(largest) < size(offer) {
                largest.clone_from(offer);
            }
        }
        self.schedule_parallel_jobs(now, offers);
        self.place_single_jobs(now, offers);
    }

    /// Launches a single-node job that has left its line, or holds it if its task cannot be built.
    pub(super) fn launch_job(
        &mut self,
        now: Timestamp,
        key: JobKey,
        size: JobSize,
        offer: &mut OfferCandidate<'_>,
    ) {
        let is_revocable = offer.remainder.subtract(size, &self.autoclusters);
        let placement = JobPlacement {
            size,
            ports: offer.remainder.ports(size, &mut self.nonces),
            node: 0,
            hosts: &[],
            nodes: &[],
        };
        match self.prepare_task(now, key, &offer.match_cache, placement) {
            Ok((mut prepared, run)) => {
                if is_revocable {
                    let task = &mut prepared.task;
                    let cpus = Resources::from_revocable_cpus(task.resources.cpus());
                    task.resources = task
                        .resources
                        .filter(|name, _| *name != ResourceName::CPUS)
                        .plus(&cpus);
                }
                self.record_launch(now, key, vec![run]);
                offer.open.launch(prepared.into());
            }
            Err(problem) => {
                self.hold_without_run(now, key, HOLD_UNDEFINED_EXPRESSION, 0, &problem.to_string())
            }
        }
    }

    /// The first single-node job that can start on this offer. Requirements are the most expensive
    /// check, so they come last.
    pub(super) fn next_job_for(
        &self,
        now: Timestamp,
        remainder: &OfferRemainder,
        match_cache: &MatchCache<'_>,
    ) -> Option<(FairShareRank, IdleOrderKey, JobSize)> {
        let heads = self
            .idle
            .heads_where(|size| size.nodes == 0 && remainder.fits(size, &self.autoclusters));
        let mut heads: BinaryHeap<_> = heads
            .filter_map(|(size, position)| {
                Some(Reverse((self.fair_share_rank(now, size)?, position, size)))
            })
            .collect();
        let mut in_order = std::iter::from_fn(|| Some(heads.pop()?.0));
        in_order.find(|(_, _, size)| {
            self.may_use(*size, match_cache.offer())
                && match_cache.meets(&self.autoclusters, size.autocluster)
        })
    }

    /// The fair-share rank of jobs of this size. `None` while a concurrency limit, a usage limit or a
    /// quota keeps them waiting.
    pub(super) fn fair_share_rank(&self, now: Timestamp, size: JobSize) -> Option<FairShareRank> {
        let rank = self.autoclusters.accounts.rank(
            size.account,
            self.autoclusters.charge(size).cpus_milli,
            now,
        );
        let rank =
            rank.filter(|_| self.is_within_limits(size) && !self.is_over_usage_limit(size))?;
        Some(if self.settings.order.is_fair_share() {
            rank
        } else {
            rank.without_usage(self.is_nice(size))
        })
    }

    /// Whether such jobs have `nice_user`, and so come after all others.
    pub(super) fn is_nice(&self, size: JobSize) -> bool {
        self.autoclusters
            .accounts
            .name(size.account)
            .starts_with("nice-user.")
    }

    /// Whether a job of this size waits for its account's quota, and not for a concurrency limit.
    pub(crate) fn is_over_quota(&self, size: JobSize) -> bool {
        let accounts = &self.autoclusters.accounts;
        let rank = accounts.rank(
            size.account,
            self.autoclusters.charge(size).cpus_milli,
            self.now,
        );
        self.is_within_limits(size) && rank.is_none()
    }

    pub(super) fn fits_and_matches(
        &self,
        size: JobSize,
        remainder: &OfferRemainder,
        match_cache: &MatchCache<'_>,
    ) -> bool {
        remainder.fits(size, &self.autoclusters)
            && match_cache.meets(&self.autoclusters, size.autocluster)
    }

    /// Creates the cache of requirement and rank results for one offer.
    pub(super) fn match_cache<'a>(&self, now: Timestamp, offer: &'a Offer) -> MatchCache<'a> {
        let agent_total = self
            .scheduler
            .plan()
            .agents
            .get(&offer.agent)
            .map(|agent| &**agent);
        let largest = agent_total
            .or_else(|| self.largest_offers.get(&offer.agent))
            .unwrap_or(offer);
        MatchCache::new(
            self.ad_environment(now),
            offer,
            largest.resources.clone(),
            self.shares_files(offer),
            self.scheduler.plan().earmark(&offer.id).is_some(),
        )
    }

    /// Whether the agent sees this machine's files.
    fn shares_files(&self, offer: &Offer) -> bool {
        let host = offer.agent_url.strip_prefix("http://");
        let host = host.and_then(|rest| rest.rsplit_once(':')).map(|(h, _)| h);
        offer.hostname == self.settings.hostname
            || (!is_relayed(offer)
                && host.is_some_and(|h| h.starts_with("127.") || h == "localhost" || h == "[::1]"))
    }

    /// Whether the concurrency limits admit another job of this size.
    pub(super) fn is_within_limits(&self, size: JobSize) -> bool {
        let shares = self.autoclusters.shares(size.autocluster);
        self.limits.first_exhausted(&shares).is_none()
    }

    /// The exhausted concurrency limit that an idle job waits for: its name and its capacity in
    /// thousandths.
    pub(crate) fn exhausted_limit(&self, key: JobKey) -> Option<(String, u64)> {
        let job = self.jobs.get(&key)?;
        let shares = self.autoclusters.shares(job.size.autocluster);
        let (name, capacity) = self.limits.first_exhausted(&shares)?;
        Some((name.to_owned(), capacity))
    }

    pub(super) fn on_set_account(&mut self, ticket: QueueTicket, request: &SetAccountRequest) {
        match self.autoclusters.accounts.set(request, self.now) {
            Ok((name, stored)) => {
                self.out
                    .persist
                    .push(QueueRecord::Account(name.to_string(), Box::new(stored)));
                self.request_reschedule();
                self.reply(
                    ticket,
                    QueueReply::Acted {
                        changed: 1,
                        unchanged: 0,
                    },
                );
            }
            Err(problem) => self.reply(
                ticket,
                QueueReply::Refused(QueueRejection::Invalid(problem.into())),
            ),
        }
    }

    /// The fair-share accounts.
    pub fn accounts(&self) -> Vec<AccountView> {
        self.autoclusters.accounts.views(self.now)
    }

    /// Builds the task for a job's next run, or for one of its nodes.
    ///
    /// # Errors
    /// The job needs an attribute that the machine does not define.
    pub(super) fn prepare_task(
        &mut self,
        now: Timestamp,
        key: JobKey,
        match_cache: &MatchCache<'_>,
        placement: JobPlacement<'_>,
    ) -> Result<(PreparedTask, JobRun), PrepareTaskError> {
        let (offer, nonce) = (match_cache.offer(), self.next_nonce());
        let job_and_cluster = self.jobs.get(&key).zip(self.clusters.get(&key.cluster));
        let (job, cluster) = job_and_cluster.ok_or(PrepareTaskError::JobGone)?;
        let mut spec = spec::of_node(job.spec(key, cluster), placement.node);
        if !cluster.tables.is_empty() {
            check_spec(&spec)?;
        }
        let mut outputs = Vec::new();
        if spec.machine_macros() {
            let ad_of_job = job_ad::from_view(&self.view(key, job, cluster), now.as_secs_f64());
            let before = [spec.output.clone(), spec.error.clone()];
            machine_macros::expand_in_spec(&mut spec, match_cache.ad(), &ad_of_job)?;
            if before.iter().flatten().any(|path| path.contains("$$(")) {
                outputs = vec![spec.output().to_owned(), spec.error().to_owned()];
            }
        }
        let access =
            JobFileAccess::of_cluster(&self.settings.spool_dir, key.cluster, &cluster.template);
        if cluster.template.spool.is_some() {
            spool::redirect_inputs(&mut spec, &access.inputs());
        }
        // The leader's machine may have other files under the paths of a remote cluster.
        let (host, shares_files) = match self.remote_machine(key.cluster) {
            Some(machine) => (&machine.host, offer.hostname == machine.host),
            None => (&self.settings.hostname, self.shares_files(offer)),
        };
        let sees_files = shares_files || super::sharing::is_on_own_site(&spec, offer, host);
        let has_supervisor = cluster.partition.is_some();
        let direct = match has_supervisor {
            true => DirectFileAccess::ALL,
            false => (self.settings.sharing).direct_access(&spec, offer, sees_files),
        };
        java::as_command(&mut spec, direct.directory);
        let is_resumed = job.checkpoints > 0;
        if let Some(directory) = access.checkpoint(key, job.checkpoints) {
            let inputs = &mut spec.transfer_input.get_or_insert_default().items;
            inputs.push(format!("{directory}/{}/", checkpoints::FILES));
        }
        let starts = job.starts.saturating_add(1);
        let mut id = format!("{key}.{starts}-{nonce:08x}");
        if !placement.hosts.is_empty() {
            id += &format!("-node{}", placement.node);
        }
        let id = TaskId::parse(&id)?;
        let context = LaunchContext {
            key,
            cluster,
            size: placement.size,
            starts,
            now,
            ports: &placement.ports,
            user: self.settings.container_user.as_deref(),
            access: &access,
            node: placement.node,
            hosts: placement.hosts,
        };
        let mut task = if has_supervisor {
            let nodes = match placement.nodes {
                [] => vec![slurm::allocated_node(offer, placement.size, None)],
                nodes => nodes.to_vec(),
            };
            let in_domain = self.settings.sharing.has_agent(offer) == Some(true);
            slurm::build_task(id, &spec, nodes, in_domain, &context)
        } else {
            launch::build(id, &spec, offer, shares_files, direct, &context, is_resumed)
        };
        if let Some(custom_resources) = self.autoclusters.custom_resources(placement.size) {
            task.resources.add(custom_resources);
        }
        self.task_policy(job.size, job.priority, placement.node)
            .write(&mut task.labels);
        let run = JobRun {
            task: task.id.clone(),
            agent: offer.agent.clone(),
            host: offer.hostname.as_str().into(),
            agent_url: offer.agent_url.as_str().into(),
            launched: now,
            started: None,
            ports: placement.ports,
            outputs,
            direct,
            other_hosts: match (placement.node, placement.hosts) {
                (0, [_, others @ ..]) => others.iter().map(ToString::to_string).collect(),
                _ => Vec::new(),
            },
        };
        let prepared = PreparedTask {
            task,
            has_supervisor,
            time_limit: self
                .time_limit(job.size, &spec)
                .filter(|_| placement.node == 0),
        };
        Ok((prepared, run))
    }

    /// Records that a job runs, with one run for each node.
    pub(super) fn record_launch(&mut self, now: Timestamp, key: JobKey, runs: Vec<JobRun>) {
        self.tasks
            .extend(runs.iter().map(|run| (run.task.clone(), key)));
        let mut runs = runs.into_iter();
        let (Some(job), Some(run)) = (self.jobs.get_mut(&key), runs.next()) else {
            return;
        };
        let shares = self.autoclusters.shares(job.size.autocluster);
        self.limits.acquire(&shares);
        if !shares.is_empty() {
            self.scheduler.all_demand_changed();
        }
        job.starts = job.starts.saturating_add(1);
        job.since = now;
        job.reason = None;
        job.launched_with = None;
        job.state = BatchJobState::Running(Box::new(ActiveRun {
            shares,
            nodes: runs.map(ParallelNode::new).collect(),
            ..ActiveRun::new(run)
        }));
        self.persist_job(key);
        self.start_charging(key);
        self.counts.launched += 1;
        self.dependencies.on_job_changed(key);
        self.rack_searches.forget(key);
        self.stated_layouts.forget(key);
    }

    /// Returns a nonce that keeps task ids unique across databases and across restarts.
    fn next_nonce(&mut self) -> u32 {
        u32::try_from(self.nonces.next_u64() >> 32).unwrap_or(0)
    }

    /// Detaches an ended run from its job: forgets its task and stores it as the job's last run.
    pub(super) fn detach_run(&mut self, key: JobKey) -> Option<Box<ActiveRun>> {
        let job = self.jobs.get_mut(&key)?;
        if !matches!(job.state, BatchJobState::Running(_)) {
            return None;
        }
        let BatchJobState::Running(running) =
            std::mem::replace(&mut job.state, BatchJobState::Idle)
        else {
            return None;
        };
        job.record_last_run(&running);
        self.tasks.remove(&running.run.task);
        self.release_usage(&running);
        self.detach_nodes(key, &running);
        self.discard_kept(key, &running);
        if !running.nodes.is_empty() && running.ending.is_none() {
            // The failure may be in another node, so node 0 may still be running.
            let (task, agent) = (running.run.task.clone(), Some(running.run.agent.clone()));
            self.call(Call::Kill {
                task,
                agent,
                grace: None,
            });
        }
        self.out
            .then
            .push(QueueEffect::RunEnded(running.run.task.clone()));
        Some(running)
    }
}
