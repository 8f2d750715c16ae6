//! The planner's outcomes as text: the cause of a wait, and what ends it.

use allotment_allocator::{Amounts, Quota};
use allotment_proto::allot::WaitReason;
use allotment_proto::plan::YieldRequest;
use allotment_types::shell::quote_if_needed;
use allotment_types::{AgentId, Fixed, FrameworkId, ResourceName, Resources, Role};

use super::devices::without_devices;
use super::plan::{Fragmentation, QuotaBlock, WaitCause, WaitRemedy};
use super::statement::WaitingUnits;
use super::{ClusterDemand, DemandEntry, HoldStage, PlanningView};
use crate::internal::core::text::truncated;

/// The most entries or holds that one answer of `allot why` lists.
const LISTED_MAX: usize = 10;

impl ClusterDemand {
    /// Why an entry waits; `None` when it can start.
    pub(super) fn wait_reason(
        &self,
        view: PlanningView<'_>,
        framework: &FrameworkId,
        role: &Role,
        entry: &DemandEntry,
    ) -> Option<WaitReason> {
        let waiting = &entry.waiting;
        if let Some(at) = waiting.not_before {
            let room = self.kept_room_of(framework, role, entry)?;
            return Some(WaitReason {
                role: role.to_string(),
                key: waiting.key.to_string(),
                kind: "kept".to_owned(),
                cause: format!(
                    "its framework delays the restart, and its room on agent {} is kept",
                    view.cluster.hostname(&room.agent)
                ),
                advice: format!("wait: it starts at {}", at.utc()),
            });
        }
        let wait_cause = entry.outcome.cause.as_ref().filter(|_| waiting.count > 0)?;
        let needs = describe_needs(waiting);
        let add_agent = format!("add an agent that it may use, with room for {needs}");
        let (kind, cause, advice) = match wait_cause {
            WaitCause::Reserved {
                agent,
                n_awaited,
                by,
            } => {
                let by = by
                    .map(|at| format!(", by {} according to their declared run times", at.utc()))
                    .unwrap_or_default();
                let others = if waiting.n_tasks() > 1 {
                    " and the other agents that it needs"
                } else {
                    ""
                };
                (
                    "reserved",
                    format!(
                        "room is reserved for it on agent {}{others}",
                        view.cluster.hostname(agent)
                    ),
                    format!("wait: it starts once {n_awaited} of the tasks there have ended{by}"),
                )
            }
            WaitCause::Yielding { agent, n_asked } => (
                "reserved",
                format!(
                    "room is reserved for it on agent {}, where {n_asked} movable task(s) are asked to end",
                    view.cluster.hostname(agent)
                ),
                "wait: it starts once they have finished their current work".to_owned(),
            ),
            WaitCause::Preempting { agent } => (
                "preempting",
                format!(
                    "tasks on agent {} are being stopped to make room for it",
                    view.cluster.hostname(agent)
                ),
                "wait: it starts once they have exited".to_owned(),
            ),
            WaitCause::Queued => (
                "queued",
                format!(
                    "no agent that it may use has {needs} available, and role {role} gets its fair share of what becomes free"
                ),
                format!("wait for its turn, or {add_agent}"),
            ),
            WaitCause::Quota(QuotaBlock::Limit { role, needed })
            | WaitCause::ExceedsQuota(QuotaBlock::Limit { role, needed }) => {
                Self::explain_limit(view, role, needed)?
            }
            WaitCause::Quota(QuotaBlock::Guarantees { role, name, short })
            | WaitCause::ExceedsQuota(QuotaBlock::Guarantees { role, name, short }) => {
                self.explain_guarantee(role, name, *short)
            }
            WaitCause::Occupied => (
                "occupied",
                format!(
                    "services and other tasks that run indefinitely leave no room for {needs} on the agents that it may use"
                ),
                format!("{add_agent}, or stop some of those tasks"),
            ),
            WaitCause::TooLarge if let Some(port) = unoffered_port(view, waiting) => (
                "too-large",
                format!("it needs host port {port}, which no agent that it may use offers"),
                format!(
                    "use a port that agents offer (31000 to 32000 by default), or add {port} to `ports` in an agent's --resources"
                ),
            ),
            WaitCause::TooLarge => (
                "too-large",
                format!(
                    "the agents that it may use have no room for {needs} even when empty{}",
                    if waiting.has_gpu_fraction() {
                        ", or are too old to share GPUs"
                    } else {
                        ""
                    }
                ),
                format!("{add_agent}, or request less"),
            ),
            WaitCause::NoAgent if !view.has_connected_agents => (
                "no-agent",
                "the cluster has no connected agents".to_owned(),
                format!("add an agent with room for {needs}"),
            ),
            WaitCause::NoAgent => (
                "no-agent",
                "every agent is drained, deactivated or excluded by its placement constraints"
                    .to_owned(),
                format!(
                    "see `allot node list`; {add_agent}, activate one, or relax the constraints"
                ),
            ),
            WaitCause::Unoffered => (
                "no-agent",
                "the allocator does not offer its framework the agents that are large enough"
                    .to_owned(),
                format!("`allot why {framework}` names the rule, such as a missing GPU capability"),
            ),
            WaitCause::Declined => (
                "declined",
                "its framework declined the room that was offered for it".to_owned(),
                "wait: the room is offered again after a pause".to_owned(),
            ),
        };
        let advice = match &entry.outcome.remedy {
            WaitRemedy::None => advice,
            WaitRemedy::AwaitYield { n_asked } => format!(
                "wait: {n_asked} movable task(s) of the role are asked to end after their current work"
            ),
            WaitRemedy::EnablePreemption if kind == "guarantees" => {
                "lend out unused guarantees with `allot role preemption on`".to_owned()
            }
            WaitRemedy::EnablePreemption => format!(
                "it is within its role's guarantee, so `allot role preemption on` makes room for it; otherwise {advice}"
            ),
            WaitRemedy::AwaitPreemption => {
                let at = entry.starved_since.unwrap_or(view.cluster.now)
                    + self.preempt_after.unwrap_or_default();
                format!(
                    "wait: it is within its role's guarantee, and other tasks are preempted for it at {}",
                    at.utc()
                )
            }
            WaitRemedy::Weight { role, weight } => format!(
                "other roles with waiting tasks come first; raise its share with `allot role weight {} {weight}`",
                quote_if_needed(role.as_str())
            ),
        };
        let advice = match self.pools.note(framework, role, &waiting.key) {
            Some(note) if note.is_growing() => format!("wait: {}", note.text),
            Some(note) => format!("{advice}; {}", note.text),
            None if ["no-agent", "too-large"].contains(&kind) => self
                .advice_without_note(view, role, entry)
                .unwrap_or(advice),
            None => advice,
        };
        let cause = match &entry.outcome.fragmentation {
            Some(found) if ["reserved", "queued", "occupied"].contains(&kind) => {
                format!("{}; {cause}", describe_fragmentation(found))
            }
            _ => cause,
        };
        let cause = match self.describe_holder(view, entry) {
            Some(holder) => format!("{holder}; {cause}"),
            None if entry.outcome.is_quota_held => {
                format!("{cause}, counting what is reserved for work ahead of it")
            }
            None => cause,
        };
        let kind = if matches!(entry.outcome.cause, Some(WaitCause::ExceedsQuota(_))) {
            "exceeds-quota"
        } else {
            kind
        };
        Some(WaitReason {
            role: role.to_string(),
            key: waiting.key.to_string(),
            kind: kind.to_owned(),
            cause,
            advice,
        })
    }

    /// The requests to a framework to end movable tasks.
    pub(super) fn yield_requests<'a>(
        &'a self,
        view: PlanningView<'a>,
        id: &'a FrameworkId,
    ) -> impl Iterator<Item = YieldRequest> {
        let requests = self
            .yield_requests
            .iter()
            .filter(move |it| it.framework == *id);
        requests.map(move |request| {
            let mut wire = YieldRequest::default();
            (wire.role, wire.task_id) = (request.role.to_string(), request.task.to_string());
            wire.cause = format!(
                "work of {} in role {} waits for its room",
                view.cluster.framework_name(&request.for_entry.framework),
                request.for_entry.role
            );
            wire.advice = "give it no new work, and end it when it is idle".to_owned();
            wire
        })
    }

    /// Names the work for which the room is reserved that an entry could otherwise use.
    fn describe_holder(&self, view: PlanningView<'_>, entry: &DemandEntry) -> Option<String> {
        let agent = entry.outcome.held_agent.as_ref()?;
        let kept = self.kept.iter().filter(|room| room.agent == *agent);
        let holds = self.holds.iter().filter(|hold| {
            hold.stage == HoldStage::Waiting
                && (hold.alternates.contains(agent)
                    || hold.claims.iter().any(|it| it.agent == *agent))
        });
        let holder = holds
            .map(|it| &it.entry)
            .chain(kept.map(|it| &it.entry))
            .next()?;
        Some(format!(
            "the free room on agent {} is reserved for work of {} in role {}, which is ahead of it",
            view.cluster.hostname(agent),
            view.cluster.framework_name(&holder.framework),
            holder.role
        ))
    }

    fn explain_limit(
        view: PlanningView<'_>,
        role: &Role,
        needed: &Resources,
    ) -> Option<(&'static str, String, String)> {
        let (name, limit) = view
            .shares
            .quotas
            .get(role)?
            .limits
            .iter()
            .find(|(name, limit)| needed.scalar(name) > **limit)?;
        let unit = name.unit();
        let cause = format!(
            "role {role} is limited to {name} {limit}{unit} by its quota and would need {}{unit}",
            needed.scalar(name)
        );
        let mut raised = view.shares.quotas.get(role)?.clone();
        raised
            .limits
            .iter_mut()
            .for_each(|(name, limit)| *limit = needed.scalar(name).max(*limit));
        Some((
            "limit",
            cause,
            format!("raise the limit with `{}`", quota_command(role, &raised)),
        ))
    }

    fn explain_guarantee(
        &self,
        role: &Role,
        name: &ResourceName,
        short: Fixed,
    ) -> (&'static str, String, String) {
        let lending = if self.preempt_after.is_some() && !self.restrictions.unlent.contains(role) {
            ", and only tasks that can be preempted may borrow them"
        } else {
            ""
        };
        let cause = format!("{name} are set aside for the guarantee of role {role}{lending}");
        (
            "guarantees",
            cause,
            format!(
                "add an agent with {name} {short}{}, or lower that guarantee",
                name.unit()
            ),
        )
    }

    /// Lines for `allot why` about the selected frameworks and roles.
    pub(in crate::internal::core) fn why_waiting(
        &self,
        view: PlanningView<'_>,
        selects: impl Fn(&FrameworkId, &Role) -> bool,
    ) -> Vec<String> {
        let entries = self
            .active_entries(view)
            .filter(|(id, role, _)| selects(id, role));
        let lines = entries.filter_map(|(id, role, entry)| {
            let WaitReason {
                key, cause, advice, ..
            } = self.wait_reason(view, id, role, entry)?;
            Some(format!(
                "{} of {} ({} waiting): {cause}; {advice}",
                truncated(&key),
                view.cluster.framework_name(id),
                entry.waiting.count
            ))
        });
        lines.take(LISTED_MAX).collect()
    }

    /// Lines for `allot why` about the room that is reserved on an agent.
    pub(in crate::internal::core) fn why_held(
        &self,
        view: PlanningView<'_>,
        agent: &AgentId,
    ) -> Vec<String> {
        let holds = self
            .holds
            .iter()
            .filter(|hold| hold.stage == HoldStage::Waiting);
        let lines = holds.filter_map(|hold| {
            let claim = hold
                .claims
                .iter()
                .find(|claim| claim.agent == *agent || hold.alternates.contains(agent))?;
            Some(format!(
                "{} is reserved for {} of {} as it becomes free",
                without_devices(&claim.resources),
                truncated(&hold.entry.key),
                view.cluster.framework_name(&hold.entry.framework)
            ))
        });
        let kept = self
            .kept
            .iter()
            .filter(|room| room.agent == *agent)
            .map(|room| {
                format!(
                    "{} is kept for the restart of {} of {}",
                    room.resources,
                    truncated(&room.entry.key),
                    view.cluster.framework_name(&room.entry.framework)
                )
            });
        kept.chain(lines).take(LISTED_MAX).collect()
    }
}

fn describe_fragmentation(found: &Fragmentation) -> String {
    let mut text = format!(
        "fragmentation: {} {} are free on {} agent(s), but none has room for the whole task",
        found.name, found.free, found.n_agents
    );
    let parts = [
        (found.stranded, "on agents that lack its other resources"),
        (found.of_other_teams, "on GPUs that other teams use"),
    ];
    let parts = parts.iter().filter(|(amount, _)| !amount.is_zero());
    let parts: Vec<String> = parts
        .map(|(amount, place)| format!("{amount} {place}"))
        .collect();
    if !parts.is_empty() {
        text += &format!(" ({})", parts.join(", "));
    }
    text
}

/// Describes the resources that one unit needs.
pub(super) fn describe_needs(waiting: &WaitingUnits) -> String {
    let shapes = waiting.shapes.iter().map(|shape| {
        let copies = if shape.copies > 1 {
            format!("{} × ", shape.copies)
        } else {
            String::new()
        };
        let ports = if shape.any_ports > 0 {
            format!("; {} port(s)", shape.any_ports)
        } else {
            String::new()
        };
        format!(
            "{copies}[{}{ports}]",
            truncated(&shape.resources.to_string())
        )
    });
    shapes.collect::<Vec<_>>().join(" and ")
}

/// A port that an entry names, and that none of its agents has.
fn unoffered_port(view: PlanningView<'_>, waiting: &WaitingUnits) -> Option<u64> {
    waiting.shapes.iter().find_map(|shape| {
        let is_eligible =
            |id| (shape.eligible.as_ref()).is_none_or(|it| it.group_of.contains_key(id));
        let mut missing = shape.resources.ports();
        for agent in view.cluster.agents.values() {
            if missing.is_empty() {
                break;
            } else if is_eligible(&agent.id) {
                missing = missing.difference(&agent.total.ports());
            }
        }
        missing.numbers().next()
    })
}

/// The command that sets a whole quota.
fn quota_command(role: &Role, quota: &Quota) -> String {
    let flag = |flag: &str, amounts: &Amounts| {
        let pairs: Vec<String> = amounts
            .iter()
            .map(|(name, amount)| format!("{name}={amount}"))
            .collect();
        if pairs.is_empty() {
            String::new()
        } else {
            format!(" --{flag} {}", quote_if_needed(&pairs.join(",")))
        }
    };
    format!(
        "allot role quota set {}{}{}",
        quote_if_needed(role.as_str()),
        flag("limit", &quota.limits),
        flag("guarantee", &quota.guarantees)
    )
}
