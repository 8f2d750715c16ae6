//! Summarises a deep queue for the master, without losing a job that could start.
//!
//! A line is left out only if an earlier stated one asks for no more of anything, on the same agents.
//! While that one cannot start, neither can the line. Once it does, the queue states its lines again.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::plan::WaitReason;
use allotment_types::{Resources, Role};

use super::QueueCore;
use super::demand::IdleLineHead;
use super::job::JobSize;

/// This many lines are stated in any case, and half as many stuck ones. One plan can then start many
/// jobs, and pools learn how many agents to add.
const FIRST_LINES: usize = 64;

#[derive(Debug)]
pub(super) struct StatedLine {
    pub(super) head: IdleLineHead,
    pub(super) is_stuck: bool,
    /// Later lines were left out because of it.
    pub(super) stands_for_others: bool,
}

/// What lines must have in common to be compared by their amounts.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LineClass<'a> {
    agents: Option<usize>,
    custom_resources: Option<&'a Resources>,
    /// These change the rules: an agent's lifetime excludes only declared run times, for example.
    has_run_time: bool,
    has_cores: bool,
    shares_gpu: bool,
}

const fn asks_no_more(size: JobSize, other: JobSize) -> bool {
    size.cpus_milli <= other.cpus_milli
        && size.memory_mib <= other.memory_mib
        && size.gpus_milli <= other.gpus_milli
        && size.disk_mib <= other.disk_mib
        && size.ports <= other.ports
        && size.runtime_secs <= other.runtime_secs
}

/// The smallest stated lines of one class, each with its index.
#[derive(Debug, Default)]
struct SmallestLines(Vec<(JobSize, usize)>);

impl SmallestLines {
    fn below(&self, size: JobSize) -> Option<usize> {
        let (_, index) = self
            .0
            .iter()
            .rfind(|(known, _)| asks_no_more(*known, size))?;
        Some(*index)
    }

    fn add(&mut self, size: JobSize, index: usize) {
        self.0.retain(|(known, _)| !asks_no_more(size, *known));
        self.0.push((size, index));
    }
}

impl QueueCore {
    /// `None` for parallel jobs, whose size describes only their first node.
    fn class_of(&self, size: JobSize) -> Option<LineClass<'_>> {
        (size.nodes == 0).then(|| LineClass {
            agents: self.eligibility.list_of(size),
            custom_resources: self.autoclusters.custom_resources(size),
            has_run_time: size.runtime_secs > 0,
            has_cores: size.cpus_milli > 0,
            shares_gpu: !size.gpus_milli.is_multiple_of(1000),
        })
    }

    /// Selects among the lines of one role, which are in scheduling order.
    pub(super) fn lines_to_state(&mut self, heads: &[IdleLineHead]) -> Vec<StatedLine> {
        self.match_agents(heads.iter().map(|(.., size)| *size));
        let mut classes: BTreeMap<LineClass<'_>, [SmallestLines; 2]> = BTreeMap::new();
        let (mut lines, mut n_stuck) = (Vec::<StatedLine>::new(), 0);
        for head @ (.., size) in heads {
            let mut is_stuck = self.is_stuck(*size);
            if let Some([stuck, live]) = self
                .class_of(*size)
                .map(|it| classes.entry(it).or_default())
            {
                is_stuck |= stuck.below(*size).is_some();
                let (smallest, is_early) = match is_stuck {
                    true => (stuck, n_stuck < FIRST_LINES / 2),
                    false => (live, lines.len() - n_stuck < FIRST_LINES),
                };
                match smallest.below(*size) {
                    // A line that is left out would lose its reservation.
                    Some(index) if !is_early && !self.reserved_lines.contains(size) => {
                        lines[index].stands_for_others = true;
                        continue;
                    }
                    // A line that stands for others starts only one job with each statement.
                    None if is_stuck || !is_early => smallest.add(*size, lines.len()),
                    Some(_) | None => {}
                }
            }
            n_stuck += usize::from(is_stuck);
            lines.push(StatedLine {
                head: *head,
                is_stuck,
                stands_for_others: false,
            });
        }
        lines
    }

    /// The stated lines for which the master gives one of these kinds of reason.
    pub(super) fn lines_waiting_as(&self, kinds: &[&str]) -> BTreeSet<JobSize> {
        let reasons = self.scheduler.plan().reasons.iter();
        let lines = reasons
            .filter(|it| kinds.contains(&it.kind.as_str()))
            .filter_map(|reason| {
                self.reported_demand
                    .get(&Role::parse(&reason.role).ok()?)?
                    .get(&reason.key)
            });
        lines.copied().collect()
    }

    /// Why a line waits that was left out: it is too large, or the line that stands for it waits.
    pub(super) fn reason_of_unstated(&self, size: JobSize) -> Option<WaitReason> {
        self.fair_share_rank(self.now, size)?;
        let (class, needs) = (
            Some(self.class_of(size)?),
            self.autoclusters.resources(size),
        );
        let stated = self.reported_demand.get(&self.role_of(size))?.iter();
        let smaller =
            stated.filter(|(_, it)| asks_no_more(**it, size) && self.class_of(**it) == class);
        let (key, smaller) = smaller.max_by_key(|(_, it)| (self.is_stuck(**it), **it))?;
        let mut reason = self.scheduler.wait_reason(key)?.clone();
        let agents = &self.scheduler.plan().agents;
        let holds_it = |id| {
            agents
                .get(id)
                .is_some_and(|it| it.resources.flattened().contains(&needs))
        };
        let fits = match self.eligibility.agents_of(size) {
            Some(groups) => groups.iter().flat_map(|it| &it.agents).any(holds_it),
            None => agents.keys().any(holds_it),
        };
        let add_agent = format!("add an agent that it may use, with room for [{needs}]");
        let (.., job) = self.idle.head(*smaller)?;
        reason.cause = format!(
            "job {job} asks for no more, and waits too: {}",
            reason.cause
        );
        match reason.kind.as_str() {
            "no-agent" | "too-large" | "occupied" => reason.advice = add_agent,
            _ if !fits => {
                "too-large".clone_into(&mut reason.kind);
                reason.cause = format!(
                    "the agents that it may use have no room for [{needs}] even when empty"
                );
                reason.advice = format!("{add_agent}, or request less");
            }
            "limit" | "guarantees" | "exceeds-quota" => {
                reason.advice =
                    format!("for that job, {}; this one needs [{needs}]", reason.advice);
            }
            _ => {
                (reason.kind, reason.advice) = ("queued".to_owned(), "wait for its turn".to_owned())
            }
        }
        Some(reason)
    }
}
