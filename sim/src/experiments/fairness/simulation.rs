//! Runs only the allocation module on virtual time, with frameworks that answer offers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::{
    AgentSpec, Allocation, Allocator, AllocatorSettings, Drf, FrameworkSpec, Grant, PendingTasks,
    Recovery, RoleSpec,
};
use allotment_types::{AgentId, FrameworkId, IdError, Resources, Role, Timestamp};

use super::behaviours::{self, FrameworkBehaviour};
use super::{ANSWER_DELAY, DemandReporting, FrameworkFairnessResult, REFUSE_DURATION};

#[derive(Debug)]
enum FairnessEvent {
    Joins(FrameworkId),
    Answer(Allocation),
    Ends(AgentId, Grant),
    Wake,
}

pub(super) struct FairnessFramework {
    pub(super) behaviour: FrameworkBehaviour,
    role: Role,
    /// How many tasks its stated demand is for.
    stated: Option<u32>,
    waits_since: Option<Timestamp>,
    /// Fitting offers that it has not answered yet.
    n_unanswered_offers: usize,
    pub(super) result: FrameworkFairnessResult,
}

pub(super) struct FairnessSimulation {
    reporting: DemandReporting,
    module: Drf,
    pub(super) now: Timestamp,
    events: BTreeMap<(Timestamp, u64), FairnessEvent>,
    n_events: u64,
    pub(super) frameworks: BTreeMap<FrameworkId, FairnessFramework>,
    /// The resources on each agent that no task uses: free or offered.
    pub(super) unused: BTreeMap<AgentId, Resources>,
    /// The agents of the rack that picky frameworks want.
    rack: BTreeSet<AgentId>,
    pub(super) rounds: u64,
}

impl FairnessSimulation {
    /// Creates idle machines, and a role for each framework.
    pub(super) fn new(
        behaviours: Vec<(&str, FrameworkBehaviour)>,
        n_agents: usize,
        reporting: DemandReporting,
        settings: AllocatorSettings,
    ) -> Result<Self, IdError> {
        let mut simulation = Self {
            reporting,
            module: Drf::new(settings),
            now: Timestamp::ZERO,
            events: BTreeMap::new(),
            n_events: 0,
            frameworks: BTreeMap::new(),
            unused: BTreeMap::new(),
            rack: BTreeSet::new(),
            rounds: 0,
        };
        for (name, behaviour) in behaviours {
            let id = FrameworkId::parse(name)?;
            let role = Role::parse(name).unwrap_or_else(|_| Role::star());
            simulation.module.set_weight(&role, behaviour.weight * 1000);
            simulation.schedule(behaviour.arrives, FairnessEvent::Joins(id.clone()));
            let framework = FairnessFramework {
                behaviour,
                role,
                stated: None,
                waits_since: None,
                n_unanswered_offers: 0,
                result: FrameworkFairnessResult {
                    name: name.to_owned(),
                    longest_wait: Duration::ZERO,
                    share_mean: 0.0,
                    offers: 0,
                    declined: 0,
                    tasks: 0,
                },
            };
            simulation.frameworks.insert(id, framework);
        }
        for n in 0..n_agents {
            let id = AgentId::parse(&format!("a{n}"))?;
            let (total, on_rack) = (behaviours::machine(), n % 5 == 0);
            let spec = AgentSpec {
                total: total.clone(),
                attributes: behaviours::attributes(on_rack),
                ..AgentSpec::default()
            };
            simulation.module.add_agent(&id, spec);
            simulation.unused.insert(id.clone(), total);
            if on_rack {
                simulation.rack.insert(id);
            }
        }
        simulation.schedule(Duration::ZERO, FairnessEvent::Wake);
        Ok(simulation)
    }

    fn schedule(&mut self, after: Duration, event: FairnessEvent) {
        self.n_events += 1;
        self.events.insert((self.now + after, self.n_events), event);
    }

    fn on_join(&mut self, id: &FrameworkId) {
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        let reports_demand = self.reporting != DemandReporting::Declines;
        let wanted = RoleSpec {
            constraints: framework.behaviour.constraints().filter(|_| reports_demand),
            ..RoleSpec::default()
        };
        let spec = FrameworkSpec {
            roles: [(framework.role.clone(), wanted)].into(),
            ..FrameworkSpec::default()
        };
        self.module.add_framework(id, spec);
    }

    pub(super) fn run_until(&mut self, end: Timestamp) {
        loop {
            let event = self.events.first_key_value().map(|((at, _), _)| *at);
            let deadline = self.module.next_deadline();
            let Some(next) = event.into_iter().chain(deadline).min() else {
                break;
            };
            if next > end {
                break;
            }
            self.now = next.max(self.now);
            while let Some(entry) = self.events.first_entry()
                && entry.key().0 <= self.now
            {
                let event = entry.remove();
                self.on_event(event);
            }
            self.state_demands();
            self.round();
            self.record_waits();
        }
        self.now = end;
        self.record_waits();
    }

    fn on_event(&mut self, event: FairnessEvent) {
        match event {
            FairnessEvent::Joins(id) => self.on_join(&id),
            // Demand also changes with time alone, so wake up every second.
            FairnessEvent::Wake => self.schedule(Duration::from_secs(1), FairnessEvent::Wake),
            FairnessEvent::Ends(agent, grant) => {
                if let Some(unused) = self.unused.get_mut(&agent) {
                    unused.add(&grant.resources);
                }
                self.module
                    .recover(self.now, &agent, &grant, Recovery::Ended);
                if let Some(framework) = self.frameworks.get_mut(&grant.framework) {
                    framework.behaviour.ended();
                }
            }
            FairnessEvent::Answer(offer) => self.answer(&offer),
        }
    }

    fn state_demands(&mut self) {
        if self.reporting == DemandReporting::Declines {
            return;
        }
        for (id, framework) in &mut self.frameworks {
            let wanted = framework.behaviour.tasks_wanted(self.now);
            // Outstanding offers already count towards the stated demand.
            let here = framework.behaviour.arrives.as_nanos() <= self.now.as_nanos().into();
            if here && framework.stated != Some(wanted) && framework.n_unanswered_offers == 0 {
                framework.stated = Some(wanted);
                let demand = framework.behaviour.demand(wanted);
                if self.reporting == DemandReporting::Demands {
                    self.module.set_demand(id, &framework.role, Some(demand));
                } else {
                    let (bundle, count) = (demand.bundle, demand.count);
                    let pending = vec![PendingTasks { bundle, count }];
                    self.module.set_pending(id, &framework.role, Some(pending));
                }
            }
        }
    }

    fn round(&mut self) {
        self.rounds += 1;
        for offer in self.module.allocate(self.now).allocations {
            if let Some(framework) = self.frameworks.get_mut(&offer.framework) {
                framework.result.offers += 1;
                let on_rack = self.rack.contains(&offer.agent);
                if framework
                    .behaviour
                    .wants(self.now, on_rack, &offer.resources)
                {
                    framework.n_unanswered_offers += 1;
                }
            }
            self.schedule(ANSWER_DELAY, FairnessEvent::Answer(offer));
        }
    }

    fn answer(&mut self, offer: &Allocation) {
        let Some(framework) = self.frameworks.get_mut(&offer.framework) else {
            return;
        };
        framework.n_unanswered_offers = framework.n_unanswered_offers.saturating_sub(1);
        // The offer consumed part of the demand, so it must be stated again.
        framework.stated = None;
        let on_rack = self.rack.contains(&offer.agent);
        let mut left = offer.resources.clone();
        let mut launched = Vec::new();
        while framework.behaviour.wants(self.now, on_rack, &left) {
            let (task, duration) = framework.behaviour.launch();
            left.subtract(&task);
            launched.push((task, duration));
        }
        framework.result.tasks += launched.len() as u64;
        framework.result.declined += u64::from(launched.is_empty());
        let grant = |resources| Grant {
            framework: offer.framework.clone(),
            role: offer.role.clone(),
            resources,
        };
        let recovery = Recovery::Declined {
            refuse_for: REFUSE_DURATION,
            used_some: !launched.is_empty(),
        };
        self.module
            .recover(self.now, &offer.agent, &grant(left), recovery);
        for (task, duration) in launched {
            if let Some(unused) = self.unused.get_mut(&offer.agent) {
                unused.subtract(&task);
            }
            self.schedule(
                duration,
                FairnessEvent::Ends(offer.agent.clone(), grant(task)),
            );
        }
    }

    /// Updates each framework's longest wait. A wait that has ended lasted until now.
    fn record_waits(&mut self) {
        let (unused, rack, now) = (&self.unused, &self.rack, self.now);
        for framework in self.frameworks.values_mut() {
            let behaviour = &framework.behaviour;
            let mut machines = unused.iter();
            let fits = framework.n_unanswered_offers == 0
                && machines.any(|(id, unused)| behaviour.wants(now, rack.contains(id), unused));
            let since = framework.waits_since.unwrap_or(now);
            let waited = now.since(since);
            framework.result.longest_wait = framework.result.longest_wait.max(waited);
            framework.waits_since = fits.then_some(since);
        }
    }

    /// The utilization of the most used resource, as a fraction.
    pub(super) fn used(&self) -> f64 {
        let machine = behaviours::machine();
        let machines = u32::try_from(self.unused.len()).map_or(0.0, f64::from);
        let used = machine.scalars().map(|(name, total)| {
            let unused = self.unused.values().map(|left| left.scalar(name).as_f64());
            1.0 - unused.sum::<f64>() / (total.as_f64() * machines)
        });
        used.fold(0.0, f64::max)
    }

    pub(super) fn shares(&self) -> Vec<f64> {
        let ids = self.frameworks.keys();
        ids.map(|id| self.module.framework_share(id).as_f64())
            .collect()
    }
}
