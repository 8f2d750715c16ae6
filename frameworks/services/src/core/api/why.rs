//! Explains why an app does not run as it should, in sentences and numbers.
//!
//! A waiting app is compared with every agent twice: with the agent's total resources (does it fit
//! any agent at all?) and with its free resources (does it fit now?). The nearest agent is the one
//! that is short of the fewest kinds of resources, then of the smallest fraction of the request,
//! then the first by id.
//!
//! The *verdict* is the response's one-word summary, such as `running` or `fits-no-agent`. The
//! *brief* is a headline and a next step, for lists.

mod attention;
mod balance;
mod brief;
mod data;
mod disks;
mod drain;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{Fixed, Lot, ResourceName, ResourceValue, Resources, Shortfall, Timestamp};
use serde_json::{Value, json};

use crate::core::app::AppDefinition;
use crate::core::constraint::{ConstraintFields, PeerInstances};
use crate::core::id::{AppId, iso};
use crate::core::instance::{AppInstance, InstanceGoal, InstanceTask};
use crate::core::place::{self, usable_ports};
use crate::core::ports;
use crate::core::record::LAUNCH_STORED_MAX;
use crate::core::response::ServicesResponse;
use crate::core::spread::Spread;
use crate::core::{MasterConnectionState, ServicesCore};
pub(in crate::core) use attention::{CrashStreak, describe_termination};
pub(in crate::core) use brief::BriefExplanation;

/// An agent's total and free resources.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentCapacity {
    /// The agent's id.
    pub id: String,
    /// The agent's host name.
    pub hostname: String,
    /// Whether the agent takes part in allocation.
    pub active: bool,
    /// The agent's attributes, as constraints see them.
    pub attributes: ConstraintFields,
    /// The total resources.
    pub total: Resources,
    /// The resources that are unused or only offered.
    pub free: Resources,
}

/// The resources and the constraint that keep one more instance off an agent.
#[derive(Debug, Clone, PartialEq)]
struct PlacementShortfall {
    shortfalls: Vec<Shortfall>,
    constraint: Option<String>,
}

impl PlacementShortfall {
    fn of(
        app: &AppDefinition,
        capacity: &AgentCapacity,
        available: &Resources,
        peers: &PeerInstances<'_>,
    ) -> Self {
        let mut shortfalls = available.flattened().shortfalls(&app.scalars());
        let usable = usable_ports(&available.ports());
        let n_ports = ports::count(app);
        let required = ports::required(app);
        if !usable.contains(&required) {
            shortfalls.push(Shortfall {
                lot: Lot::PLAIN,
                name: ResourceName::PORTS,
                asked: ResourceValue::Ranges(required),
                held: Some(ResourceValue::Ranges(usable))
                    .filter(|p| *p != ResourceValue::Ranges(Default::default())),
            });
        } else if usable.count() < n_ports {
            shortfalls.push(Shortfall {
                lot: Lot::PLAIN,
                name: ResourceName::from("number of ports"),
                asked: ResourceValue::Scalar(Fixed::units(n_ports)),
                held: Some(ResourceValue::Scalar(Fixed::units(usable.count()))),
            });
        }
        let evaluations = app
            .constraints
            .iter()
            .map(|c| c.evaluate(&capacity.attributes, peers));
        Self {
            shortfalls,
            constraint: evaluations
                .filter_map(Result::err)
                .next()
                .map(|violation| violation.to_string()),
        }
    }

    fn is_empty(&self) -> bool {
        self.shortfalls.is_empty() && self.constraint.is_none()
    }

    fn lacks_only_ports(&self) -> bool {
        let ports = |shortfall: &Shortfall| matches!(shortfall.asked, ResourceValue::Ranges(_));
        !self.shortfalls.is_empty() && self.shortfalls.iter().all(ports)
    }

    /// The number of missing kinds, then the sum of the missing fractions of the request in
    /// thousandths.
    fn distance(&self) -> (usize, u64) {
        let missing_thousandths = |s: &Shortfall| match (&s.asked, &s.held) {
            (ResourceValue::Scalar(requested), Some(ResourceValue::Scalar(held))) => {
                let missing = requested.saturating_sub(*held).thousandths();
                missing
                    .saturating_mul(1000)
                    .checked_div(requested.thousandths())
                    .unwrap_or(0)
            }
            _ => 1000,
        };
        let kinds = self.shortfalls.len() + usize::from(self.constraint.is_some());
        (kinds, self.shortfalls.iter().map(missing_thousandths).sum())
    }

    fn text(&self) -> String {
        let mut parts: Vec<String> = self.shortfalls.iter().map(Shortfall::to_string).collect();
        parts.extend(self.constraint.clone());
        parts.join("; ")
    }

    fn json(&self, capacity: &AgentCapacity) -> Value {
        let shortfalls: Vec<Value> = self
            .shortfalls
            .iter()
            .map(|s| {
                json!({
                    "resource": s.name.as_str(),
                    "asked": amount(&s.asked),
                    "held": s.held.as_ref().map_or_else(|| json!(0), amount),
                    "unit": s.name.unit().trim(),
                })
            })
            .collect();
        json!({
            "agent": capacity.id,
            "hostname": capacity.hostname,
            "lacks": shortfalls,
            "constraint": self.constraint,
            "free": capacity.free.to_string(),
            "total": capacity.total.to_string(),
        })
    }
}

fn amount(value: &ResourceValue) -> Value {
    match value {
        ResourceValue::Scalar(number) => json!(number.as_f64()),
        other => json!(other.to_string()),
    }
}

impl ServicesCore {
    /// Explains an app's state.
    ///
    /// # Errors
    /// 404 if the app does not exist.
    pub(in crate::core) fn explain(
        &self,
        now: Timestamp,
        id: &AppId,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let state = self
            .apps
            .get(id)
            .ok_or_else(|| ServicesResponse::no_app(id.as_str()))?;
        let app = &state.spec;
        let count =
            |test: &dyn Fn(&AppInstance) -> bool| self.instances_of(id).filter(|i| test(i)).count();
        let ready = count(&|i| self.is_known_ready(i));
        let n_suspect = self.suspect_tasks(id).len();
        let waiting = count(&|i| i.task.is_none() && !state.balance.is_replacement(&i.id));
        let n_lost = count(&AppInstance::is_inactive);
        let dying = count(&|i| {
            i.goal == InstanceGoal::Stop && !i.task.as_ref().is_some_and(InstanceTask::is_lingering)
        });
        let mut lines = vec![format!(
            "{id} wants {} instances: {ready} ready, {waiting} waiting for an offer, {} in \
             progress",
            app.instances,
            self.instances_of(id)
                .count()
                .saturating_sub(ready + waiting + n_suspect + n_lost)
        )];
        let mut verdict = if waiting > 0 { "waiting" } else { "running" };
        let (mut nearest, mut no_room) = (Value::Null, None);
        if let Some(held) = self.held_apps.get(id) {
            verdict = "waiting";
            lines.push(self.explain_held(id, held.is_started()));
        } else if app.instances == 0 {
            verdict = "suspended";
            lines.push("it is scaled to 0; scale it up to run it".to_owned());
        } else if waiting > 0 {
            lines.push(format!("each instance requests {}", describe_request(app)));
            if let Some(until) = state.backoff.until(now) {
                verdict = "delayed";
                lines.push(format!(
                    "its tasks exited {} times in a row; the next launch attempt is in {:.1} s",
                    state.backoff.failures(),
                    until.since(now).as_secs_f64()
                ));
                let kept = self.wait_reason(id.as_str());
                lines.extend(
                    kept.filter(|it| it.kind == "kept")
                        .map(|it| it.cause.clone()),
                );
            }
            if self.stored_len >= LAUNCH_STORED_MAX {
                lines.push(
                    "the masters' store is full, and each instance needs space in it; remove \
                     apps or reduce instances"
                        .to_owned(),
                );
            }
            if let MasterConnectionState::Disconnected { reason } = &self.connection {
                verdict = "disconnected";
                lines.push(format!(
                    "no master is reachable at {}: {reason}",
                    self.settings.master
                ));
            } else if state.resolving_tag.is_some() {
                verdict = "starting";
                let image = app.image().unwrap_or_default();
                lines.push(format!(
                    "resolving the digest of image {image} at its registry"
                ));
            } else if verdict == "waiting" {
                (verdict, nearest, no_room) = self.explain_fit(app, &mut lines);
                let mut agents = self.scheduler.plan().agents.values();
                if place::avoids_ephemeral(app)
                    && agents.any(|agent| {
                        agent
                            .attributes
                            .iter()
                            .any(|it| it.name == allotment_proto::pools::EPHEMERAL)
                    })
                {
                    lines.push(
                        "it has volumes, so it avoids ephemeral agents, which delete \
                         them when they exit; to accept that, add the constraint allot.ephemeral \
                         UNLIKE false"
                            .to_owned(),
                    );
                }
                let mut single_user_agents = self
                    .scheduler
                    .plan()
                    .agents
                    .values()
                    .filter(|it| it.is_single_user());
                if let Some(agent) = single_user_agents
                    .find(|it| !place::accepts_user(app, &ConstraintFields::of(it)))
                {
                    lines.push(format!(
                        "{} runs without root as another user, and refuses its tasks",
                        agent.hostname
                    ));
                }
                if let Some(advice) = self.pool_advice(app) {
                    if !lines.iter().any(|line| line == advice) {
                        lines.push(advice.to_owned());
                    }
                    no_room = no_room.map(|brief| BriefExplanation::new(brief.headline, advice));
                }
            }
        }
        if let Some(suspects) = self.explain_suspects(id) {
            if verdict == "running" {
                verdict = "suspect";
            }
            lines.push(format!(
                "{suspects}; `allot node list` shows when the agent will be marked unreachable"
            ));
        }
        if let Some(failure) = &state.last_failure {
            lines.push(format!(
                "latest failure: {} on {} at {}{}{}",
                failure.state,
                failure.host,
                failure.timestamp,
                if failure.message.is_empty() { "" } else { ": " },
                failure.message
            ));
        }
        self.explain_volume_agents(id, &mut lines);
        lines.extend(self.explain_data(app));
        if self.explain_starts(id, &mut lines) && verdict == "running" {
            verdict = "starting";
        }
        self.explain_health(id, &mut lines);
        lines.extend(self.explain_drain(app));
        lines.extend(self.explain_unreachable(id));
        let warning = self.placement_warning(state);
        lines.extend(
            warning
                .iter()
                .flat_map(|it| [it.message.clone(), it.next.clone()]),
        );
        let lingering = count(&|i| i.task.as_ref().is_some_and(InstanceTask::is_lingering));
        if lingering > 0 {
            lines.push(format!(
                "{lingering} instances are withdrawn from load balancers, and are killed after the shutdown delay"
            ));
        }
        if dying > 0 {
            lines.push(format!("{dying} instances are being killed"));
        }
        if let Some((state, _)) = self.policy_problem(app).or_else(|| self.resting_state(app)) {
            verdict = state;
        }
        lines.extend(self.explain_policies(app));
        lines.extend(self.explain_routes(id));
        lines.extend(self.explain_canary(id));
        lines.extend(self.explain_rollback(id));
        for deployment in self.deployments.values().filter(|d| d.locks(id)) {
            lines.push(format!(
                "deployment {} is at step {} of {}",
                deployment.id,
                deployment.step + 1,
                deployment.steps.len()
            ));
        }
        let brief = self.brief(now, state, no_room);
        Ok(ServicesResponse::ok(json!({
            "app": id,
            "headline": brief.headline,
            "next": brief.next,
            "verdict": verdict,
            "lines": lines,
            "instances": app.instances,
            "ready": ready,
            "waiting": waiting,
            "asked": describe_request(app),
            "nearest": nearest,
            "dataHosts": self.data_hosts(app),
            "network": self.network_view(app),
            "canary": self.canary_view(id),
            "lastRollback": state.rollback,
            "placementWarning": warning,
            "processedOffersSummary": state.offer_stats.summary(),
        })))
    }

    /// Explains the wait of an app that is deployed after its dependencies.
    fn explain_held(&self, id: &AppId, runs: bool) -> String {
        let mut all = self.deployments.values();
        let deployment = all.find(|deployment| deployment.locks(id));
        let awaited = deployment.into_iter().flat_map(|d| d.current());
        let awaited: Vec<&str> = awaited.map(|a| a.app.as_str()).take(NAMES_MAX).collect();
        let mut states = awaited.iter().filter_map(|app| self.apps.get(*app));
        let cause = states.find_map(|state| self.stop_cause(&state.spec));
        format!(
            "it {} once its dependencies are ready; waiting for {}{}",
            if runs { "changes" } else { "starts" },
            awaited.join(", "),
            cause
                .map(|it| format!("; {}", it.headline))
                .unwrap_or_default()
        )
    }

    /// Compares a waiting app with every agent. Returns the verdict, the nearest agent, and the
    /// obstacle if there is one.
    fn explain_fit(
        &self,
        app: &AppDefinition,
        lines: &mut Vec<String>,
    ) -> (&'static str, Value, Option<BriefExplanation>) {
        let Some(capacities) = &self.agent_capacities else {
            lines.push("the master did not report its agents' resources; try again".to_owned());
            return ("waiting", Value::Null, None);
        };
        let vacant = self.vacant_agents(app);
        let is_vacant = |id: &str| {
            vacant.is_none_or(|all| {
                id.parse()
                    .is_ok_and(|id: allotment_types::AgentId| all.contains(&id))
            })
        };
        let placement = self.data_placement(app);
        let active: Vec<&AgentCapacity> = capacities
            .iter()
            .filter(|capacity| capacity.active && is_vacant(&capacity.id))
            .filter(|capacity| {
                app.is_resident() || placement.allows(&capacity.id, &capacity.attributes)
            })
            .collect();
        let of_data = placement.explain_wait().filter(|_| active.is_empty());
        if let Some((cause, next)) = self.explain_split_volumes(app).or(of_data) {
            let brief = BriefExplanation::new(&cause, &next);
            lines.extend([cause, next]);
            return ("fits-not-now", Value::Null, Some(brief));
        }
        if active.is_empty() {
            lines.push(match capacities.len() {
                0 if self.pool_advice(app).is_some() => {
                    "no agent is registered with the master".to_owned()
                }
                0 => "no agent is registered with the master; start one with `allot agent`"
                    .to_owned(),
                n => format!(
                    "none of the {n} agents in the cluster is available: they are unreachable, \
                     deactivated, drained or out of disk space; see `allot node list`"
                ),
            });
            let brief = BriefExplanation::new(
                "no agent is available for tasks",
                "start one with `allot agent`, or restore an unavailable one",
            );
            return ("no-agents", Value::Null, Some(brief));
        }
        let active = match self.with_disks(app, active, lines) {
            Ok(active) => active,
            Err(brief) => return ("fits-no-agent", Value::Null, Some(brief)),
        };
        let usable = match self.usable_capacities(app, &active) {
            Ok(usable) => usable,
            Err((cause, next)) => {
                lines.push(format!("it {cause}; {next}"));
                return (
                    "fits-no-agent",
                    Value::Null,
                    Some(BriefExplanation::new(cause, next)),
                );
            }
        };
        let active: Vec<&AgentCapacity> = usable.iter().map(AsRef::as_ref).collect();
        let no_peers = PeerInstances::default();
        let suits = |capacity: &&AgentCapacity| {
            place::satisfies_constraints(app, &capacity.attributes, &no_peers)
        };
        let suited: Vec<&AgentCapacity> = active.iter().copied().filter(suits).collect();
        if let Some(message) = app.refusal_by_all(active.iter().map(|it| &it.attributes)) {
            let (cause, next) = message.split_once("; ").unwrap_or((&message, ""));
            let brief = BriefExplanation::new(cause, next);
            lines.push(message);
            return ("fits-no-agent", Value::Null, Some(brief));
        }
        let is_only_cut_off = |capacity: &&AgentCapacity| {
            let mut constraints = app.constraints.iter();
            place::blocks_inbound_connections(app, &capacity.attributes)
                && constraints.all(|c| c.evaluate(&capacity.attributes, &no_peers).is_ok())
        };
        if suited.is_empty() && active.iter().any(is_only_cut_off) {
            let cause =
                "needs inbound connections, but the suitable agents are behind NAT or a firewall";
            let next = "add a reachable agent, remove its ports and network health checks, or \
                        allow relayed agents with the constraint allot.relay UNLIKE false";
            lines.extend([format!("it {cause}"), next.to_owned()]);
            return (
                "fits-no-agent",
                Value::Null,
                Some(BriefExplanation::new(cause, next)),
            );
        }
        if suited.is_empty() {
            lines.extend(unmet_constraints(app, &active));
            lines.push(
                "change the constraint, or add an agent with matching attributes (`--attributes`)"
                    .to_owned(),
            );
            let nearest = closest(&active, |capacity| {
                PlacementShortfall::of(app, capacity, &capacity.total, &no_peers)
            });
            let nearest = nearest.map_or(Value::Null, |(shortfall, capacity)| {
                shortfall.json(capacity)
            });
            return (
                "fits-no-agent",
                nearest,
                Some(BriefExplanation::unsuited(app, &active)),
            );
        }
        let agents = match (suited.len(), active.len()) {
            (1, 1) => "the only agent".to_owned(),
            (n, all) if n == all => format!("all {n} agents"),
            (n, all) => format!("the {n} of {all} agents that its constraints allow"),
        };
        if let Some((shortfall, capacity)) = closest(&suited, |capacity| {
            PlacementShortfall::of(app, capacity, &capacity.total, &no_peers)
        }) && !shortfall.is_empty()
        {
            lines.push(format!(
                "it fits no agent, not even an empty one (checked {agents}); the closest match \
                 is {} ({}), whose total resources fall short: {}",
                capacity.hostname,
                capacity.id,
                shortfall.text()
            ));
            let next = if shortfall.lacks_only_ports() {
                "request ports that agents offer (any port works without requirePorts), or add \
                 an agent with these ports (`--resources`)"
                    .to_owned()
            } else {
                "reduce the app's resource requests, or add a larger agent".to_owned()
            };
            let brief = BriefExplanation::too_large(&shortfall, &next);
            lines.push(next);
            return ("fits-no-agent", shortfall.json(capacity), Some(brief));
        }
        let peers = self.peers_now(app, &suited);
        let best_match = closest(&suited, |capacity| {
            let mut shortfall = PlacementShortfall::of(app, capacity, &capacity.free, &peers);
            shortfall.constraint = self.maintenance_reason(capacity).or(shortfall.constraint);
            shortfall
        });
        // The master also knows about quotas, reservations, preemption and the location of volumes.
        let reason = self
            .wait_reason(app.id.as_str())
            .filter(|reason| reason.kind != "no-agent" || app.is_resident() || app.shares_gpu());
        if let Some((reason, (shortfall, capacity))) = reason.zip(best_match.as_ref())
            && (shortfall.is_empty() || app.is_resident() || reason.kind != "occupied")
        {
            let has_data = self
                .instances_of(&app.id)
                .any(|i| i.task.is_none() && i.volume_location.is_some());
            let (cause, advice) = match reason.kind.as_str() {
                "no-agent" if has_data => (
                    "the agent with its persistent volumes is unavailable or excluded by its constraints",
                    "bring that agent back or relax the constraints; `allot volume move` moves the data, `allot volume import --to` restores it, and `allot volume rm` abandons it",
                ),
                "occupied" | "too-large" if has_data => (
                    "the agent with its persistent volumes has no room for it",
                    "stop other apps on that agent, request less, or run `allot volume move`",
                ),
                _ => (reason.cause.as_str(), reason.advice.as_str()),
            };
            lines.extend([cause.to_owned(), advice.to_owned()]);
            let verdict = if reason.kind == "too-large" {
                "fits-no-agent"
            } else {
                "fits-not-now"
            };
            return (
                verdict,
                shortfall.json(capacity),
                Some(BriefExplanation::new(cause, advice)),
            );
        }
        match best_match {
            Some((shortfall, capacity)) if !shortfall.is_empty() => {
                lines.push(format!(
                    "it would fit an empty agent but fits none now (checked {agents}); the \
                     closest match is {} ({}), which is blocked by: {}",
                    capacity.hostname,
                    capacity.id,
                    shortfall.text()
                ));
                let next = self.wait_advice(app, &shortfall);
                let brief = match placement
                    .explain_no_room(app)
                    .filter(|_| shortfall.constraint.is_none())
                {
                    Some(brief) => brief,
                    None => BriefExplanation::no_room(&shortfall, &next),
                };
                lines.push(match placement.is_restricted() {
                    true => brief.next.clone(),
                    false => next,
                });
                ("fits-not-now", shortfall.json(capacity), Some(brief))
            }
            Some((shortfall, capacity)) => {
                lines.push(format!(
                    "it fits {} ({}) now and is waiting for an offer from the master; if this \
                     persists, run `allot why {}`",
                    capacity.hostname, capacity.id, self.settings.name
                ));
                ("waiting-for-offer", shortfall.json(capacity), None)
            }
            None => ("waiting", Value::Null, None),
        }
    }

    /// The agents' resources that an app's role and region can use. If there are none, the error
    /// has the cause and the advice.
    fn usable_capacities<'a>(
        &self,
        app: &AppDefinition,
        capacities: &[&'a AgentCapacity],
    ) -> Result<Vec<Cow<'a, AgentCapacity>>, (String, &'static str)> {
        let role = self.role_of(app);
        if let Some(message) = self.scheduler.role_refusal(&role) {
            return Err((
                format!("gets no offers in role {role}: {message}"),
                "grant the framework permission to run in that role, and restart the app",
            ));
        }
        let usable_part = |all: &Resources| {
            place::accepted_resources(app, all)
                .filter(|_, lot| lot.is_open_to(&role) && lot.disk().is_none())
        };
        let in_region = capacities
            .iter()
            .filter(|capacity| !self.is_in_remote_region(app, &capacity.attributes));
        let usable: Vec<_> = in_region
            .map(
                |&capacity| match (usable_part(&capacity.total), usable_part(&capacity.free)) {
                    (total, free) if total == capacity.total && free == capacity.free => {
                        Cow::Borrowed(capacity)
                    }
                    (total, free) => Cow::Owned(AgentCapacity {
                        total,
                        free,
                        ..capacity.clone()
                    }),
                },
            )
            .collect();
        if usable.is_empty() {
            let home_region = self.region.as_deref().unwrap_or_default();
            return Err((
                format!("is restricted to the master's region {home_region}, which has no agents"),
                "select another region with a constraint on @region",
            ));
        }
        let accepted = app.accepted_resource_roles.as_ref();
        if accepted.is_some_and(|roles| roles.iter().all(|role| role != "*"))
            && usable.iter().all(|capacity| capacity.total.is_empty())
        {
            return Err((
                format!("accepts only resources reserved for role {role}, and there are none"),
                "add \"*\" to acceptedResourceRoles, or reserve resources",
            ));
        }
        Ok(usable)
    }

    /// The app's other instances, for an app that could be placed on any of these agents.
    fn peers_now(&self, app: &AppDefinition, capacities: &[&AgentCapacity]) -> PeerInstances<'_> {
        let mut peers = self.peers(app);
        let eligible = capacities.iter().filter(|capacity| {
            place::fits(app, &capacity.free, &capacity.attributes, &peers).is_ok()
                && self.maintenance_reason(capacity).is_none()
        });
        let candidates = eligible.map(|capacity| &capacity.attributes).collect();
        peers.spread = Spread::new(&app.constraints, &peers.agent_fields, candidates, false);
        peers
    }

    fn maintenance_reason(&self, capacity: &AgentCapacity) -> Option<String> {
        let agent = capacity.id.parse().ok()?;
        if self.is_draining(&agent) {
            return Some("the agent is being drained or in maintenance".to_owned());
        }
        let start = self.scheduler.vacating(&agent)?.start;
        Some(format!(
            "the agent has a maintenance window starting at {}",
            iso(start)
        ))
    }

    /// The advice for an app that currently fits no agent.
    fn wait_advice(&self, app: &AppDefinition, shortfall: &PlacementShortfall) -> String {
        let strategy = &app.upgrade_strategy;
        if shortfall.shortfalls.is_empty() {
            "it starts when a new or vacated agent satisfies its constraints; otherwise change \
             the constraints, or reduce the number of instances"
                .to_owned()
        } else if self.is_restarting(&app.id) && strategy.healthy_min(app.instances) > 0 {
            format!(
                "the old instances keep their resources until replacements are running \
                 (minimumHealthCapacity is {}); lower that value, or add an agent",
                strategy.minimum_health_capacity
            )
        } else {
            "it starts when enough resources are released; otherwise add an agent, or reduce its \
             requests"
                .to_owned()
        }
    }

    /// Adds the agents that resident instances wait for.
    fn explain_volume_agents(&self, id: &AppId, lines: &mut Vec<String>) {
        let waiting = self.instances_of(id).filter(|i| i.task.is_none());
        let explanations = waiting.filter_map(|i| {
            let agent = &i.volume_location.as_ref()?.agent;
            Some(format!(
                "{} has its persistent volumes on {agent} and can start only there; see `allot volume list`",
                i.id
            ))
        });
        lines.extend(explanations.take(5));
    }

    /// Adds what starting tasks wait for. Returns whether any task reported that.
    fn explain_starts(&self, id: &AppId, lines: &mut Vec<String>) -> bool {
        let tasks = self.instances_of(id).filter_map(|i| i.task.as_ref());
        let starts = tasks.filter_map(|task| {
            let message = task.starting_message.as_ref()?;
            Some(format!(
                "{} on {} is starting: {message}",
                task.id, task.host
            ))
        });
        let before = lines.len();
        lines.extend(starts.take(5));
        lines.len() > before
    }

    fn explain_health(&self, id: &AppId, lines: &mut Vec<String>) {
        let unhealthy = self.instances_of(id).filter_map(|instance| {
            let task = instance.task.as_ref()?;
            let cause = task.unready_cause()?;
            Some(format!(
                "{} on {} is not healthy or not ready: {cause}",
                task.id, task.host
            ))
        });
        lines.extend(unhealthy.take(5));
    }
}

/// The agent with the smallest shortfall, and that shortfall.
fn closest<'a>(
    capacities: &[&'a AgentCapacity],
    shortfall: impl Fn(&AgentCapacity) -> PlacementShortfall,
) -> Option<(PlacementShortfall, &'a AgentCapacity)> {
    let candidates = capacities
        .iter()
        .map(|capacity| (shortfall(capacity), *capacity));
    candidates.min_by(|(a, x), (b, y)| a.distance().cmp(&b.distance()).then(x.id.cmp(&y.id)))
}

/// The maximum number of names in one explanation.
const NAMES_MAX: usize = 5;

/// The maximum number of listed values of a field. More would not help the user.
const VALUES_MAX: usize = 10;

/// Lists the constraints that no agent satisfies, with the values that agents do have.
fn unmet_constraints(app: &AppDefinition, capacities: &[&AgentCapacity]) -> Vec<String> {
    let no_peers = PeerInstances::default();
    let unmet = app.constraints.iter().filter(|constraint| {
        let mut capacities = capacities.iter();
        !capacities.any(|capacity| constraint.evaluate(&capacity.attributes, &no_peers).is_ok())
    });
    let mut lines: Vec<String> = unmet
        .map(|constraint| {
            let field = &constraint.field;
            let mut values: BTreeMap<&str, u32> = BTreeMap::new();
            for value in capacities
                .iter()
                .filter_map(|capacity| capacity.attributes.get(field))
            {
                *values.entry(value).or_insert(0) += 1;
            }
            let n_more = values.len().saturating_sub(VALUES_MAX);
            let mut available: Vec<String> = values
                .iter()
                .take(VALUES_MAX)
                .map(|(value, n)| format!("{value} ({n})"))
                .collect();
            if n_more > 0 {
                available.push(format!("{n_more} more"));
            }
            let available = match available.as_slice() {
                [] => {
                    let fields = capacities
                        .iter()
                        .flat_map(|capacity| capacity.attributes.fields());
                    let fields: BTreeSet<&str> = fields.map(|(field, _)| field).collect();
                    let fields: Vec<&str> = fields.into_iter().take(VALUES_MAX).collect();
                    format!(
                        "no agent has the attribute {field}; available attributes: {}",
                        fields.join(", ")
                    )
                }
                available => format!("agents have {field} {}", available.join(", ")),
            };
            let constraint_text = constraint.parts().join(" ");
            format!("no agent satisfies the constraint {constraint_text}: {available}")
        })
        .collect();
    if lines.is_empty() {
        let all: Vec<String> = app
            .constraints
            .iter()
            .map(|c| c.parts().join(" "))
            .collect();
        let all = all.join("; ");
        lines.push(format!(
            "each of its constraints is satisfied by some agent, but no agent satisfies all: {all}"
        ));
    }
    lines
}

/// One instance's request, for display.
fn describe_request(app: &AppDefinition) -> String {
    let mut text = app.scalars().to_string();
    let required = ports::required(app);
    if !required.is_empty() {
        text.push_str(&format!("; ports:{required}"));
    } else if ports::count(app) > 0 {
        text.push_str(&format!("; {} port(s)", ports::count(app)));
    }
    for (_, volume) in app.dedicated_volumes() {
        text.push_str(&format!("; a {}", crate::core::disks::describe(volume)));
    }
    for constraint in &app.constraints {
        text.push_str(&format!("; constraint {}", constraint.parts().join(" ")));
    }
    text
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::AgentCapacity as AgentRoom;
