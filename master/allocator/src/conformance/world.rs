//! Turns steps into module calls for a small cluster, and replays them.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

use super::fixtures;
use super::history::{FRAMEWORKS, ROLES, Step};
use super::model::ConformanceModel;
use crate::{
    AgentSpec, Allocator, ConvertError, Demand, FrameworkSpec, Grant, PendingTasks, Quota,
    Recovery, Round, Unavailability,
};

/// One call of a module, with its arguments.
#[derive(Debug, Clone, PartialEq)]
#[expect(
    missing_docs,
    reason = "each is the method of `Allocator` of that name"
)]
pub enum AllocatorCall {
    AddFramework(FrameworkId, FrameworkSpec),
    DeactivateFramework(FrameworkId),
    RemoveFramework(FrameworkId),
    AddAgent(AgentId, AgentSpec),
    SetAgentActive(AgentId, bool),
    SetUnavailability(AgentId, Option<Unavailability>),
    AnswerInverse(AgentId, FrameworkId, Option<Timestamp>),
    RemoveAgent(AgentId),
    Recover(Timestamp, AgentId, Grant, Recovery),
    Convert {
        agent: AgentId,
        holder: Option<(FrameworkId, Role)>,
        from: Resources,
        to: Resources,
    },
    Suppress(FrameworkId, BTreeSet<Role>),
    Revive(FrameworkId, BTreeSet<Role>),
    SetDemand(FrameworkId, Role, Option<Demand>),
    SetPending(FrameworkId, Role, Option<Vec<PendingTasks>>),
    SetWeight(Role, u64),
    SetQuota(Role, Quota),
    Pause,
    Resume,
    Allocate(Timestamp),
}

/// The former name of [`AllocatorCall`].
pub use self::AllocatorCall as Fact;

/// A module's response to a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllocatorResponse {
    /// No response, as for most calls.
    Nothing,
    /// The result of a conversion.
    Converted(Result<(), ConvertError>),
    /// The result of a round.
    Decided(Round),
}

/// The former name of [`AllocatorResponse`].
pub use self::AllocatorResponse as Told;

impl AllocatorCall {
    /// Makes this call on the module.
    pub fn tell(&self, module: &mut dyn Allocator) -> AllocatorResponse {
        match self {
            Self::AddFramework(id, spec) => module.add_framework(id, spec.clone()),
            Self::DeactivateFramework(id) => module.deactivate_framework(id),
            Self::RemoveFramework(id) => module.remove_framework(id),
            Self::AddAgent(id, spec) => module.add_agent(id, spec.clone()),
            Self::SetAgentActive(id, active) => module.set_agent_active(id, *active),
            Self::SetUnavailability(id, when) => module.set_unavailability(id, *when),
            Self::AnswerInverse(agent, framework, until) => {
                module.answer_inverse(agent, framework, *until);
            }
            Self::RemoveAgent(id) => module.remove_agent(id),
            Self::Recover(now, agent, grant, recovery) => {
                module.recover(*now, agent, grant, *recovery);
            }
            Self::Convert {
                agent,
                holder,
                from,
                to,
            } => {
                let holder = holder.as_ref().map(|(framework, role)| (framework, role));
                return AllocatorResponse::Converted(module.convert(agent, holder, from, to));
            }
            Self::Suppress(id, roles) => module.suppress(id, roles),
            Self::Revive(id, roles) => module.revive(id, roles),
            Self::SetDemand(id, role, demand) => module.set_demand(id, role, demand.clone()),
            Self::SetPending(id, role, tasks) => module.set_pending(id, role, tasks.clone()),
            Self::SetWeight(role, weight) => module.set_weight(role, *weight),
            Self::SetQuota(role, quota) => module.set_quota(role, quota.clone()),
            Self::Pause => module.pause(),
            Self::Resume => module.resume(),
            Self::Allocate(now) => return AllocatorResponse::Decided(module.allocate(*now)),
        }
        AllocatorResponse::Nothing
    }
}

/// A simulated cluster that steps are applied to.
#[derive(Debug, Default)]
pub struct ConformanceWorld {
    now: Timestamp,
    model: ConformanceModel,
}

/// The former name of [`ConformanceWorld`].
pub use self::ConformanceWorld as World;

impl ConformanceWorld {
    /// The calls that the step translates to in the current state. Empty if it refers to something
    /// that does not exist.
    pub fn facts(&mut self, step: &Step) -> Vec<AllocatorCall> {
        let now = self.now;
        match *step {
            Step::Subscribe {
                framework,
                roles,
                suppressed,
                can,
                wants,
            } => {
                let spec = fixtures::framework(
                    &roles_from_bits(roles),
                    &roles_from_bits(suppressed),
                    can,
                    wants,
                );
                vec![AllocatorCall::AddFramework(
                    fixtures::framework_id(framework),
                    spec,
                )]
            }
            Step::Deactivate(n) => vec![AllocatorCall::DeactivateFramework(
                fixtures::framework_id(n),
            )],
            Step::RemoveFramework(n) => {
                vec![AllocatorCall::RemoveFramework(fixtures::framework_id(n))]
            }
            Step::AddAgent { agent, shape, used } => {
                let spec = fixtures::agent(agent, shape, used);
                vec![AllocatorCall::AddAgent(fixtures::agent_id(agent), spec)]
            }
            Step::SetActive(n, active) => {
                vec![AllocatorCall::SetAgentActive(fixtures::agent_id(n), active)]
            }
            Step::RemoveAgent(n) => vec![AllocatorCall::RemoveAgent(fixtures::agent_id(n))],
            Step::Unavailability(n, which) => {
                let unavailability = (which > 0).then(|| Unavailability {
                    start: now + Duration::from_secs(60 * u64::from(which)),
                    duration: (which > 1).then_some(Duration::from_secs(600)),
                });
                vec![AllocatorCall::SetUnavailability(
                    fixtures::agent_id(n),
                    unavailability,
                )]
            }
            Step::AnswerInverse { which, secs } => {
                let waiting = self.model.unanswered_inverse_offers();
                let until = (secs > 0).then(|| now + Duration::from_secs(secs.into()));
                pick(&waiting, which)
                    .map(|(agent, framework)| {
                        AllocatorCall::AnswerInverse(agent.clone(), framework.clone(), until)
                    })
                    .into_iter()
                    .collect()
            }
            Step::GiveBack { which, part, how } => {
                let held = self.model.all_held();
                let Some((agent, grant)) = pick(&held, which) else {
                    return Vec::new();
                };
                let grant = Grant {
                    resources: fixtures::part(&grant.resources, part),
                    ..grant.clone()
                };
                let recovery = fixtures::recovery(how);
                vec![AllocatorCall::Recover(now, agent.clone(), grant, recovery)]
            }
            Step::GiveAllBack { how } => {
                let recovery = fixtures::recovery(how);
                let last = self.model.last_round().iter();
                last.map(|x| {
                    let grant = Grant {
                        framework: x.framework.clone(),
                        role: x.role.clone(),
                        resources: x.resources.clone(),
                    };
                    AllocatorCall::Recover(now, x.agent.clone(), grant, recovery)
                })
                .collect()
            }
            Step::Convert {
                agent,
                holder,
                into,
            } => self
                .conversion(&fixtures::agent_id(agent), holder, into)
                .into_iter()
                .collect(),
            Step::Suppress(n, roles) => {
                vec![AllocatorCall::Suppress(
                    fixtures::framework_id(n),
                    roles_from_bits(roles),
                )]
            }
            Step::Revive(n, roles) => vec![AllocatorCall::Revive(
                fixtures::framework_id(n),
                roles_from_bits(roles),
            )],
            Step::Demand {
                framework,
                role,
                bundle,
                count,
            } => vec![AllocatorCall::SetDemand(
                fixtures::framework_id(framework),
                role_n(role),
                fixtures::demand(bundle, count),
            )],
            Step::Pending {
                framework,
                role,
                sizes,
                count,
            } => vec![AllocatorCall::SetPending(
                fixtures::framework_id(framework),
                role_n(role),
                fixtures::pending(sizes, count),
            )],
            Step::Weight(role, which) => {
                vec![AllocatorCall::SetWeight(
                    role_n(role),
                    fixtures::weight(which),
                )]
            }
            Step::Quota {
                role,
                guarantee,
                limit,
            } => vec![AllocatorCall::SetQuota(
                role_n(role),
                fixtures::quota(guarantee, limit),
            )],
            Step::Pause => vec![AllocatorCall::Pause],
            Step::Resume => vec![AllocatorCall::Resume],
            Step::Round { after, twice } => {
                self.now = now + fixtures::round_delay(after);
                vec![AllocatorCall::Allocate(self.now); if twice { 2 } else { 1 }]
            }
        }
    }

    fn conversion(&self, agent: &AgentId, holder: u8, into: u8) -> Option<AllocatorCall> {
        let held = self.model.held_on(agent);
        // Half of the time, convert free resources.
        let (holder, available) = match pick(&held, holder / 2) {
            Some((client, resources)) if holder.is_multiple_of(2) => {
                (Some(client.clone()), resources.clone())
            }
            _ => (None, self.model.free_on(agent)?),
        };
        let (from, to) = fixtures::conversion(&available, into)?;
        let conflicts = self
            .model
            .conflicts_with_shared_volume(agent, holder.as_ref(), &from);
        (!conflicts).then(|| AllocatorCall::Convert {
            agent: agent.clone(),
            holder,
            from,
            to,
        })
    }

    /// Records a call and its response without checking the invariants.
    pub fn note(&mut self, fact: &AllocatorCall, response: &AllocatorResponse) {
        self.model.record(fact, response);
    }

    /// Records a call and its response, and checks the invariants.
    ///
    /// # Errors
    /// The invariant violated by the response, or by the state that the module reports afterwards.
    pub fn record(
        &mut self,
        fact: &AllocatorCall,
        response: &AllocatorResponse,
        module: &dyn Allocator,
    ) -> Result<(), String> {
        if let (AllocatorCall::Allocate(now), AllocatorResponse::Decided(round)) = (fact, response)
        {
            self.model.check_round(*now, round)?;
        }
        self.model.record(fact, response);
        self.model.check_reported_state(module)?;
        if let AllocatorCall::Allocate(now) = fact {
            self.model.check_nothing_idle(*now, module)?;
        }
        Ok(())
    }

    /// Ends the history: completes a last round, then removes all agents and frameworks.
    ///
    /// # Errors
    /// The invariant that was violated along the way.
    pub fn wind_up(&mut self, module: &mut dyn Allocator) -> Result<(), String> {
        self.play(&AllocatorCall::Resume, module)?;
        self.complete_round(module)?;
        let agents: Vec<AgentId> = self.model.agents().cloned().collect();
        for agent in agents {
            self.play(&AllocatorCall::RemoveAgent(agent), module)?;
        }
        for framework in (0..FRAMEWORKS).map(fixtures::framework_id) {
            self.play(&AllocatorCall::RemoveFramework(framework), module)?;
        }
        self.complete_round(module)?;
        match (module.next_deadline(), module.holes().as_slice()) {
            (None, []) => Ok(()),
            (deadline, holes) => Err(format!(
                "no agents or frameworks remain, but the deadline {deadline:?} is pending and \
                 the holes {holes:?} are still held"
            )),
        }
    }
}

impl ConformanceWorld {
    fn play(&mut self, fact: &AllocatorCall, module: &mut dyn Allocator) -> Result<(), String> {
        let response = fact.tell(module);
        self.record(fact, &response, module)
    }

    /// Calls `allocate` until the round completes, which it must however small the budget is.
    fn complete_round(&mut self, module: &mut dyn Allocator) -> Result<(), String> {
        for _ in 0..CALLS_MAX {
            self.play(&AllocatorCall::Allocate(self.now), module)?;
            if !self.model.unfinished {
                return Ok(());
            }
        }
        Err(format!(
            "a round did not finish within {CALLS_MAX} calls, although nothing changed between \
             them"
        ))
    }
}

/// A round with a handful of agents and frameworks needs fewer evaluations than this.
const CALLS_MAX: usize = 10_000;

fn role_n(n: u8) -> Role {
    fixtures::role(ROLES[usize::from(n) % ROLES.len()])
}

/// The roles whose bits are set.
fn roles_from_bits(bits: u8) -> BTreeSet<Role> {
    let roles = (0..6).filter(|n| bits & (1 << n) != 0);
    roles.map(role_n).collect()
}

fn pick<T>(among: &[T], which: u8) -> Option<&T> {
    among.get(usize::from(which) % among.len().max(1))
}
