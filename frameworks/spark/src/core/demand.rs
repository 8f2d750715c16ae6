//! Waiting pods as demand for the master: one entry for each application and shape.

use allotment_framework_sdk::Role;
use allotment_framework_sdk::scheduling::{AgentGroup, RunTime, Waiting};

use super::SparkCore;
use super::app::SparkApp;
use super::pod::SparkPodShape;
use super::reachability::is_relayed;

impl SparkCore {
    /// The applications that wait in a role, in their order: fewest cores in executors, then oldest.
    pub(super) fn waiting_apps_in_order(&self, role: &Role) -> Vec<(&String, &SparkApp)> {
        let ids = self.waiting_apps.get(role).into_iter().flatten();
        let mut apps: Vec<_> = ids.filter_map(|id| self.apps.get_key_value(id)).collect();
        apps.sort_by_key(|(_, app)| (app.live.milli_cpus, app.created));
        apps
    }

    pub(super) fn waiting_in(&self, role: &Role) -> Vec<Waiting> {
        let queue = self.waiting_apps_in_order(role);
        let mut entries = Vec::new();
        let has_limited = self
            .scheduler
            .plan()
            .agents
            .values()
            .any(|it| is_relayed(it) || it.is_single_user());
        for (at, (id, app)) in queue
            .iter()
            .enumerate()
            .take(self.scheduler.entries_needed())
        {
            let is_excluded = |agent| app.live.excludes(agent, self.now);
            let first = app
                .live
                .waiting
                .values()
                .find_map(|pods| self.pods.get(pods.values().next()?));
            let is_restricted = has_limited || app.live.excluded_agents.keys().any(is_excluded);
            let stated = |shape: SparkPodShape| {
                let agents = self.scheduler.plan().agents.iter();
                let suited = agents
                    .filter(|(_, agent)| first.is_none_or(|pod| pod.is_accepted_by(agent)))
                    .filter(|(id, agent)| {
                        !is_excluded(id) && is_relayed(agent) == shape.is_relayed
                    });
                let mut stated = shape.stated();
                stated.eligible = (is_restricted || shape.is_relayed)
                    .then(|| AgentGroup::only(suited.map(|(id, _)| id.clone())));
                stated
            };
            for (shape, pods) in &app.live.waiting {
                let mut entry =
                    Waiting::new(shape.demand_key(id), vec![stated(*shape)], pods.len());
                // The application keeps its turn until it has as many cores as the next one.
                let lead = queue
                    .get(at + 1)
                    .map(|(_, next)| next.live.milli_cpus - app.live.milli_cpus);
                entry.ahead = lead.and_then(|lead| u32::try_from(lead / shape.milli_cpus + 1).ok());
                match pods
                    .values()
                    .next()
                    .and_then(|key| self.pods.get(key))
                    .filter(|pod| pod.is_driver)
                {
                    Some(driver) => {
                        entry.tasks.extend(self.first_executor(driver).map(stated));
                        entry.run_time = RunTime::Unlimited;
                    }
                    None => entry.spread = true,
                }
                entries.push(entry);
            }
        }
        entries
    }
}
