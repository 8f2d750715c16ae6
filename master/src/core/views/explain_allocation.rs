//! Explains the state of a role or an agent from the allocation module's reports.

use std::collections::BTreeMap;

use allotment_allocator::{
    Accumulation, AccumulationProgress, ClientReport, OfferEligibility, Share, Unoffered,
};
use allotment_types::{AgentId, FrameworkId, Role};

use super::super::MasterCore;
use super::super::offers::inverse::answer_views;
use super::super::operator::maintenance::{Activity, describe_duration};
use super::super::operator::shares::format_amounts;
use super::super::text::{LISTED_NAMES_MAX, format_resources_brief, format_span};

impl MasterCore {
    /// Explains a role's guarantees and the limits on its allocation.
    pub(super) fn explain_role_allocation(&self, role: &Role) -> Vec<String> {
        let Some(report) = self.allocator.explain_role(role) else {
            return Vec::new();
        };
        let mut lines = Vec::new();
        if !report.quota.guarantees.is_empty() {
            lines.push(if report.unsatisfied.values().all(|a| a.is_zero()) {
                format!(
                    "its guarantee of {} is met",
                    format_amounts(&report.quota.guarantees)
                )
            } else {
                format!(
                    "its guarantee of {} is not met; it still needs {}",
                    format_amounts(&report.quota.guarantees),
                    format_amounts(&report.unsatisfied)
                )
            });
        }
        for limit_usage in &report.rooms {
            let unit = limit_usage.name.unit();
            let quota_name = if limit_usage.role == *role {
                "its quota".to_owned()
            } else {
                format!("the quota of role {}", limit_usage.role)
            };
            let state = if limit_usage.consumed >= limit_usage.limit {
                ", so it gets no more"
            } else {
                ""
            };
            lines.push(format!(
                "{quota_name} limits {} to {}{unit}, and {}{unit} are consumed{state}",
                limit_usage.name, limit_usage.limit, limit_usage.consumed
            ));
        }
        if let Some((next, share)) = report.before.last() {
            let n = report.n_before;
            let roles = if n == 1 { "role comes" } else { "roles come" };
            lines.push(format!(
                "{n} {roles} before it; {next} is next with a share of {}",
                percent(*share)
            ));
        }
        for client in &report.clients {
            lines.extend(self.describe_eligibility(client));
        }
        lines.extend(self.explain_accumulations(|held| held.role == *role));
        lines.extend(self.explain_round_in_progress());
        lines
    }

    /// Describes the resources that are being accumulated until a task fits, one line per
    /// framework. The oldest accumulation is listed first.
    pub(super) fn explain_accumulations(
        &self,
        include: impl Fn(&Accumulation) -> bool,
    ) -> Vec<String> {
        let mut by_framework: BTreeMap<FrameworkId, Vec<AccumulationProgress>> = BTreeMap::new();
        for held in self.allocator.kept() {
            if include(&held.accumulation) {
                let framework = held.accumulation.framework.clone();
                by_framework.entry(framework).or_default().push(held);
            }
        }
        let lines = by_framework.iter_mut().map(|(framework, held)| {
            held.sort_by_key(|held| held.since);
            let named = held.iter().take(LISTED_NAMES_MAX).map(|held| {
                let bundle = held.accumulation.bundle.iter();
                let parts = bundle.filter_map(|(name, amount)| {
                    let gathered = held.gathered.get(name).copied().unwrap_or_default();
                    let unit = name.unit();
                    (gathered < *amount).then(|| format!("{gathered} of {amount}{unit} {name}"))
                });
                let parts: Vec<String> = parts.collect();
                format!(
                    "{} on {}, held for {}",
                    parts.join(", "),
                    self.hostname(&held.accumulation.agent),
                    format_span(held.since, self.out.now)
                )
            });
            let named: Vec<String> = named.collect();
            let agents = match held.len() {
                1 => "1 agent".to_owned(),
                n => format!("{n} agents"),
            };
            let more = if held.len() > LISTED_NAMES_MAX {
                "; …"
            } else {
                ""
            };
            format!(
                "resources that become free on {agents} are held for {} until its tasks fit: \
                 {}{more}",
                self.framework_name(framework),
                named.join("; ")
            )
        });
        lines.collect()
    }

    /// Describes a framework's offer eligibility in a role, if it is unusual.
    fn describe_eligibility(&self, client: &ClientReport) -> Option<String> {
        let name = self.framework_name(&client.framework);
        match client.standing {
            OfferEligibility::Aside { until } => Some(format!(
                "{name} declined offers repeatedly, and comes last for offers of that size or \
                 smaller for another {}",
                format_span(self.out.now, until)
            )),
            OfferEligibility::DemandMet => Some(format!(
                "the demand of {name} has been met; it must send a new demand"
            )),
            OfferEligibility::Takes => {
                let n_bundles = client.bundles_left?;
                Some(format!("{name} requests {n_bundles} more bundles"))
            }
            OfferEligibility::Inactive | OfferEligibility::Suppressed | OfferEligibility::Left => {
                None
            }
        }
    }

    /// Formats a reason, with names in place of ids and remaining durations in place of deadlines.
    pub(in super::super) fn describe_unoffered(&self, reason: &Unoffered) -> String {
        let now = self.out.now;
        match reason {
            Unoffered::AgentInactive { agent } => self.inactive_reason(agent).to_owned(),
            Unoffered::HoleKept {
                framework, until, ..
            } => format!(
                "resources that become free are held for {}, which has a lower share, until its \
                 task fits, for at most {}",
                self.framework_name(framework),
                format_span(now, *until)
            ),
            Unoffered::Filtered {
                role, free, until, ..
            } => format!(
                "{} is free, but the framework declined it in role {role}; the filter expires in \
                 {}",
                format_resources_brief(free),
                format_span(now, *until)
            ),
            Unoffered::Aside {
                role,
                until,
                against,
                ..
            } => format!(
                "the framework repeatedly declined offers of this size in role {role}, so {} \
                 comes first for another {}",
                self.framework_name(against),
                format_span(now, *until)
            ),
            other => other.sentence(),
        }
    }

    /// The reason that an agent is excluded from all offers.
    pub(super) fn inactive_reason(&self, id: &AgentId) -> &'static str {
        let Some(agent) = self.agents.get(id) else {
            return "gone";
        };
        match agent.maintenance.activity {
            _ if agent.session().is_none() => "disconnected",
            Activity::Deactivated => "deactivated by an operator, until `allot node activate`",
            Activity::Draining { .. } => "drained by an operator, until `allot node activate`",
            Activity::Active if agent.unresponsive => "not responding",
            Activity::Active if agent.disk_full().is_some() => "out of disk space",
            Activity::Active => "not active",
        }
    }

    /// Explains an agent's planned maintenance and why its free resources were not offered. The
    /// output is a few lines, however many frameworks there are.
    pub(super) fn explain_agent_allocation(&self, id: &AgentId) -> Vec<String> {
        let now = self.out.now;
        let mut lines = Vec::new();
        if let Some(agent) = self.agents.get(id) {
            let n_live = agent.tasks.len();
            match agent.activity(n_live) {
                "active" => {}
                activity => lines.push(format!("an operator set it to {activity}")),
            }
            if let Some(deadline) = agent.maintenance.drain.deadline
                && deadline > now
                && n_live > 0
            {
                lines.push(format!(
                    "its tasks stay until their frameworks have replaced them, or the drain's \
                     deadline in {}",
                    format_span(now, deadline)
                ));
            }
            if let Some(end) = agent.maintenance.ends_at {
                lines.push(format!(
                    "its lifetime ends in {}; it takes no task with a longer declared run time",
                    format_span(now, end.max(now))
                ));
            }
            if let Some(window) = agent.maintenance.window {
                let lasts = describe_duration(window.duration);
                lines.push(if window.start > now {
                    format!(
                        "its maintenance window starts in {} and lasts {lasts}",
                        format_span(now, window.start)
                    )
                } else {
                    format!("it is in a maintenance window that lasts {lasts}")
                });
            }
            for answer in answer_views(self.tables(), agent) {
                let response = match answer.answer.as_str() {
                    "accepted" => "agreed to vacate it",
                    "declined" => "declined to vacate it",
                    _ => "was asked to vacate it and has not responded",
                };
                lines.push(format!("{} {response}", answer.framework_name));
            }
        }
        let Some(report) = self.allocator.explain_agent(now, id) else {
            return lines;
        };
        lines.extend(self.explain_accumulations(|held| held.agent == *id));
        let mut reasons: Vec<(String, Vec<String>)> = Vec::new();
        for (framework, _, reason) in &report.unoffered {
            // An earlier line already reports that nothing is free.
            if matches!(reason, Unoffered::NothingFree { .. }) {
                continue;
            }
            let sentence = self.describe_unoffered(reason);
            let name = self.framework_name(framework);
            match reasons.iter_mut().find(|(known, _)| *known == sentence) {
                Some((_, names)) => names.push(name),
                None => reasons.push((sentence, vec![name])),
            }
        }
        for (sentence, names) in reasons {
            let listed: Vec<&str> = names
                .iter()
                .take(LISTED_NAMES_MAX)
                .map(String::as_str)
                .collect();
            let more = if names.len() > LISTED_NAMES_MAX {
                ", …"
            } else {
                ""
            };
            lines.push(format!(
                "not offered to {}{more}: {sentence}",
                listed.join(", ")
            ));
        }
        lines.extend(self.explain_round_in_progress());
        lines
    }
}

fn percent(share: Share) -> String {
    format!("{:.1} %", share.as_f64() * 100.0)
}
