//! Runs only the allocation module on virtual time, with frameworks that answer offers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::{
    AgentSpec, Allocation, Allocator, Drf, FrameworkSpec, Grant, Pending, Recovery, RoleSpec,
    Settings,
};
use allotment_types::{AgentId, FrameworkId, IdError, Resources, Role, Timestamp};

use super::manners::{self, Manner};
use super::{ANSWER, Fared, REFUSE, Speech};

#[derive(Debug)]
enum Event {
    Joins(FrameworkId),
    Answer(Allocation),
    Ends(AgentId, Grant),
    Wake,
}

pub(super) struct Framework {
    pub(super) manner: Manner,
    role: Role,
    /// How many tasks its stated demand is for.
    stated: Option<u32>,
    waits_since: Option<Timestamp>,
    /// Fitting offers that it has not answered yet.
    in_hand: usize,
    pub(super) fared: Fared,
}

pub(super) struct Play {
    speech: Speech,
    module: Drf,
    pub(super) now: Timestamp,
    events: BTreeMap<(Timestamp, u64), Event>,
    n_events: u64,
    pub(super) frameworks: BTreeMap<FrameworkId, Framework>,
    /// The resources on each agent that no task uses: free or offered.
    pub(super) unused: BTreeMap<AgentId, Resources>,
    /// The agents of the rack that picky frameworks want.
    rack: BTreeSet<AgentId>,
    pub(super) rounds: u64,
}

impl Play {
    /// Creates idle machines, and a role for each framework.
    pub(super) fn new(
        cast: Vec<(&str, Manner)>,
        n_agents: usize,
        speech: Speech,
        settings: Settings,
    ) -> Result<Self, IdError> {
        let mut play = Self {
            speech,
            module: Drf::new(settings),
            now: Timestamp::ZERO,
            events: BTreeMap::new(),
            n_events: 0,
            frameworks: BTreeMap::new(),
            unused: BTreeMap::new(),
            rack: BTreeSet::new(),
            rounds: 0,
        };
        for (name, manner) in cast {
            let id = FrameworkId::parse(name)?;
            let role = Role::parse(name).unwrap_or_else(|_| Role::star());
            play.module.set_weight(&role, manner.weight * 1000);
            play.at(manner.arrives, Event::Joins(id.clone()));
            let framework = Framework {
                manner,
                role,
                stated: None,
                waits_since: None,
                in_hand: 0,
                fared: Fared {
                    name: name.to_owned(),
                    waited_most: Duration::ZERO,
                    share_mean: 0.0,
                    offers: 0,
                    declined: 0,
                    tasks: 0,
                },
            };
            play.frameworks.insert(id, framework);
        }
        for n in 0..n_agents {
            let id = AgentId::parse(&format!("a{n}"))?;
            let (total, on_rack) = (manners::machine(), n % 5 == 0);
            let spec = AgentSpec {
                total: total.clone(),
                attributes: manners::attributes(on_rack),
                ..AgentSpec::default()
            };
            play.module.add_agent(&id, spec);
            play.unused.insert(id.clone(), total);
            if on_rack {
                play.rack.insert(id);
            }
        }
        play.at(Duration::ZERO, Event::Wake);
        Ok(play)
    }

    fn at(&mut self, after: Duration, event: Event) {
        self.n_events += 1;
        self.events.insert((self.now + after, self.n_events), event);
    }

    fn joins(&mut self, id: &FrameworkId) {
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        let says = self.speech != Speech::Declines;
        let wanted = RoleSpec {
            constraints: framework.manner.constraints().filter(|_| says),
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
                self.happens(event);
            }
            self.state_demands();
            self.round();
            self.note_waits();
        }
        self.now = end;
        self.note_waits();
    }

    fn happens(&mut self, event: Event) {
        match event {
            Event::Joins(id) => self.joins(&id),
            // Demand also changes with time alone, so wake up every second.
            Event::Wake => self.at(Duration::from_secs(1), Event::Wake),
            Event::Ends(agent, grant) => {
                if let Some(unused) = self.unused.get_mut(&agent) {
                    unused.add(&grant.resources);
                }
                self.module
                    .recover(self.now, &agent, &grant, Recovery::Ended);
                if let Some(framework) = self.frameworks.get_mut(&grant.framework) {
                    framework.manner.ended();
                }
            }
            Event::Answer(offer) => self.answer(&offer),
        }
    }

    fn state_demands(&mut self) {
        if self.speech == Speech::Declines {
            return;
        }
        for (id, framework) in &mut self.frameworks {
            let wanted = framework.manner.tasks_wanted(self.now);
            // Outstanding offers already count towards the stated demand.
            let here = framework.manner.arrives.as_nanos() <= self.now.as_nanos().into();
            if here && framework.stated != Some(wanted) && framework.in_hand == 0 {
                framework.stated = Some(wanted);
                let demand = framework.manner.demand(wanted);
                if self.speech == Speech::Demands {
                    self.module.set_demand(id, &framework.role, Some(demand));
                } else {
                    let (bundle, count) = (demand.bundle, demand.count);
                    let pending = vec![Pending { bundle, count }];
                    self.module.set_pending(id, &framework.role, Some(pending));
                }
            }
        }
    }

    fn round(&mut self) {
        self.rounds += 1;
        for offer in self.module.allocate(self.now).allocations {
            if let Some(framework) = self.frameworks.get_mut(&offer.framework) {
                framework.fared.offers += 1;
                let on_rack = self.rack.contains(&offer.agent);
                if framework.manner.wants(self.now, on_rack, &offer.resources) {
                    framework.in_hand += 1;
                }
            }
            self.at(ANSWER, Event::Answer(offer));
        }
    }

    fn answer(&mut self, offer: &Allocation) {
        let Some(framework) = self.frameworks.get_mut(&offer.framework) else {
            return;
        };
        framework.in_hand = framework.in_hand.saturating_sub(1);
        // The offer consumed part of the demand, so it must be stated again.
        framework.stated = None;
        let on_rack = self.rack.contains(&offer.agent);
        let mut left = offer.resources.clone();
        let mut launched = Vec::new();
        while framework.manner.wants(self.now, on_rack, &left) {
            let (task, lasts) = framework.manner.launch();
            left.subtract(&task);
            launched.push((task, lasts));
        }
        framework.fared.tasks += launched.len() as u64;
        framework.fared.declined += u64::from(launched.is_empty());
        let grant = |resources| Grant {
            framework: offer.framework.clone(),
            role: offer.role.clone(),
            resources,
        };
        let recovery = Recovery::Declined {
            refuse_for: REFUSE,
            used_some: !launched.is_empty(),
        };
        self.module
            .recover(self.now, &offer.agent, &grant(left), recovery);
        for (task, lasts) in launched {
            if let Some(unused) = self.unused.get_mut(&offer.agent) {
                unused.subtract(&task);
            }
            self.at(lasts, Event::Ends(offer.agent.clone(), grant(task)));
        }
    }

    /// Updates each framework's longest wait. A wait that has ended lasted until now.
    fn note_waits(&mut self) {
        let (unused, rack, now) = (&self.unused, &self.rack, self.now);
        for framework in self.frameworks.values_mut() {
            let manner = &framework.manner;
            let mut machines = unused.iter();
            let fits = framework.in_hand == 0
                && machines.any(|(id, unused)| manner.wants(now, rack.contains(id), unused));
            let since = framework.waits_since.unwrap_or(now);
            let waited = now.since(since);
            framework.fared.waited_most = framework.fared.waited_most.max(waited);
            framework.waits_since = fits.then_some(since);
        }
    }

    /// The utilization of the most used resource, as a fraction.
    pub(super) fn used(&self) -> f64 {
        let machine = manners::machine();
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
