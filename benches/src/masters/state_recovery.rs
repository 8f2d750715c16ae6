//! Kills the leader of many agents, and measures the time until the next one knows all agents and
//! their tasks.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use allotment_framework_sdk::leader;
use allotment_proto::allot;
use allotment_proto::allot::operator_client::OperatorClient;

use super::fleet::Fleet;
use super::load_clients::{LoadClientPlan, LoadClients};
use super::processes::{MasterTrio, until};
use super::{MastersBenchContext, number};
use crate::cpu;
use crate::report::{BenchFigure, clock, ms, note};

const TASKS_EACH: usize = 10;
/// Slightly below a master's limit of tasks per framework.
const TASKS_PER_FRAMEWORK: usize = 50_000;

pub(super) fn measure(
    context: &MastersBenchContext<'_>,
    n_agents: usize,
    target: &str,
    peer: &str,
) -> anyhow::Result<Vec<BenchFigure>> {
    let n_agents = (n_agents / context.shrink).max(1);
    let n_tasks = n_agents * TASKS_EACH;
    let back = measure_recovery(context, n_agents)?;
    let what =
        format!("leader killed, until all of {n_agents} agents and {n_tasks} tasks are known");
    let seconds = |span: Duration| format!("{:.2} s", span.as_secs_f64());
    Ok(vec![
        number(&what, seconds(back.took), target, peer),
        number(
            &format!("{what}: the next leader's CPU"),
            seconds(back.leader),
            "",
            "",
        ),
        number(
            &format!("{what}: the simulated agents' CPU"),
            seconds(back.agents),
            "",
            "",
        ),
    ])
}

/// The cost for a new leader to recover its predecessor's state.
pub(super) struct StateRecoveryCost {
    pub(super) took: Duration,
    /// The CPU time of the leader, and of the agents.
    pub(super) leader: Duration,
    pub(super) agents: Duration,
    /// TLS handshakes of the agents in that time.
    pub(super) n_full_handshakes: u64,
    pub(super) n_resumed_handshakes: u64,
}

/// Starts `n_agents` agents, and frameworks with tasks on all of them. Also returns the number of
/// tasks.
pub(super) fn fill_cluster(
    trio: &MasterTrio,
    n_agents: usize,
) -> anyhow::Result<(Fleet, LoadClients, u64)> {
    let n_tasks = n_agents * TASKS_EACH;
    let begun = clock();
    let fleet = Fleet::start(trio, n_agents, &"cpus:16;mem:65536".parse()?);
    fleet.wait_for(n_agents)?;
    note(&format!(
        "{n_agents} agents registered in {:.1} s",
        begun.elapsed().as_secs_f64()
    ));
    let n_frameworks = n_tasks.div_ceil(TASKS_PER_FRAMEWORK);
    let each = n_tasks.div_ceil(n_frameworks) as u64;
    let plan = LoadClientPlan {
        masters: trio.addresses(),
        prefix: "lasting".to_owned(),
        resources: "cpus:1;mem:16".parse()?,
        batch: TASKS_EACH as u64,
        open_max: 5_000,
        total: each,
        pause: Duration::ZERO,
    };
    let begun = clock();
    let lasting = LoadClients::start(n_frameworks, &plan);
    let n_tasks = each * n_frameworks as u64;
    until("all tasks run", || {
        (fleet.counts.settled.load(Ordering::Relaxed) >= n_tasks).then_some(())
    })?;
    note(&format!(
        "{n_tasks} tasks run after {:.1} s",
        begun.elapsed().as_secs_f64()
    ));
    Ok((fleet, lasting, n_tasks))
}

/// Kills the leader of `n_agents` agents and measures the recovery.
pub(super) fn measure_recovery(
    context: &MastersBenchContext<'_>,
    n_agents: usize,
) -> anyhow::Result<StateRecoveryCost> {
    let mut trio = MasterTrio::start(context)?;
    let masters = trio.addresses();
    let (fleet, _lasting, n_tasks) = fill_cluster(&trio, n_agents)?;
    let counts = &fleet.counts;
    if trio.has_standby {
        until("every agent has a standby connection", || {
            (counts.standbys.load(Ordering::Relaxed) >= fleet.n_lines).then_some(())
        })?;
    }
    let handshakes =
        || [&counts.full_handshakes, &counts.resumed_handshakes].map(|n| n.load(Ordering::Relaxed));
    let leader = trio.leader()?;
    let before = fleet.counts.leaderships();
    let own = || Ok::<_, anyhow::Error>(cpu::times(std::process::id())?.own);
    let (used, own_used) = (trio.cpu()?, own()?);
    let [full_before, resumed_before] = handshakes();
    let died = clock();
    trio.kill(leader)?;
    let first = until("the next leader knows every agent", || {
        let leaderships = fleet.counts.leaderships();
        let new = leaderships
            .iter()
            .find(|(leadership, _)| !before.contains_key(*leadership));
        new.filter(|(_, new)| new.n_agents >= n_agents)
            .map(|(_, new)| new.since)
    })?;
    let took = died.elapsed();
    let [full, resumed] = handshakes();
    let (uses, own_uses) = (trio.cpu()?, own()?);
    let first = ms(first.duration_since(died));
    note(&format!(
        "the next leader had its first agent after {first}"
    ));
    let known = context.runtime.block_on(known(&masters))?;
    anyhow::ensure!(
        known == (n_agents as u64, n_tasks),
        "the leader knows {known:?} agents and tasks, not {:?}",
        (n_agents, n_tasks)
    );
    let pid = trio.leader_pid()?;
    let of_leader = |at: &BTreeMap<u32, Duration>| at.get(&pid).copied().unwrap_or_default();
    Ok(StateRecoveryCost {
        took,
        leader: of_leader(&uses).saturating_sub(of_leader(&used)),
        agents: own_uses.saturating_sub(own_used),
        n_full_handshakes: full - full_before,
        n_resumed_handshakes: resumed - resumed_before,
    })
}

/// The numbers of agents and live tasks that the leader reports.
async fn known(masters: &[String]) -> anyhow::Result<(u64, u64)> {
    let urls: Vec<String> = masters.iter().map(|at| format!("http://{at}")).collect();
    let leader = leader::find(&urls).await.map_err(anyhow::Error::msg)?;
    let mut client = OperatorClient::new(leader.channel);
    let cluster = client
        .get_cluster(allot::GetClusterRequest {})
        .await?
        .into_inner();
    Ok((cluster.agents.into(), cluster.tasks_live.into()))
}
