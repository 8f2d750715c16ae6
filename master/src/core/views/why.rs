//! Explains the state of a framework, agent, task or role in sentences.

use std::collections::BTreeMap;

use allotment_allocator::Unoffered;
use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, Resources, Role};

use super::super::MasterCore;
use super::super::agents::agent::{AgentState, MasterAgent};
use super::super::frameworks::framework::{FrameworkState, MasterFramework};
use super::super::io::MasterRequestError;
use super::super::text::{
    LISTED_NAMES_MAX, format_holders, format_resources_brief, format_span, truncated,
};
use super::{agent_state, ended_view, only_scalars};

/// The kinds of subject. Subjects of different kinds can share a name.
const SUBJECT_KINDS: [&str; 4] = ["framework", "agent", "task", "role"];

impl MasterCore {
    /// Handles `allot why`: finds the framework, agent, role or task with the given name, in that
    /// order, and explains its state.
    pub(in super::super) fn why(
        &self,
        request: &allot::WhyRequest,
    ) -> Result<allot::WhyResponse, MasterRequestError> {
        let subject = request.subject.as_str();
        let kind = request.kind.as_deref();
        if let Some(kind) = kind.filter(|kind| !SUBJECT_KINDS.contains(kind)) {
            return Err(MasterRequestError::Invalid(format!(
                "unknown kind {:?}; use one of {}",
                truncated(kind),
                SUBJECT_KINDS.join(", ")
            )));
        }
        let matches_kind = |wanted: &str| kind.is_none_or(|kind| kind == wanted);
        if matches_kind("framework")
            && let Some(framework) = self.find_framework(subject)
        {
            let lines = self.why_framework(framework);
            return Ok(respond("framework", &framework.id, lines));
        }
        let mut by_host = self.agents.values().filter(|a| &*a.hostname == subject);
        let by_id = AgentId::parse(subject).ok();
        let by_id = by_id.and_then(|id| self.agents.get(&id));
        if matches_kind("agent")
            && let Some(agent) = by_id.or_else(|| by_host.next())
        {
            return Ok(respond("agent", &agent.id, self.why_agent(agent)));
        }
        let role = Role::parse(subject).ok();
        let mut views = self.role_views().into_iter();
        if matches_kind("role")
            && let Some(view) =
                views.find(|view| role.as_ref().is_some_and(|r| r.as_str() == view.name))
        {
            return Ok(respond("role", &view.name, self.why_role(&view)));
        }
        if matches_kind("task")
            && let Some(response) = self.why_task(subject)?
        {
            return Ok(response);
        }
        Err(MasterRequestError::NotFound(format!(
            "{} {:?} not found; see `allot framework list`, `allot node list`, `allot task list` \
             and `allot role list`",
            kind.unwrap_or("framework, agent, task or role"),
            truncated(subject)
        )))
    }

    /// Finds a framework by id, then by name. If several have the name, prefers a connected one.
    fn find_framework(&self, subject: &str) -> Option<&MasterFramework> {
        let by_id = FrameworkId::parse(subject).ok();
        if let Some(framework) = by_id.and_then(|id| self.frameworks.get(&id)) {
            return Some(framework);
        }
        let named = || self.frameworks.values().filter(|f| f.info.name == subject);
        named()
            .find(|f| f.conn().is_some())
            .or_else(|| named().next())
    }

    pub(in super::super) fn hostname(&self, id: &AgentId) -> String {
        self.tables().hostname(id)
    }

    fn why_framework(&self, framework: &MasterFramework) -> Vec<String> {
        let now = self.out.now;
        let (allocated, offered) = framework.allocated_and_offered();
        let share = self.allocator.framework_share(&framework.id).as_f64() * 100.0;
        let name = &framework.info.name;
        let mut lines = vec![match framework.state {
            FrameworkState::Connected { .. } => format!("{name} is connected"),
            FrameworkState::Disconnected { since, until } => format!(
                "{name} disconnected {} ago; it will be removed unless it reconnects within {}",
                format_span(since, now),
                format_span(now, until)
            ),
            FrameworkState::Recovered { until, .. } => format!(
                "{name} has not connected since this master started; it will be removed unless \
                 it reconnects within {}",
                format_span(now, until)
            ),
            FrameworkState::Removed { since } => format!(
                "{name} was removed {} ago; its remaining tasks ({}) are being killed",
                format_span(since, now),
                framework.tasks.len()
            ),
        }];
        lines.push(format!(
            "its {} {}; including offers, its dominant share is {share:.1} %",
            format_holders(framework.tasks_live(), "active task"),
            format_resources_brief(&allocated.to_resources())
        ));
        lines.extend(self.why_executors(framework));
        if let Some((at, description)) = &framework.last_dropped_call {
            lines.push(format!("{} ago, {description}", format_span(*at, now)));
        }
        if !framework.offers.is_empty() {
            lines.push(format!(
                "its {} {}, still unanswered{}",
                format_holders(framework.offers.len(), "offer"),
                format_resources_brief(&offered.to_resources()),
                self.oldest_offer(framework)
            ));
        }
        lines.extend(framework.expiry_backoffs.why_withheld(self.tables()));
        lines.extend(
            self.demand
                .why_waiting(self.planning_view(), |id, _| *id == framework.id),
        );
        lines.extend(self.explain_accumulations(|held| held.framework == framework.id));
        lines.extend(self.describe_grouped_reasons(self.allocator.explain(now, &framework.id)));
        lines.extend(self.explain_round_in_progress());
        lines
    }

    /// A note that allocation is not final, if a round is in progress.
    pub(super) fn explain_round_in_progress(&self) -> Option<String> {
        self.allocator.under_way().map(|round| round.to_string())
    }

    fn oldest_offer(&self, framework: &MasterFramework) -> String {
        let oldest = framework.offers.first();
        let oldest = oldest.and_then(|number| self.offers.get(*number));
        oldest.map_or_else(String::new, |offer| {
            format!(
                "; the oldest expires in {}",
                format_span(self.out.now, offer.expires_at)
            )
        })
    }

    /// One sentence per kind of reason, however many agents share it.
    fn describe_grouped_reasons(&self, reasons: Vec<Unoffered>) -> Vec<String> {
        let mut groups: BTreeMap<String, Vec<Unoffered>> = BTreeMap::new();
        for reason in reasons {
            let key = match &reason {
                Unoffered::Inactive => "0".to_owned(),
                Unoffered::Suppressed { role } => format!("1 {role}"),
                Unoffered::NoAgents => "2".to_owned(),
                Unoffered::Filtered { role, .. } => format!("3 {role}"),
                Unoffered::Behind { role, against, .. } => format!("4 {role} {against}"),
                Unoffered::TooSmall { .. } => "5".to_owned(),
                Unoffered::NothingFree { .. } => "6".to_owned(),
                Unoffered::AgentInactive { agent } => format!("7 {}", self.inactive_reason(agent)),
                Unoffered::Demand { role, .. } => format!("8 {role}"),
                other => format!("9 {}", self.describe_unoffered(other)),
            };
            groups.entry(key).or_default().push(reason);
        }
        groups
            .values()
            .filter_map(|group| self.group_sentence(group))
            .collect()
    }

    fn group_sentence(&self, group: &[Unoffered]) -> Option<String> {
        let agents: Vec<&AgentId> = group.iter().filter_map(Unoffered::agent).collect();
        let several = agents.len() != 1;
        let subject = self.named_agents(&agents);
        let (have, are, go) = if several {
            ("have", "are", "go")
        } else {
            ("has", "is", "goes")
        };
        Some(match group.first()? {
            reason if reason.agent().is_none() => reason.to_string(),
            // The agents with the smallest shortfall come first.
            reason @ Unoffered::Demand { .. } => format!(
                "{subject} {have} no room for the demand; the closest fit: {}",
                reason.sentence()
            ),
            Unoffered::AgentInactive { agent } => {
                format!("{subject} {are} {}", self.inactive_reason(agent))
            }
            Unoffered::NothingFree { .. } => format!("{subject} {have} nothing free"),
            Unoffered::TooSmall { .. } => format!(
                "{subject} {have} less free than the minimum offer size; the most is {}",
                format_resources_brief(&largest_free(group))
            ),
            Unoffered::Filtered { role, .. } => {
                let untils = group.iter().filter_map(|reason| match reason {
                    Unoffered::Filtered { until, .. } => Some(*until),
                    _ => None,
                });
                let next = untils.min().unwrap_or(self.out.now);
                format!(
                    "{subject} {have} free resources (up to {}) that the framework declined in role \
                     {role}; the next filter expires in {}",
                    format_resources_brief(&largest_free(group)),
                    format_span(self.out.now, next)
                )
            }
            Unoffered::Behind {
                role,
                share,
                against,
                their_share,
                ..
            } => {
                let other = self
                    .frameworks
                    .get(against)
                    .map_or_else(|| against.to_string(), |f| f.info.name.clone());
                format!(
                    "{subject} {go} to {other} first, whose dominant share is {:.1} % compared with \
                     {:.1} % in role {role}",
                    their_share.as_f64() * 100.0,
                    share.as_f64() * 100.0
                )
            }
            other => format!("{subject}: {}", self.describe_unoffered(other)),
        })
    }

    fn named_agents(&self, agents: &[&AgentId]) -> String {
        let mut names: Vec<String> = agents
            .iter()
            .take(LISTED_NAMES_MAX)
            .map(|id| self.hostname(id))
            .collect();
        match agents.len() {
            1 => format!("agent {}", names.join("")),
            n if n <= LISTED_NAMES_MAX => format!("{n} agents ({})", names.join(", ")),
            n => {
                names.push("…".to_owned());
                format!("{n} agents ({})", names.join(", "))
            }
        }
    }

    fn why_agent(&self, agent: &MasterAgent) -> Vec<String> {
        let now = self.out.now;
        let (state, since) = agent_state(agent);
        let mut first = format!(
            "agent {} has been {state} for {} and has {}",
            agent.hostname,
            format_span(since, now),
            agent.total
        );
        if let Some(reason) = self.why_suspect(agent) {
            first.push_str(&format!("; it is suspect: {reason}"));
        } else if let AgentState::Recovering { until, .. } = agent.state {
            first.push_str(&format!(
                "; it will be marked unreachable in {}",
                format_span(now, until)
            ));
        } else if let Some(reason) = agent.disk_full() {
            first.push_str(&format!("; it is excluded from offers: {reason}"));
        }
        let mut lines = vec![
            first,
            format!("{} is free", format_resources_brief(&agent.free())),
        ];
        let mut by_framework: BTreeMap<&FrameworkId, (usize, Resources)> = BTreeMap::new();
        for (framework, task) in &agent.tasks {
            let found = self.frameworks.get(framework);
            let Some(task) = found.and_then(|f| f.tasks.get(task)) else {
                continue;
            };
            if task.holds_resources {
                let (n_tasks, resources) = by_framework.entry(framework).or_default();
                *n_tasks += 1;
                resources.add(&task.grant.resources);
            }
        }
        for view in self.executor_views(agent) {
            let tasks = match view.tasks_live {
                0 => "idle".to_owned(),
                1 => "1 task".to_owned(),
                n => format!("{n} tasks"),
            };
            lines.push(format!(
                "{}: executor {} ({tasks}) holds {}, excluding tasks",
                view.framework_name, view.id, view.holds
            ));
        }
        for (framework, (tasks, held_resources)) in by_framework {
            let name = self.framework_name(framework);
            lines.push(format!(
                "{name}: {} {}",
                format_holders(tasks, "task"),
                format_resources_brief(&held_resources)
            ));
        }
        for number in &agent.offers {
            if let Some(offer) = self.offers.get(*number) {
                lines.push(format!(
                    "{} is offered to {}, which has not responded; the offer expires in {}",
                    format_resources_brief(&offer.grant.resources),
                    self.framework_name(&offer.grant.framework),
                    format_span(now, offer.expires_at)
                ));
            }
        }
        lines.extend(self.demand.why_held(self.planning_view(), &agent.id));
        lines.extend(self.explain_agent_allocation(&agent.id));
        lines
    }

    pub(in super::super) fn framework_name(&self, id: &FrameworkId) -> String {
        self.tables().framework_name(id)
    }

    fn why_task(&self, subject: &str) -> Result<Option<allot::WhyResponse>, MasterRequestError> {
        let request = allot::ListTasksRequest {
            task_id: Some(subject.to_owned()),
            ended: true,
            ..Default::default()
        };
        let views = self.task_views(&request)?;
        let Some(view) = views.first() else {
            return Ok(None);
        };
        let now = self.out.now.as_secs_f64();
        let mut lines = vec![format!(
            "task {} of {} has been in state {} for {:.0} s, on agent {}",
            view.id,
            view.framework_name,
            view.state,
            (now - view.since).max(0.0),
            view.hostname
        )];
        if let Some(message) = view.message.as_ref().filter(|m| !m.is_empty()) {
            lines.push(message.clone());
        }
        if let Some(reason) = &view.reason {
            lines.push(format!("reason: {reason}"));
        }
        match (view.exit_code, view.exit_signal) {
            (Some(code), _) => lines.push(format!("its main process exited with code {code}")),
            (None, Some(signal)) => {
                lines.push(format!("its main process was killed by signal {signal}"));
            }
            (None, None) => {}
        }
        let live = self
            .frameworks
            .values()
            .filter(|f| f.id.as_str() == view.framework_id)
            .flat_map(|f| f.tasks.iter())
            .find(|(id, _)| id.as_str() == view.id);
        if let Some((_, task)) = live {
            lines.push(format!("it holds {}", task.grant.resources));
            let suspect = self
                .agents
                .get(&task.agent)
                .and_then(|a| self.why_suspect(a));
            lines.extend(suspect.map(|cause| format!("its agent is suspect: {cause}")));
            if task.kill.is_some() && !task.is_terminal() {
                lines.push("a kill is in progress".to_owned());
            }
            if task.unacknowledged {
                lines.push("its framework has not acknowledged the last update".to_owned());
            }
        }
        Ok(Some(respond("task", &view.id, lines)))
    }

    fn why_role(&self, view: &allot::RoleView) -> Vec<String> {
        let mut lines = vec![format!(
            "role {} has weight {} and a dominant share of {:.1} %",
            view.name,
            view.weight,
            view.dominant_share * 100.0
        )];
        if let Ok(role) = Role::parse(&view.name) {
            lines.extend(self.explain_role_allocation(&role));
            lines.extend(
                self.demand
                    .why_waiting(self.planning_view(), |_, waits_in| *waits_in == role),
            );
        }
        for framework in self.frameworks.values() {
            let Some(role) = framework.roles.iter().find(|r| r.as_str() == view.name) else {
                continue;
            };
            let allocation = framework.role_allocations.get(role);
            let (allocated, offered) = allocation
                .map(|h| (h.allocated.to_resources(), h.offered.to_resources()))
                .unwrap_or_default();
            let suppressed_note = if framework.suppressed.contains(role) {
                "; it has suppressed offers"
            } else {
                ""
            };
            lines.push(format!(
                "{} holds {} and is offered {}{suppressed_note}",
                framework.info.name,
                only_scalars(&allocated),
                only_scalars(&offered)
            ));
        }
        lines
    }

    /// The completed tasks of one framework, newest last. For tests.
    #[doc(hidden)]
    pub fn ended_tasks(&self, framework: &FrameworkId) -> Vec<allot::TaskView> {
        let live = self.frameworks.get(framework);
        let live = live.map(|f| (&f.info.name, &f.ended));
        let done = self
            .completed_frameworks
            .iter()
            .find(|c| c.id == *framework);
        let found = live.or_else(|| done.map(|c| (&c.name, &c.ended)));
        found.map_or_else(Vec::new, |(name, ended)| {
            let view = |task| ended_view(framework, name, task);
            ended.iter().map(view).collect()
        })
    }
}

fn respond(kind: &str, id: &impl ToString, lines: Vec<String>) -> allot::WhyResponse {
    allot::WhyResponse {
        kind: kind.to_owned(),
        id: id.to_string(),
        lines,
    }
}

fn largest_free(group: &[Unoffered]) -> Resources {
    let frees = group.iter().filter_map(|reason| match reason {
        Unoffered::TooSmall { free, .. } | Unoffered::Filtered { free, .. } => Some(free),
        _ => None,
    });
    frees
        .max_by_key(|free| (free.cpus(), free.mem()))
        .cloned()
        .unwrap_or_default()
}
