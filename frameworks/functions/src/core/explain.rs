//! The views of a function, and why it waits or fails.

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::proto::internal::platform::{self, Platform};
use allotment_framework_sdk::proto::pools::is_model;
use allotment_framework_sdk::runtime::{Explanation, Query, RECENT};
use allotment_framework_sdk::security::{Caller, Object, Right};

use super::definitions::routes;
use super::function::FunctionState;
use super::workers::WorkerPhase;
use super::{FunctionsCore, FunctionsCounters, FunctionsSharedState};
use crate::internal::definition::{Code, FunctionView, short_name};
use crate::runtimes::Runtime;
use crate::trigger::Trigger;

/// A problem with a function.
struct FunctionProblem {
    state: &'static str,
    headline: String,
    next: String,
    since: Option<Timestamp>,
}

/// The values of the metrics.
#[derive(Debug, Default)]
pub(crate) struct FunctionsStats {
    pub(crate) functions: usize,
    pub(crate) executors: usize,
    pub(crate) apis_without_port: usize,
    pub(crate) workers: usize,
    pub(crate) waiting: usize,
    pub(crate) failed_events: usize,
    pub(crate) counters: FunctionsCounters,
}

impl FunctionState {
    /// Why work waits, and what to do about it.
    pub(super) fn wait_reason(&self, shared: &FunctionsSharedState) -> String {
        let name = self.name();
        if let Some(yields) = self.explain_yields() {
            return yields;
        }
        let mut workers = self.workers.values();
        if let Some(worker) = workers.find(|it| it.phase == WorkerPhase::Starting) {
            let work = match self.definition().has_python_environment() && worker.is_running {
                true => ", and builds its Python environment unless the agent has it",
                false => "",
            };
            return format!("a worker is starting on {}{work}", worker.hostname);
        }
        if let Some(limit) = self
            .definition()
            .workers_max
            .filter(|it| self.workers.len() >= *it as usize)
        {
            let setting = if self.definition().is_executor() {
                "max_workers"
            } else {
                "--max-workers"
            };
            return format!(
                "function {name} is at its limit of {limit} workers; raise it with {setting}"
            );
        }
        if !shared.scheduler.is_connected() {
            return "no master is reachable, so no worker can start; see `allot master check`"
                .to_owned();
        }
        if let Some(refusal) = shared.scheduler.role_refusal(&self.role) {
            return format!(
                "the framework may not use the role {}: {refusal}",
                self.role
            );
        }
        if let Some((_, failure)) = self
            .start_failures
            .last
            .as_ref()
            .filter(|_| self.workers.is_empty())
        {
            return failure.clone();
        }
        match shared.scheduler.wait_reason(name) {
            Some(reason)
                if reason.kind == "no-agent"
                    && !shared.scheduler.plan().agents.is_empty()
                    && self.capable_agents(shared).next().is_none() =>
            {
                "no agent is new enough to run functions; upgrade the agents".to_owned()
            }
            Some(reason) => format!("{}; {}", reason.cause.trim_end_matches('.'), reason.advice),
            None if self.scaling.wanted == 0 => "its workers are busy".to_owned(),
            None => format!(
                "it waits for {} in role {}; see `allot node list`",
                self.resources(),
                self.role
            ),
        }
    }

    /// The function's interpreter, if every agent reported at its start that it lacks it.
    fn missing_interpreter(&self, shared: &FunctionsSharedState) -> Option<String> {
        let (definition, agents) = (self.definition(), &shared.scheduler.plan().agents);
        let is_from_agent =
            matches!(definition.code, Code::Zip(_)) && !definition.environment.contains_key("PATH");
        let runtime = shared.settings.runtimes.get(&definition.runtime).ok()?;
        let (program, python) = match &runtime {
            Runtime::Python(program) => (program.as_str(), Some(program.strip_prefix("python")?)),
            Runtime::Node => ("node", None),
            _ => return None,
        };
        let is_missing = || {
            agents.values().all(|agent| {
                let platform = Platform::parse(agent.text_attribute(platform::ATTRIBUTE));
                let is_present = match python {
                    Some(version) => platform.python.map(|it| it.contains(version)),
                    None => platform.node,
                };
                // A pool's model may describe the controller's host.
                !is_model(agent.agent.as_str()) && is_present == Some(false)
            })
        };
        (is_from_agent && self.workers.is_empty() && !agents.is_empty() && is_missing())
            .then(|| program.to_owned())
    }

    /// Errors can quote payloads, so `is_member` decides whether they are shown.
    fn problem(&self, shared: &FunctionsSharedState, is_member: bool) -> Option<FunctionProblem> {
        let name = self.name();
        let failing = |headline: String, next: String, since| FunctionProblem {
            state: "failed",
            headline,
            next,
            since,
        };
        let is_recent = |(at, _): &&(Timestamp, String)| shared.now.since(*at) < RECENT;
        if self.n_waiting() > 0 {
            let (headline, since) = (self.wait_reason(shared), self.scaling.wanted_since);
            return Some(FunctionProblem {
                state: "waiting",
                headline,
                next: String::new(),
                since,
            });
        }
        if let Some(problem) = self.triggers.problem() {
            let headline = if is_member {
                problem
            } else {
                "a trigger fails".to_owned()
            };
            return Some(failing(
                headline,
                "It is tried again until it works.".to_owned(),
                None,
            ));
        }
        if let Some((at, error)) = self.last_error.as_ref().filter(is_recent) {
            let detail = if is_member {
                format!(": {error}")
            } else {
                String::new()
            };
            let next = format!("Run `allot function logs {name}`.");
            return Some(failing(
                format!("its latest call failed{detail}"),
                next,
                Some(*at),
            ));
        }
        if let Some(program) = self.missing_interpreter(shared) {
            return Some(failing(
                format!("it cannot run, because no agent has `{program}`"),
                "Install it and restart the agent, choose another runtime, or ask an operator for `allot functions --runtime`.".to_owned(),
                None,
            ));
        }
        let n_failed = self.events.failed.len();
        (n_failed > 0).then(|| {
            let next = format!("Run `allot function failed {name}`.");
            failing(
                format!("events that have exhausted their retries: {n_failed}"),
                next,
                None,
            )
        })
    }

    fn url_problem(&self, shared: &FunctionsSharedState) -> Option<String> {
        routes(&self.stored).find_map(|(api, _)| {
            let problem = shared.origins.get(api)?.problem.as_ref()?;
            Some(format!(
                "the API {api} has no port of its own, so its pages are sandboxed: {problem}"
            ))
        })
    }

    fn view(&self, shared: &FunctionsSharedState, caller: &Caller) -> FunctionView {
        let is_member = self.stored.shows_details_to(caller);
        let mut definition = self.definition().clone();
        if !is_member {
            definition.environment.clear();
            for trigger in &mut definition.triggers {
                match trigger {
                    Trigger::Schedule { input, .. } => *input = None,
                    Trigger::Http(route) => {
                        route.stage.iter_mut().for_each(|it| it.variables.clear())
                    }
                    Trigger::Directory { .. } | Trigger::S3 { .. } => {}
                }
            }
        }
        FunctionView {
            name: short_name(self.name()).to_owned(),
            unique_name: self.name().to_owned(),
            url_problem: self.url_problem(shared),
            definition,
            revision: self.stored.revision,
            modified: Timestamp::from_millis(self.stored.modified_millis).as_secs_f64(),
            code_len: self.stored.code_len,
            workers: self.workers.len(),
            waiting: self.n_waiting() + self.events.delayed.len(),
            failed_events: self.events.failed.len(),
            problem: self
                .problem(shared, is_member)
                .map(|problem| problem.headline),
            urls: routes(&self.stored)
                .map(|(api, route)| (api.to_owned(), shared.url_of(api, route)))
                .collect(),
        }
    }
}

impl FunctionsCore {
    fn visible(&self, name: Option<&str>, caller: &Caller) -> Vec<&FunctionState> {
        let mut functions: Vec<_> = match name {
            Some(name) => self.named(name),
            None => self.functions.values().collect(),
        };
        functions.retain(|function| caller.can(Right::View, Object::Role(function.role.as_str())));
        functions
    }

    /// One function, or all that the caller may see.
    pub(crate) fn views(&self, name: Option<&str>, caller: &Caller) -> Vec<FunctionView> {
        self.visible(name, caller)
            .iter()
            .map(|function| function.view(&self.shared, caller))
            .collect()
    }

    pub(super) fn explanations(&self, query: &Query) -> Vec<Explanation> {
        let subject = query.subject.as_deref();
        let name = subject.map(|subject| subject.strip_prefix("function/").unwrap_or(subject));
        let explain = |function: &FunctionState| {
            let is_member = function.stored.shows_details_to(&query.caller);
            let problem = function.problem(&self.shared, is_member).or_else(|| {
                let (state, headline) = match function.workers.len() {
                    0 => (
                        "idle",
                        "it has no workers; the next call starts one".to_owned(),
                    ),
                    n => (
                        "running",
                        (function.explain_yields())
                            .unwrap_or_else(|| format!("nothing waits; workers: {n}")),
                    ),
                };
                name.map(|_| FunctionProblem {
                    state,
                    headline,
                    next: function.url_problem(&self.shared).unwrap_or_default(),
                    since: None,
                })
            })?;
            let title = if problem.state == "failed" {
                "failing"
            } else {
                problem.state
            };
            let mut item = Explanation {
                title: format!("function {} is {title}", function.name()),
                extent: format!(
                    "{} waiting, {} workers",
                    function.n_waiting(),
                    function.workers.len()
                ),
                next: problem.next,
                since: problem.since.map(Timestamp::as_secs_f64),
                ..Explanation::new(
                    "function",
                    function.name(),
                    problem.state,
                    &problem.headline,
                )
            };
            if let Some(program) = function.missing_interpreter(&self.shared) {
                // `allot why --output json` prints the details in place of the item.
                let mut details = serde_json::json!(item);
                details["missing_interpreter"] = serde_json::json!(program);
                item.details = Some(details);
            }
            Some(item)
        };
        self.visible(name, &query.caller)
            .into_iter()
            .filter_map(explain)
            .collect()
    }

    pub(crate) fn stats(&self) -> FunctionsStats {
        let sum = |count: fn(&FunctionState) -> usize| self.functions.values().map(count).sum();
        FunctionsStats {
            functions: self.functions.len(),
            executors: sum(|function| function.definition().is_executor().into()),
            apis_without_port: (self.shared.origins.values())
                .filter(|it| it.problem.is_some())
                .count(),
            workers: sum(|function| function.workers.len()),
            waiting: sum(FunctionState::n_waiting),
            failed_events: sum(|function| function.events.failed.len()),
            counters: self.shared.counters,
        }
    }
}
