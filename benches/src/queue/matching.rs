//! The cost of matching, with the queue's real core and simulated agents and master.
//!
//! There are 20 kinds of agents with 8 cores, and 120 jobs of 5 to 15 s per agent, from 20 users
//! who each require a different kind. Every freed core is a separate offer, and declined resources
//! are offered again after 5 s. The measurement covers all of the core's offer handling, including
//! building the tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_batch::internal::core::{
    QueueCore, QueueEffect, QueueInput, QueueSettings, StoredQueue,
};
use allotment_batch::internal::submit::{self, LocalSubmitEnvironment};
use allotment_framework_sdk::api::{Source, TaskState};
use allotment_framework_sdk::{Call, Offer, Update};
use allotment_proto::internal::allot::{SandboxSummary, SubmitJobsRequest};
use allotment_types::{Attribute, AttributeValue, Fixed, Resources, Role, TaskId, Timestamp};
use anyhow::{Context as _, ensure};

use crate::report::{BenchFigure, clock};

const KINDS: usize = 20;
const SEED: u64 = 1;

fn queue(jobs_of_kind: usize, now: Timestamp) -> anyhow::Result<QueueCore> {
    let settings = QueueSettings {
        hostname: "queue".to_owned(),
        default_memory_mib: 128,
        queue_max: 1_000_000,
        zone: jiff::tz::TimeZone::UTC,
        seed: SEED,
        role: Role::star(),
        container_user: None,
        limits: BTreeMap::new(),
        unreachable_grace: std::time::Duration::ZERO,
        sharing: allotment_batch::internal::core::sharing::FileSharing::default(),
        spool_dir: String::new(),
        maps: Default::default(),
        order: Default::default(),
    };
    let mut core = QueueCore::recover(settings, StoredQueue::default(), now);
    let _ = core.step(now, QueueInput::Subscribed("F".parse()?));
    let machine = LocalSubmitEnvironment::new("/".into(), jiff::Timestamp::UNIX_EPOCH);
    for kind in 0..KINDS {
        let wants = format!(
            r#"OpSys == "LINUX" && Memory >= RequestMemory && regexp("^node", Machine) && Kind == "k{kind}""#
        );
        let text = format!(
            "{}requirements = {wants}\nrank = Memory\nqueue {jobs_of_kind}\n",
            super::TRUE
        );
        let mut clusters =
            submit::expand(&text, "job.sub", &format!("user{kind}"), 1, &machine)?.clusters;
        clusters
            .iter_mut()
            .for_each(|cluster| cluster.cluster = None);
        let _ = core.step(
            now,
            QueueInput::Submit {
                ticket: 0,
                request: SubmitJobsRequest { clusters },
            },
        );
    }
    Ok(core)
}

fn offer(agent: usize, cores: u64) -> anyhow::Result<Offer> {
    Ok(Offer {
        id: "O".parse()?,
        agent: format!("A{agent}").parse()?,
        hostname: format!("node{agent}"),
        agent_url: format!("http://node{agent}:5051"),
        role: Role::star(),
        resources: Resources::cpus_mem(Fixed::units(cores), Fixed::units(cores * 2048)),
        attributes: vec![Attribute {
            name: "Kind".into(),
            value: AttributeValue::Text(format!("k{}", agent % KINDS)),
        }],
        domain: None,
        unavailability: None,
    })
}

fn finished(task: TaskId) -> QueueInput {
    QueueInput::Update(Update {
        task,
        agent: None,
        state: TaskState::TaskFinished,
        message: None,
        reason: None,
        source: Source::Executor,
        exit: None,
        sandbox: Some(SandboxSummary::default()),
        healthy: None,
        timestamp: 0.0,
        uuid: None,
    })
}

pub(super) fn measure(agents: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let (began, jobs) = (Timestamp::from_secs(1_000_000_000), agents * 120);
    let mut core = queue(jobs / KINDS, began)?;
    ensure!(
        core.idle() == jobs,
        "{} of {jobs} jobs were accepted",
        core.idle()
    );
    let mut random = fastrand::Rng::with_seed(SEED);
    let (mut free, mut is_refused) = (vec![8; agents], vec![false; agents]);
    // The time, the agent and the task that ends. Without a task, the agent's filter expires.
    let mut events: BTreeSet<(Timestamp, usize, Option<TaskId>)> =
        (0..agents).map(|agent| (began, agent, None)).collect();
    let (mut spent, mut lasted) = (Duration::ZERO, Duration::ZERO);
    while core.idle() > 0 {
        let (now, agent, task) = events
            .pop_first()
            .context("jobs are left that nothing runs")?;
        lasted = now.since(began);
        ensure!(
            lasted.as_secs() < 3600,
            "{} jobs match nowhere",
            core.idle()
        );
        match task {
            Some(task) => {
                free[agent] += 1;
                let _ = core.step(now, finished(task));
            }
            None => is_refused[agent] = false,
        }
        let (offers, start) = (vec![offer(agent, free[agent])?], clock());
        let effects = core.step(now, QueueInput::Offers(offers));
        spent += start.elapsed();
        for effect in effects.then {
            if let QueueEffect::Call(Call::Accept { tasks, .. }) = effect {
                free[agent] -= tasks.len() as u64;
                events.extend(tasks.into_iter().map(|task| {
                    (
                        now + Duration::from_millis(random.u64(5000..15_000)),
                        agent,
                        Some(task.id),
                    )
                }));
            }
        }
        if free[agent] > 0 && !std::mem::replace(&mut is_refused[agent], true) {
            events.insert((now + Duration::from_secs(5), agent, None));
        }
    }
    let what = format!(
        "matching {jobs} jobs of 10 s to {agents} simulated agents in {} s (seed {SEED}): of one core",
        lasted.as_secs()
    );
    Ok(vec![
        BenchFigure::new(
            &what,
            format!("{:.1} %", spent.div_duration_f64(lasted) * 100.0),
            "10 %",
            "",
        ),
        BenchFigure::new(
            "the same for each job",
            format!("{:.0} us", spent.as_secs_f64() * 1e6 / jobs as f64),
            "",
            "",
        ),
    ])
}
