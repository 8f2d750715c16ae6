//! Explains why an app does not run as it should, in sentences and numbers.
//!
//! A waiting app is compared with every agent twice: with the agent's total resources (does it fit
//! any agent at all?) and with its free resources (does it fit now?). The nearest agent is the one
//! that is short of the fewest kinds of resources, then of the smallest fraction of the request,
//! then the first by id.

mod attention;
mod brief;
mod disks;
mod drain;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{Fixed, Lot, Name, Resources, Shortfall, Timestamp, Value as Amount};
use serde_json::{Value, json};

use crate::core::answer::Answer;
use crate::core::app::App;
use crate::core::constraint::{Peers, Place};
use crate::core::id::{AppId, iso};
use crate::core::instance::{Goal, Instance, Task};
use crate::core::place::{self, usable_ports};
use crate::core::ports;
use crate::core::record::LAUNCH_STORED_MAX;
use crate::core::spread::Spread;
use crate::core::{Core, Link};
pub(in crate::core) use attention::{Crashes, how};
pub(in crate::core) use brief::Brief;

/// An agent's total and free resources.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentRoom {
    /// The agent's id.
    pub id: String,
    /// The agent's host name.
    pub hostname: String,
    /// Whether the agent takes part in allocation.
    pub active: bool,
    /// The agent's attributes, as constraints see them.
    pub place: Place,
    /// The total resources.
    pub total: Resources,
    /// The resources that are unused or only offered.
    pub free: Resources,
}

/// The resources and the constraint that keep one more instance off an agent.
#[derive(Debug, Clone, PartialEq)]
struct Lack {
    shortfalls: Vec<Shortfall>,
    constraint: Option<String>,
}

impl Lack {
    fn of(app: &App, room: &AgentRoom, held: &Resources, peers: &Peers<'_>) -> Self {
        let mut shortfalls = held.flattened().shortfalls(&app.scalars());
        let usable = usable_ports(&held.ports());
        let wanted = ports::count(app);
        let required = ports::required(app);
        if !usable.contains(&required) {
            shortfalls.push(Shortfall {
                lot: Lot::PLAIN,
                name: Name::PORTS,
                asked: Amount::Ranges(required),
                held: Some(Amount::Ranges(usable))
                    .filter(|p| *p != Amount::Ranges(Default::default())),
            });
        } else if usable.count() < wanted {
            shortfalls.push(Shortfall {
                lot: Lot::PLAIN,
                name: Name::from("number of ports"),
                asked: Amount::Scalar(Fixed::units(wanted)),
                held: Some(Amount::Scalar(Fixed::units(usable.count()))),
            });
        }
        let judged = app.constraints.iter().map(|c| c.judge(&room.place, peers));
        Self {
            shortfalls,
            constraint: judged
                .filter_map(Result::err)
                .next()
                .map(|violation| violation.to_string()),
        }
    }

    fn is_none(&self) -> bool {
        self.shortfalls.is_empty() && self.constraint.is_none()
    }

    fn is_ports_alone(&self) -> bool {
        let ports = |lack: &Shortfall| matches!(lack.asked, Amount::Ranges(_));
        !self.shortfalls.is_empty() && self.shortfalls.iter().all(ports)
    }

    /// The number of missing kinds, then the sum of the missing fractions of the request in
    /// thousandths.
    fn distance(&self) -> (usize, u64) {
        let part = |s: &Shortfall| match (&s.asked, &s.held) {
            (Amount::Scalar(asked), Some(Amount::Scalar(held))) => {
                let missing = asked.saturating_sub(*held).thousandths();
                missing
                    .saturating_mul(1000)
                    .checked_div(asked.thousandths())
                    .unwrap_or(0)
            }
            _ => 1000,
        };
        let kinds = self.shortfalls.len() + usize::from(self.constraint.is_some());
        (kinds, self.shortfalls.iter().map(part).sum())
    }

    fn text(&self) -> String {
        let mut parts: Vec<String> = self.shortfalls.iter().map(Shortfall::to_string).collect();
        parts.extend(self.constraint.clone());
        parts.join("; ")
    }

    fn json(&self, room: &AgentRoom) -> Value {
        let lacks: Vec<Value> = self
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
            "agent": room.id,
            "hostname": room.hostname,
            "lacks": lacks,
            "constraint": self.constraint,
            "free": room.free.to_string(),
            "total": room.total.to_string(),
        })
    }
}

fn amount(value: &Amount) -> Value {
    match value {
        Amount::Scalar(number) => json!(number.as_f64()),
        other => json!(other.to_string()),
    }
}

impl Core {
    /// Explains an app's state.
    ///
    /// # Errors
    /// 404 if the app does not exist.
    pub(in crate::core) fn explain(&self, now: Timestamp, id: &AppId) -> Result<Answer, Answer> {
        let state = self
            .apps
            .get(id)
            .ok_or_else(|| Answer::no_app(id.as_str()))?;
        let app = &state.spec;
        let count = |test: &dyn Fn(&Instance) -> bool| self.fleet(id).filter(|i| test(i)).count();
        let ready = count(&|i| self.is_known_ready(i));
        let n_suspect = self.suspect_tasks(id).len();
        let waiting = count(&|i| i.task.is_none());
        let dying =
            count(&|i| i.goal == Goal::Stop && !i.task.as_ref().is_some_and(Task::is_lingering));
        let mut lines = vec![format!(
            "{id} wants {} instances: {ready} ready, {waiting} waiting for an offer, {} in \
             progress",
            app.instances,
            self.fleet(id)
                .count()
                .saturating_sub(ready + waiting + n_suspect)
        )];
        let mut verdict = if waiting > 0 { "waiting" } else { "running" };
        let (mut nearest, mut no_room) = (Value::Null, None);
        if let Some(before) = self.held.get(id) {
            verdict = "waiting";
            lines.push(self.explain_held(id, before.is_some()));
        } else if app.instances == 0 {
            verdict = "suspended";
            lines.push("it is scaled to 0; scale it up to run it".to_owned());
        } else if waiting > 0 {
            lines.push(format!("each instance requests {}", asked(app)));
            if let Some(until) = state.backoff.until(now) {
                verdict = "delayed";
                lines.push(format!(
                    "its tasks exited {} times in a row; the next launch attempt is in {:.1} s",
                    state.backoff.failures(),
                    until.since(now).as_secs_f64()
                ));
            }
            if self.stored >= LAUNCH_STORED_MAX {
                lines.push(
                    "the masters' store is full, and each instance needs space in it; remove \
                     apps or reduce instances"
                        .to_owned(),
                );
            }
            if let Link::Away { reason } = &self.link {
                verdict = "disconnected";
                lines.push(format!(
                    "no master is reachable at {}: {reason}",
                    self.settings.master
                ));
            } else if state.asks_tag.is_some() {
                verdict = "starting";
                let image = app.image().unwrap_or_default();
                lines.push(format!(
                    "resolving the digest of image {image} at its registry"
                ));
            } else if verdict == "waiting" {
                (verdict, nearest, no_room) = self.explain_room(app, &mut lines);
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
                        "it has persistent volumes, so it avoids ephemeral agents, which delete \
                         them when they exit; to accept that, add the constraint allot.ephemeral \
                         UNLIKE false"
                            .to_owned(),
                    );
                }
                let mut single = self
                    .scheduler
                    .plan()
                    .agents
                    .values()
                    .filter(|it| it.is_single_user());
                if let Some(agent) = single.find(|it| !place::accepts_user(app, &Place::of(it))) {
                    lines.push(format!(
                        "{} runs without root as another user, and refuses its tasks",
                        agent.hostname
                    ));
                }
                if let Some(advice) = self.pool_advice(app) {
                    if !lines.iter().any(|line| line == advice) {
                        lines.push(advice.to_owned());
                    }
                    no_room = no_room.map(|brief| Brief::new(brief.headline, advice));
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
        self.explain_homes(id, &mut lines);
        if self.explain_starts(id, &mut lines) && verdict == "running" {
            verdict = "starting";
        }
        self.explain_health(id, &mut lines);
        lines.extend(self.explain_drain(app));
        let lingering = count(&|i| i.task.as_ref().is_some_and(Task::is_lingering));
        if lingering > 0 {
            lines.push(format!(
                "{lingering} instances are withdrawn from load balancers, and are killed after the shutdown delay"
            ));
        }
        if dying > 0 {
            lines.push(format!("{dying} instances are being killed"));
        }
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
        Ok(Answer::ok(json!({
            "app": id,
            "headline": brief.headline,
            "next": brief.next,
            "verdict": verdict,
            "lines": lines,
            "instances": app.instances,
            "ready": ready,
            "waiting": waiting,
            "asked": asked(app),
            "nearest": nearest,
            "network": self.network_view(app),
            "lastRollback": state.rollback,
            "processedOffersSummary": state.funnel.summary(),
        })))
    }

    /// Explains the wait of an app that is deployed after its dependencies.
    fn explain_held(&self, id: &AppId, runs: bool) -> String {
        let mut all = self.deployments.values();
        let deployment = all.find(|deployment| deployment.locks(id));
        let first = deployment.into_iter().flat_map(|d| d.current());
        let first: Vec<&str> = first.map(|a| a.app.as_str()).take(NAMES_MAX).collect();
        format!(
            "it {} once its dependencies are ready; waiting for {}",
            if runs { "changes" } else { "starts" },
            first.join(", ")
        )
    }

    /// Compares a waiting app with every agent. Returns the verdict, the nearest agent, and the
    /// obstacle if there is one.
    fn explain_room(
        &self,
        app: &App,
        lines: &mut Vec<String>,
    ) -> (&'static str, Value, Option<Brief>) {
        let Some(rooms) = &self.rooms else {
            lines.push("the master did not report its agents' resources; try again".to_owned());
            return ("waiting", Value::Null, None);
        };
        let active: Vec<&AgentRoom> = rooms.iter().filter(|room| room.active).collect();
        if active.is_empty() {
            lines.push(match rooms.len() {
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
            let brief = Brief::new(
                "no agent is available for tasks",
                "start one with `allot agent`, or restore an unavailable one",
            );
            return ("no-agents", Value::Null, Some(brief));
        }
        let active = match self.with_disks(app, active, lines) {
            Ok(active) => active,
            Err(brief) => return ("fits-no-agent", Value::Null, Some(brief)),
        };
        let open = match self.open_to(app, &active) {
            Ok(open) => open,
            Err((cause, next)) => {
                lines.push(format!("it {cause}; {next}"));
                return ("fits-no-agent", Value::Null, Some(Brief::new(cause, next)));
            }
        };
        let active: Vec<&AgentRoom> = open.iter().map(AsRef::as_ref).collect();
        let lonely = Peers::default();
        let suits = |room: &&AgentRoom| place::suits(app, &room.place, &lonely);
        let suited: Vec<&AgentRoom> = active.iter().copied().filter(suits).collect();
        let is_only_cut_off = |room: &&AgentRoom| {
            let mut constraints = app.constraints.iter();
            place::is_cut_off(app, &room.place)
                && constraints.all(|c| c.judge(&room.place, &lonely).is_ok())
        };
        if suited.is_empty() && active.iter().any(is_only_cut_off) {
            let cause =
                "needs inbound connections, but the suitable agents are behind NAT or a firewall";
            let next = "add a reachable agent, remove its ports and network health checks, or \
                        allow relayed agents with the constraint allot.relay UNLIKE false";
            lines.extend([format!("it {cause}"), next.to_owned()]);
            return ("fits-no-agent", Value::Null, Some(Brief::new(cause, next)));
        }
        if suited.is_empty() {
            lines.extend(unsuited(app, &active));
            lines.push(
                "change the constraint, or add an agent with matching attributes (`--attributes`)"
                    .to_owned(),
            );
            let nearest = closest(&active, |room| Lack::of(app, room, &room.total, &lonely));
            let nearest = nearest.map_or(Value::Null, |(lack, room)| lack.json(room));
            return (
                "fits-no-agent",
                nearest,
                Some(Brief::unsuited(app, &active)),
            );
        }
        let agents = match (suited.len(), active.len()) {
            (1, 1) => "the only agent".to_owned(),
            (n, all) if n == all => format!("all {n} agents"),
            (n, all) => format!("the {n} of {all} agents that its constraints allow"),
        };
        if let Some((lack, room)) =
            closest(&suited, |room| Lack::of(app, room, &room.total, &lonely))
            && !lack.is_none()
        {
            lines.push(format!(
                "it fits no agent, not even an empty one (checked {agents}); the closest match \
                 is {} ({}), whose total resources fall short: {}",
                room.hostname,
                room.id,
                lack.text()
            ));
            let next = if lack.is_ports_alone() {
                "request ports that agents offer (any port works without requirePorts), or add \
                 an agent with these ports (`--resources`)"
                    .to_owned()
            } else {
                "reduce the app's resource requests, or add a larger agent".to_owned()
            };
            let brief = Brief::too_large(&lack, &next);
            lines.push(next);
            return ("fits-no-agent", lack.json(room), Some(brief));
        }
        let peers = self.peers_now(app, &suited);
        let found = closest(&suited, |room| {
            let mut lack = Lack::of(app, room, &room.free, &peers);
            lack.constraint = self.absence_of(room).or(lack.constraint);
            lack
        });
        // The master also knows about quotas, reservations, preemption and the location of volumes.
        let reason = self
            .wait_reason(app.id.as_str())
            .filter(|reason| reason.kind != "no-agent" || app.is_resident());
        if let Some((reason, (lack, room))) = reason.zip(found.as_ref())
            && (lack.is_none() || app.is_resident() || reason.kind != "occupied")
        {
            let has_data = self
                .fleet(&app.id)
                .any(|i| i.task.is_none() && i.home.is_some());
            let (cause, advice) = match reason.kind.as_str() {
                "no-agent" if has_data => (
                    "the agent with its persistent volumes is unavailable or excluded by its constraints",
                    "bring that agent back or relax the constraints; `allot volume move` moves the data, and `allot volume rm` abandons it",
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
            return (verdict, lack.json(room), Some(Brief::new(cause, advice)));
        }
        match found {
            Some((lack, room)) if !lack.is_none() => {
                lines.push(format!(
                    "it would fit an empty agent but fits none now (checked {agents}); the \
                     closest match is {} ({}), which is blocked by: {}",
                    room.hostname,
                    room.id,
                    lack.text()
                ));
                let next = self.way_out(app, &lack);
                let brief = Brief::no_room(&lack, &next);
                lines.push(next);
                ("fits-not-now", lack.json(room), Some(brief))
            }
            Some((lack, room)) => {
                lines.push(format!(
                    "it fits {} ({}) now and is waiting for an offer from the master; if this \
                     persists, run `allot why {}`",
                    room.hostname, room.id, self.settings.name
                ));
                ("waiting-for-offer", lack.json(room), None)
            }
            None => ("waiting", Value::Null, None),
        }
    }

    /// The agents' resources that an app's role and region can use. If there are none, the error
    /// has the cause and the advice.
    fn open_to<'a>(
        &self,
        app: &App,
        rooms: &[&'a AgentRoom],
    ) -> Result<Vec<Cow<'a, AgentRoom>>, (String, &'static str)> {
        let role = self.role_of(app);
        if let Some(said) = self.scheduler.role_refusal(&role) {
            return Err((
                format!("gets no offers in role {role}: {said}"),
                "grant the framework permission to run in that role, and restart the app",
            ));
        }
        let part = |all: &Resources| {
            place::accepted(app, all).filter(|_, lot| lot.is_open_to(&role) && lot.disk().is_none())
        };
        let near = rooms
            .iter()
            .filter(|room| !self.is_abroad(app, &room.place));
        let open: Vec<_> = near
            .map(|&room| match (part(&room.total), part(&room.free)) {
                (total, free) if total == room.total && free == room.free => Cow::Borrowed(room),
                (total, free) => Cow::Owned(AgentRoom {
                    total,
                    free,
                    ..room.clone()
                }),
            })
            .collect();
        if open.is_empty() {
            let home = self.region.as_deref().unwrap_or_default();
            return Err((
                format!("is restricted to the master's region {home}, which has no agents"),
                "select another region with a constraint on @region",
            ));
        }
        let accepted = app.accepted_resource_roles.as_ref();
        if accepted.is_some_and(|roles| roles.iter().all(|role| role != "*"))
            && open.iter().all(|room| room.total.is_empty())
        {
            return Err((
                format!("accepts only resources reserved for role {role}, and there are none"),
                "add \"*\" to acceptedResourceRoles, or reserve resources",
            ));
        }
        Ok(open)
    }

    /// The app's other instances, for an app that could be placed on any of these agents.
    fn peers_now(&self, app: &App, rooms: &[&AgentRoom]) -> Peers<'_> {
        let mut peers = self.peers(app);
        let could = rooms.iter().filter(|room| {
            place::fits(app, &room.free, &room.place, &peers).is_ok()
                && self.absence_of(room).is_none()
        });
        let rivals = could.map(|room| &room.place).collect();
        peers.spread = Spread::new(&app.constraints, &peers.places, rivals, false);
        peers
    }

    fn absence_of(&self, room: &AgentRoom) -> Option<String> {
        let agent = room.id.parse().ok()?;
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
    fn way_out(&self, app: &App, lack: &Lack) -> String {
        let strategy = &app.upgrade_strategy;
        if lack.shortfalls.is_empty() {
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
    fn explain_homes(&self, id: &AppId, lines: &mut Vec<String>) {
        let waiting = self.fleet(id).filter(|i| i.task.is_none());
        let homes = waiting.filter_map(|i| {
            let agent = &i.home.as_ref()?.agent;
            Some(format!(
                "{} has its persistent volumes on {agent} and can start only there; see `allot volume list`",
                i.id
            ))
        });
        lines.extend(homes.take(5));
    }

    /// Adds what starting tasks wait for. Returns whether any task reported that.
    fn explain_starts(&self, id: &AppId, lines: &mut Vec<String>) -> bool {
        let tasks = self.fleet(id).filter_map(|i| i.task.as_ref());
        let starts = tasks.filter_map(|task| {
            let said = task.waits_for.as_ref()?;
            Some(format!("{} on {} is starting: {said}", task.id, task.host))
        });
        let before = lines.len();
        lines.extend(starts.take(5));
        lines.len() > before
    }

    fn explain_health(&self, id: &AppId, lines: &mut Vec<String>) {
        let sick = self.fleet(id).filter_map(|instance| {
            let task = instance.task.as_ref()?;
            let cause = task.unready_cause()?;
            Some(format!(
                "{} on {} is not healthy or not ready: {cause}",
                task.id, task.host
            ))
        });
        lines.extend(sick.take(5));
    }
}

/// The agent with the smallest shortfall, and that shortfall.
fn closest<'a>(
    rooms: &[&'a AgentRoom],
    lack: impl Fn(&AgentRoom) -> Lack,
) -> Option<(Lack, &'a AgentRoom)> {
    let judged = rooms.iter().map(|room| (lack(room), *room));
    judged.min_by(|(a, x), (b, y)| a.distance().cmp(&b.distance()).then(x.id.cmp(&y.id)))
}

/// The maximum number of names in one explanation.
const NAMES_MAX: usize = 5;

/// The maximum number of listed values of a field. More would not help the user.
const VALUES_MAX: usize = 10;

/// Lists the constraints that no agent satisfies, with the values that agents do have.
fn unsuited(app: &App, rooms: &[&AgentRoom]) -> Vec<String> {
    let lonely = Peers::default();
    let unmet = app.constraints.iter().filter(|constraint| {
        let mut rooms = rooms.iter();
        !rooms.any(|room| constraint.judge(&room.place, &lonely).is_ok())
    });
    let mut lines: Vec<String> = unmet
        .map(|constraint| {
            let field = &constraint.field;
            let mut values: BTreeMap<&str, u32> = BTreeMap::new();
            for value in rooms.iter().filter_map(|room| room.place.get(field)) {
                *values.entry(value).or_insert(0) += 1;
            }
            let n_more = values.len().saturating_sub(VALUES_MAX);
            let mut there: Vec<String> = values
                .iter()
                .take(VALUES_MAX)
                .map(|(value, n)| format!("{value} ({n})"))
                .collect();
            if n_more > 0 {
                there.push(format!("{n_more} more"));
            }
            let there = match there.as_slice() {
                [] => {
                    let fields = rooms.iter().flat_map(|room| room.place.fields());
                    let fields: BTreeSet<&str> = fields.map(|(field, _)| field).collect();
                    let fields: Vec<&str> = fields.into_iter().take(VALUES_MAX).collect();
                    format!(
                        "no agent has the attribute {field}; available attributes: {}",
                        fields.join(", ")
                    )
                }
                there => format!("agents have {field} {}", there.join(", ")),
            };
            let asked = constraint.parts().join(" ");
            format!("no agent satisfies the constraint {asked}: {there}")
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
fn asked(app: &App) -> String {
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
