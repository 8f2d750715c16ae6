//! Which pod goes where. Every offer is answered at once.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::{
    Call, Extras, InverseOffer, Offer, Resources, Task, TaskId, Unavailability,
};

use super::pod::{Pod, Run, Shape, State};
use super::reach::is_relayed;
use super::{Core, Effect};

/// How long what fits no waiting pod is not offered again; a new shape ends that.
const REFUSE_FOR: Duration = Duration::from_secs(2);
/// How long before an agent's planned absence executors leave it: time to be asked, and their grace.
const LEAVE_AHEAD: Duration = Duration::from_secs(180);
/// How long a new executor avoids ordinary offers beside its siblings. Such an offer can arrive
/// before the earmarked one that spreads it.
const SPREAD_WAIT: Duration = Duration::from_millis(100);
const ASK_AGAIN: Duration = Duration::from_secs(30);
/// Of environments in one call: well below the largest message. The rest is offered again.
const ACCEPT_LEN_MAX: usize = 4 * 1024 * 1024;

impl Pod {
    /// Whether the agent can run it under its team's account.
    pub(super) fn is_accepted_by(&self, agent: &Offer) -> bool {
        let account = self.program.as_ref().and_then(|it| it.host_user.as_ref());
        account.is_none_or(|account| agent.accepts_user(account))
    }
}

impl Core {
    pub(super) fn on_offers(&mut self, mut offers: Vec<Offer>) {
        let earmarked: BTreeSet<String> = offers
            .iter()
            .filter_map(|offer| Some(self.plan.earmark(&offer.id)?.to_owned()))
            .collect();
        // A driver takes the smaller of its offers and leaves the other to its executor.
        offers.sort_by_key(|offer| {
            (
                self.plan.earmark(&offer.id).is_none(),
                offer.resources.cpus(),
            )
        });
        for offer in offers {
            let tasks = self.fill(&offer, &earmarked);
            let is_useless = tasks.is_empty() && earmarked.is_empty();
            let refuse_for = if !is_useless {
                Duration::ZERO
            } else if self
                .next_for(&offer, &offer.resources.flattened(), &earmarked)
                .is_some_and(|key| self.awaits_earmark(&key, &offer))
            {
                SPREAD_WAIT
            } else {
                REFUSE_FOR
            };
            self.asking.filtered |= is_useless;
            let extras = self.host_users(&tasks);
            let accept = Call::Accept {
                agent: offer.agent,
                offers: vec![offer.id],
                tasks,
                refuse_for: Some(refuse_for),
            };
            match extras {
                Some(extras) if self.connected => self.out.push(Effect::CallWith(accept, extras)),
                _ => self.call(accept),
            }
        }
    }

    /// The accounts of those tasks that run under their team's; `None` if none does.
    fn host_users(&self, tasks: &[Task]) -> Option<Extras> {
        let mut extras = None::<Extras>;
        for task in tasks {
            let pod = self.tasks.get(&task.id).and_then(|key| self.pods.get(key));
            if let Some(account) = pod.and_then(|pod| pod.program.as_ref()?.host_user.clone()) {
                extras.get_or_insert_default().task(&task.id).host_user = Some(account);
            }
        }
        extras
    }

    fn fill(&mut self, offer: &Offer, earmarked: &BTreeSet<String>) -> Vec<Task> {
        let mut tasks = Vec::new();
        if offer.unavailability.is_some_and(|away| self.is_near(away)) {
            return tasks;
        }
        let mut room = offer.resources.flattened();
        let mut len = 0;

        while len < ACCEPT_LEN_MAX
            && let Some(key) = self.next_for(offer, &room, earmarked)
            && !self.awaits_earmark(&key, offer)
            && let Some(task) = self.launch(&key, offer, &room)
        {
            room.subtract(&task.resources);
            len += task.env.values().map(String::len).sum::<usize>() + super::launch::SCRIPT.len();
            tasks.push(task);
        }
        tasks
    }

    fn awaits_earmark(&self, key: &str, offer: &Offer) -> bool {
        let is_there =
            |pod: &Pod| !pod.is_driver && pod.run().is_some_and(|run| run.agent == offer.agent);
        self.real_agents().nth(1).is_some()
            && self.plan.earmark(&offer.id).is_none()
            && self
                .pods
                .get(key)
                .filter(|pod| self.now < pod.created + SPREAD_WAIT)
                .and_then(|pod| self.apps.get(&pod.app))
                .is_some_and(|app| {
                    app.live
                        .pods
                        .iter()
                        .filter_map(|key| self.pods.get(key))
                        .any(is_there)
                })
    }

    /// The oldest pod that fits, of the first application in line that has one.
    /// Pods with `earmarked` offers at hand use only those, which spreads them.
    fn next_for(
        &self,
        offer: &Offer,
        room: &Resources,
        earmarked: &BTreeSet<String>,
    ) -> Option<String> {
        let line = self.in_line(&offer.role).into_iter();
        line.filter(|(_, app)| !app.live.shuns(&offer.agent, self.now))
            .find_map(|(id, app)| {
                let may_use = |shape: &Shape, pod: &Pod| match self.plan.earmark(&offer.id) {
                    Some(key) => key == shape.demand_key(id),
                    None if pod.is_driver && self.plan.is_supported => {
                        self.first_executor(pod).is_none()
                    }
                    None => earmarked.is_empty() || !earmarked.contains(&shape.demand_key(id)),
                };
                let fitting =
                    app.live.waiting.iter().filter(|(shape, _)| {
                        shape.fits(room) && shape.is_relayed == is_relayed(offer)
                    });
                let (_, key) = fitting
                    .filter_map(|(shape, pods)| {
                        pods.first_key_value().filter(|(_, key)| {
                            self.pods
                                .get(*key)
                                .is_some_and(|pod| may_use(shape, pod) && pod.is_accepted_by(offer))
                        })
                    })
                    .min()?;
                Some(key.clone())
            })
    }

    fn launch(&mut self, key: &str, offer: &Offer, room: &Resources) -> Option<Task> {
        let pod = self.pods.get(key)?;
        // A launch that came to nothing is repeated, and no task id is used twice.
        let id = format!("{}.{:08x}", pod.name, self.random.below(1 << 32));
        let address = offer
            .agent_url
            .strip_prefix("http://")
            .filter(|_| !is_relayed(offer))
            .and_then(|place| place.rsplit_once(':'));
        let run = Run {
            task: TaskId::parse(&id).ok()?,
            agent: offer.agent.clone(),
            host: address
                .map_or(offer.hostname.as_str(), |(host, _)| host)
                .to_owned(),
            ports: room
                .ports()
                .numbers()
                .take(pod.shape.n_ports.into())
                .collect(),
            since: self.now,
            started: false,
            leaving: None,
        };
        let task = self.task(pod, &run, &offer.agent_url)?;
        self.asking.demands.on_launch(&offer.role);
        self.change_pod(key, |pod| pod.state = State::Launched(run));
        self.stats.launched += 1;
        Some(task)
    }

    fn is_near(&self, away: Unavailability) -> bool {
        away.start <= self.now + LEAVE_AHEAD
            && away
                .duration
                .is_none_or(|lasts| self.now < away.start + lasts)
    }

    /// Executors leave in time and hand their shuffle files on. A driver cannot move.
    pub(super) fn on_inverse_offers(&mut self, asked: Vec<InverseOffer>) {
        for asked in asked {
            let pods = self.tasks.values().filter_map(|key| self.pods.get(key));
            let there = pods.filter(|pod| pod.run().is_some_and(|run| run.agent == asked.agent));
            let (drivers, executors): (Vec<_>, Vec<_>) = there
                .map(|pod| (pod.is_driver, pod.key()))
                .partition(|(is_driver, _)| *is_driver);
            if self.is_near(asked.unavailability) {
                for (_, key) in executors {
                    self.stop_pod(
                        &key,
                        "its agent is about to enter a maintenance window",
                        None,
                    );
                }
            }
            let (offers, refuse_for) = (vec![asked.id], Some(ASK_AGAIN));
            self.call(if drivers.is_empty() {
                Call::AcceptInverse { offers, refuse_for }
            } else {
                Call::DeclineInverse { offers, refuse_for }
            });
        }
    }
}
