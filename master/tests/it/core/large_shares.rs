//! Shares on a full cluster of unequal agents whose tasks keep ending.
//!
//! Every team wants more than the cluster has, and only cores are scarce. Weighted max-min fairness
//! then gives each team cores in proportion to its weight.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_master::internal::core::MasterRequest;
use allotment_proto::allot;
use allotment_proto::mesos::{self, TaskState};
use allotment_types::Timestamp;

use crate::core::cluster::{
    CoreTestCluster, TestAgentHandle, TestFrameworkHandle, launch, offered_resources, task,
};
use crate::core::demand::{entry, labelled, send_demand};
use crate::core::large_cluster::LARGE;

const AGENT_CORES: [u32; 3] = [2, 4, 8];
const MEAN_RUN_TIME: Duration = Duration::from_secs(4);
const STEP: Duration = Duration::from_millis(20);

struct Team {
    fw: TestFrameworkHandle,
    task_cores: u32,
    used_cores: u32,
}

impl Team {
    fn needs(&self) -> String {
        format!("cpus:{}; mem:32", self.task_cores)
    }
}

struct BusyCluster {
    c: CoreTestCluster,
    agents: BTreeMap<String, TestAgentHandle>,
    teams: Vec<Team>,
    /// The team and agent of each task, by its end and number.
    running: BTreeMap<(Timestamp, u32), (usize, String)>,
    n_launched: u32,
}

impl BusyCluster {
    fn new(agent_cores: &[u32]) -> Self {
        let mut c = CoreTestCluster::new();
        (c.checked, c.agents_answer_pings) = (false, false);
        let agents = agent_cores.iter().enumerate().map(|(number, cores)| {
            let agent = c.agent(&format!("a{number}"), &format!("cpus:{cores}; mem:65536"));
            (agent.id.clone(), agent)
        });
        Self {
            agents: agents.collect(),
            c,
            teams: Vec::new(),
            running: BTreeMap::new(),
            n_launched: 0,
        }
    }

    fn add_team(&mut self, weight: f64, task_cores: u32) {
        let role = format!("team{}", self.teams.len());
        let team = Team {
            fw: self.c.framework(&role),
            task_cores,
            used_cores: 0,
        };
        let request = allot::SetWeightRequest { role, weight };
        self.c.ask(MasterRequest::SetWeight(request)).unwrap();
        let waiting = allot::WaitingTasks {
            count: 1_000_000,
            ..entry(&team.needs())
        };
        send_demand(&mut self.c, &team.fw, vec![waiting]);
        self.teams.push(team);
    }

    fn fill(&mut self, index: usize, offer: mesos::Offer) {
        let team = &mut self.teams[index];
        let offered = offered_resources(&offer);
        let n_fitting = (offered.cpus().as_f64() / f64::from(team.task_cores))
            .min(offered.mem().as_f64() / 32.0);
        let mut tasks = Vec::new();
        for _ in (1..).take_while(|count| f64::from(*count) <= n_fitting) {
            self.n_launched += 1;
            // Multiples of an irrational number spread the run times evenly.
            let factor = 2.0 * (f64::from(self.n_launched) * std::f64::consts::SQRT_2).fract();
            let end = self.c.now + STEP + MEAN_RUN_TIME.mul_f64(factor);
            self.running.insert(
                (end, self.n_launched),
                (index, offer.agent_id.value.clone()),
            );
            team.used_cores += team.task_cores;
            let task = task(&self.n_launched.to_string(), &offer, &team.needs());
            tasks.push(labelled(task, "allot.demand", "k"));
        }
        let refuse_seconds = (!tasks.is_empty()).then_some(0.0);
        self.c
            .accepts_all(&team.fw, &[offer], vec![launch(tasks)], refuse_seconds);
    }

    fn step(&mut self) {
        self.c.now = self.c.now + STEP;
        while let Some(first) = self
            .running
            .first_entry()
            .filter(|it| it.key().0 <= self.c.now)
        {
            let ((_, number), (index, agent)) = first.remove_entry();
            let team = &mut self.teams[index];
            team.used_cores -= team.task_cores;
            let id = number.to_string();
            self.c
                .reports(&self.agents[&agent], &team.fw, &id, TaskState::TaskFinished);
        }
        self.c.turn();
        for index in 0..self.teams.len() {
            for event in self.c.drain_framework_inbox(&self.teams[index].fw) {
                if let Some(update) = event.update {
                    assert_eq!(update.status.state(), TaskState::TaskFinished, "{update:?}");
                    self.c.acknowledges(&self.teams[index].fw, &update.status);
                }
                for offer in event.offers.into_iter().flat_map(|all| all.offers) {
                    self.fill(index, offer);
                }
            }
        }
        for agent in self.agents.values() {
            self.c.answer_pings(agent);
            self.c.drain_agent_inbox(agent);
        }
    }

    /// Runs for this time, and returns each team's mean cores.
    fn run(&mut self, time: Duration) -> Vec<f64> {
        let end = self.c.now + time;
        let (mut sums, mut n_steps) = (vec![0.0; self.teams.len()], 0.0);
        while self.c.now < end {
            self.step();
            n_steps += 1.0;
            for (sum, team) in sums.iter_mut().zip(&self.teams) {
                *sum += f64::from(team.used_cores);
            }
        }
        sums.iter().map(|sum| sum / n_steps).collect()
    }
}

#[test]
fn teams_with_wider_tasks_reach_their_shares_of_a_cluster_that_another_has_filled() {
    let teams = [(1.0, 1), (2.0, 2), (1.0, 4)];
    let cores = Vec::from_iter(AGENT_CORES.into_iter().cycle().take(LARGE));
    let mut cluster = BusyCluster::new(&cores);
    for (weight, task_cores) in teams {
        cluster.add_team(weight, task_cores);
        cluster.run(10 * STEP);
    }
    let weights: f64 = teams.iter().map(|(weight, _)| weight).sum();
    let fair = teams.map(|(weight, _)| f64::from(cores.iter().sum::<u32>()) * weight / weights);
    // Reservations are rationed, so wider tasks need several generations of tasks to catch up.
    for generation in 1.. {
        let used = cluster.run(MEAN_RUN_TIME);
        if used
            .iter()
            .zip(fair)
            .all(|(used, fair)| (used / fair - 1.0).abs() < 0.05)
        {
            break;
        }
        assert!(generation < 10, "{used:?}, but {fair:?} is fair");
    }
    cluster.c.check();
}
