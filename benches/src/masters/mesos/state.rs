//! The state of a large cluster is downloaded while a scheduler measures how long its calls take.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_proto::scheduler::call;
use allotment_proto::{master, mesos};
use anyhow::{Context as _, anyhow, ensure};
use prost::Message as _;
use serde::Deserialize;
use tokio::runtime::{Builder, Runtime};

use super::client::{
    MesosBenchEncoding, MesosBenchSubscription, MesosCallSender, MesosEventReader,
};
use super::http::RawHttpConnection;
use super::leader;
use crate::masters::processes::MasterTrio;
use crate::masters::rate::memory;
use crate::masters::state_recovery::fill_cluster;
use crate::masters::{MastersBenchContext, number};
use crate::report::{BenchFigure, clock, ms, percentile};

const AGENTS: usize = 10_000;
const DOWNLOADS: usize = 5;
/// How long calls are timed without a download.
const BASELINE: Duration = Duration::from_secs(3);
/// The pause between two timed calls.
const PAUSE: Duration = Duration::from_millis(2);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum StateEndpoint {
    State,
    GetState(MesosBenchEncoding),
}

pub(in crate::masters) fn measure(
    context: &MastersBenchContext<'_>,
) -> anyhow::Result<Vec<BenchFigure>> {
    let trio = MasterTrio::start(context)?;
    let n_agents = (AGENTS / context.shrink).max(1);
    let (_fleet, _frameworks, n_tasks) = fill_cluster(&trio, n_agents)?;
    let expected = (n_agents, usize::try_from(n_tasks)?);
    let (master, pid) = (leader(&trio)?, trio.leader_pid()?);
    let mut probe = ReconcileProbe::start(&master)?;
    let ((), mut calls) = probe.during(|| std::thread::sleep(BASELINE))?;
    let mut numbers = vec![round_trips("without a download", &mut calls, "")];
    let peak_before = memory(pid, "VmHWM")? >> 20;

    let mut body = Vec::new();
    for (name, endpoint, [target, delay_target]) in [
        ("/state", StateEndpoint::State, ["1000 ms", "+20 ms"]),
        (
            "GET_STATE, JSON",
            StateEndpoint::GetState(MesosBenchEncoding::Json),
            [""; 2],
        ),
        (
            "GET_STATE, protobuf",
            StateEndpoint::GetState(MesosBenchEncoding::Protobuf),
            [""; 2],
        ),
    ] {
        let (mut times, mut calls) = (Vec::new(), Vec::new());
        for _ in 0..DOWNLOADS {
            let download = download(&master, endpoint, &mut body);
            let download = tokio::time::timeout(STEP_TIMEOUT, download);
            let (time, more) = probe.during(|| context.runtime.block_on(download))?;
            times.push(time.with_context(|| format!("{name} timed out"))??);
            calls.extend(more);
            let listed = listed(endpoint, &body).with_context(|| format!("cannot parse {name}"))?;
            ensure!(
                listed == expected,
                "{name} lists {listed:?} agents and running tasks instead of {expected:?}"
            );
        }
        let [median, slowest] = [50, 100].map(|p| ms(percentile(&mut times, p)));
        let what = format!("{name}, {n_agents} agents, {n_tasks} tasks: median of {DOWNLOADS}");
        let size = format!("{:.1} MB", body.len() as f64 / 1e6);
        numbers.extend([
            number(&what, median, target, ""),
            number(&format!("{name}: slowest"), slowest, "", ""),
            number(&format!("{name}: size"), size, "", ""),
            round_trips(&format!("during {name}"), &mut calls, delay_target),
        ]);
    }
    let peaks = format!("{peak_before} / {} MiB", memory(pid, "VmHWM")? >> 20);
    let what = "leader's peak memory before / after the downloads";
    numbers.push(number(what, peaks, "", ""));
    Ok(numbers)
}

fn round_trips(when: &str, calls: &mut [Duration], target: &str) -> BenchFigure {
    let [p50, p99, max] = [50, 99, 100].map(|p| percentile(calls, p).as_secs_f64() * 1e3);
    let what = format!("RECONCILE to UPDATE {when}: p50 / p99 / max");
    number(
        &what,
        format!("{p50:.1} / {p99:.1} / {max:.1} ms"),
        target,
        "",
    )
}

/// The time from connecting to the last byte.
async fn download(
    master: &str,
    endpoint: StateEndpoint,
    out: &mut Vec<u8>,
) -> anyhow::Result<Duration> {
    let (target, headers, request) = match endpoint {
        StateEndpoint::State => ("GET /state", String::new(), Vec::new()),
        StateEndpoint::GetState(encoding) => {
            let call = master::Call {
                r#type: Some(master::call::Type::GetState.into()),
                ..Default::default()
            };
            ("POST /api/v1", encoding.headers(), encoding.encode(&call))
        }
    };
    out.clear();
    let begun = clock();
    let mut connection = RawHttpConnection::open(master).await?;
    let head = connection.send(target, &headers, &request, 200).await?;
    connection.body(&head, out).await?;
    Ok(begun.elapsed())
}

/// A scheduler that times RECONCILE calls, which only the master's core can answer.
struct ReconcileProbe {
    events: MesosEventReader,
    caller: MesosCallSender,
    n_calls: u64,
    /// A separate runtime, so that the probe does not queue behind the simulated agents.
    runtime: Runtime,
}

impl ReconcileProbe {
    fn start(master: &str) -> anyhow::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (events, caller) = runtime.block_on(async {
            let (subscription, events) =
                MesosBenchSubscription::open(master, MesosBenchEncoding::Json, "probe").await?;
            let mut caller = subscription.caller().await?;
            caller.call(call::Type::Suppress, |_| {}).await?;
            anyhow::Ok((events, caller))
        })?;
        let mut probe = Self {
            events,
            caller,
            n_calls: 0,
            runtime,
        };
        // Reads past the offers that were sent before SUPPRESS. It keeps them.
        probe.round_trip()?;
        Ok(probe)
    }

    /// Runs `work`, and times calls on another thread meanwhile.
    fn during<T>(&mut self, work: impl FnOnce() -> T) -> anyhow::Result<(T, Vec<Duration>)> {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let timing = scope.spawn(|| self.time_until(&is_done));
            let result = work();
            is_done.store(true, Ordering::Relaxed);
            let times = timing.join().map_err(|_| anyhow!("the probe panicked"))??;
            Ok((result, times))
        })
    }

    fn time_until(&mut self, is_done: &AtomicBool) -> anyhow::Result<Vec<Duration>> {
        let mut times = Vec::new();
        while times.is_empty() || !is_done.load(Ordering::Relaxed) {
            // A stall also counts for the calls that were due during it. Otherwise it would be one
            // sample among many fast ones (coordinated omission).
            let next_due = |time: &Duration| time.checked_sub(PAUSE).filter(|rest| *rest >= PAUSE);
            times.extend(std::iter::successors(Some(self.round_trip()?), next_due));
            std::thread::sleep(PAUSE);
        }
        Ok(times)
    }

    fn round_trip(&mut self) -> anyhow::Result<Duration> {
        self.n_calls += 1;
        let value = format!("unknown-{}", self.n_calls);
        let task_id = mesos::TaskId { value };
        let tasks = vec![call::reconcile::Task {
            task_id: task_id.clone(),
            agent_id: None,
        }];
        let reconcile = Some(call::Reconcile { tasks });
        let (caller, events) = (&mut self.caller, &mut self.events);
        let round_trip = async {
            let begun = clock();
            (caller.call(call::Type::Reconcile, |call| call.reconcile = reconcile)).await?;
            loop {
                let update = events.next().await?.update;
                if update.is_some_and(|update| update.status.task_id == task_id) {
                    return anyhow::Ok(begun.elapsed());
                }
            }
        };
        let limited = async { tokio::time::timeout(STEP_TIMEOUT, round_trip).await };
        (self.runtime.block_on(limited)).context("RECONCILE got no UPDATE")?
    }
}

/// How many different agents and running tasks a response lists.
fn listed(endpoint: StateEndpoint, body: &[u8]) -> anyhow::Result<(usize, usize)> {
    let running = mesos::TaskState::TaskRunning;
    let is_running = |state: &str| state == running.as_str_name();
    Ok(match endpoint {
        StateEndpoint::State => {
            let state: CheckedStateBody = serde_json::from_slice(body)?;
            let tasks = state.frameworks.into_iter().flat_map(|f| f.tasks);
            (
                distinct(state.slaves.into_iter().map(|agent| agent.id)),
                distinct(tasks.filter(|t| is_running(&t.state)).map(|t| t.id)),
            )
        }
        StateEndpoint::GetState(MesosBenchEncoding::Json) => {
            let state = serde_json::from_slice::<CheckedGetStateBody>(body)?.get_state;
            let (agents, tasks) = (state.get_agents.agents, state.get_tasks.tasks);
            let tasks = tasks.into_iter().filter(|task| is_running(&task.state));
            (
                distinct(agents.into_iter().map(|agent| agent.agent_info.id.value)),
                distinct(tasks.map(|task| task.id.value)),
            )
        }
        StateEndpoint::GetState(MesosBenchEncoding::Protobuf) => {
            let state = master::Response::decode(body)?
                .get_state
                .unwrap_or_default();
            let agents = state.get_agents.unwrap_or_default().agents.into_iter();
            let tasks = state.get_tasks.unwrap_or_default().tasks.into_iter();
            (
                distinct(agents.filter_map(|agent| Some(agent.agent_info.id?.value))),
                distinct(
                    tasks
                        .filter(|t| t.state() == running)
                        .map(|t| t.task_id.value),
                ),
            )
        }
    })
}

fn distinct(ids: impl Iterator<Item = String>) -> usize {
    ids.collect::<BTreeSet<_>>().len()
}

/// The parts of `/state` that are checked.
#[derive(Deserialize)]
struct CheckedStateBody {
    slaves: Vec<CheckedAgent<String>>,
    frameworks: Vec<CheckedTasks<String>>,
}

/// The parts of the response to GET_STATE that are checked.
#[derive(Deserialize)]
struct CheckedGetStateBody {
    get_state: GetState,
}

#[derive(Deserialize)]
struct GetState {
    get_agents: GetAgents,
    get_tasks: CheckedTasks<Id>,
}

#[derive(Deserialize)]
struct GetAgents {
    agents: Vec<ListedAgent>,
}

#[derive(Deserialize)]
struct ListedAgent {
    agent_info: CheckedAgent<Id>,
}

#[derive(Deserialize)]
struct CheckedAgent<I> {
    id: I,
}

#[derive(Deserialize)]
struct CheckedTasks<I> {
    tasks: Vec<CheckedTask<I>>,
}

#[derive(Deserialize)]
struct CheckedTask<I> {
    #[serde(alias = "task_id")]
    id: I,
    state: String,
}

#[derive(Deserialize)]
struct Id {
    value: String,
}
