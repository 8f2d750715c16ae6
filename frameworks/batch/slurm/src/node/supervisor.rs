//! The life of a supervisor: it joins the job's other nodes, runs the script or waits for the end of
//! an allocation, and stops every process when the job is killed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::net::UnixListener;
use std::rc::Rc;
use std::time::Duration;

use allotment_batch::internal::job_options::slurm::{LAUNCH_VARIABLE, NodeFailure, NodeLaunch};
use anyhow::Context as _;
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until};

use super::children::{self, Children, TaskEnd};
use super::containers::NodeContainers;
use super::ledger::StepLedger;
use super::link::{Frame, JobTls, Link};
use super::protocol::{Exit, NodeMessage, SignalTarget};
use super::reports::{self, StepReports};
use super::{own_program, requests, script};
use crate::args::own_variable;
use crate::payload::{Environment, JOB_DATA, Payload};
use crate::starter::host::JobHost;
use crate::starter::{RunningScript, sys};
use crate::times;

/// How long the first node waits for the others.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an allocation lasts without a client, which may be reconnecting.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a failed script waits for the queue to notice a lost node, which it may have caused.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(10);

/// A reason why the node cannot start, which the queue reports.
#[derive(Debug, thiserror::Error)]
#[error("cannot start ({0:?}): {1}")]
pub(super) struct StartError(pub(super) NodeFailure, pub(super) io::Error);

/// The state that a supervisor's connections share.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) launch: NodeLaunch,
    pub(super) key: Option<String>,
    pub(super) children: Children,
    pub(super) ledger: RefCell<StepLedger>,
    /// The connection of each step's `srun`.
    pub(super) steps: RefCell<BTreeMap<u32, mpsc::Sender<Frame>>>,
    /// The tasks of steps on this node.
    pub(super) task_pids: RefCell<BTreeSet<i32>>,
    /// Seconds. `scontrol update` can change it.
    pub(super) time_limit: Cell<Option<u32>>,
    pub(super) reports: StepReports,
    pub(super) containers: NodeContainers,
    pub(super) n_holders: Cell<u32>,
    /// Set when the client of an allocation ends it.
    pub(super) released: Cell<Option<Exit>>,
    /// Whether all nodes have started.
    pub(super) is_ready: Cell<bool>,
    /// Notified after a change of the fields above.
    pub(super) changed: Notify,
    script_pid: Cell<Option<i32>>,
    has_lost_node: Cell<bool>,
    pub(super) host: JobHost,
}

impl Node {
    pub(super) fn name(&self) -> &str {
        self.launch
            .nodes
            .get(self.launch.node as usize)
            .map_or("", |node| &node.name)
    }

    /// Adds the variables that describe this node to those of a process.
    pub(super) fn describe(&self, variables: &mut Environment) {
        variables.describe_node(&self.launch, &own_variable);
        self.host.describe(&mut variables.0);
    }

    /// Sends a signal. Returns whether the target exists.
    pub(super) fn signal(&self, signal: i32, target: SignalTarget) -> bool {
        let steps = self.steps.borrow();
        let chosen = steps.iter().filter(|(id, _)| match target {
            SignalTarget::Steps | SignalTarget::All => true,
            SignalTarget::Step(step) => step == **id,
            SignalTarget::Script => false,
        });
        let mut n_steps = 0;
        for (_, srun) in chosen {
            let _ended = srun.try_send(NodeMessage::Signal(signal, target).into());
            n_steps += 1;
        }
        match (target, self.script_pid.get()) {
            (SignalTarget::Script, Some(pid)) => children::send(pid, signal),
            (SignalTarget::All, _) => {
                children::signal_trees(|pid| !self.task_pids.borrow().contains(&pid), signal);
            }
            (SignalTarget::Step(_), _) => return n_steps > 0,
            _ => {}
        }
        true
    }

    /// Waits until a condition on this node's state holds.
    pub(super) async fn until(&self, condition: impl Fn(&Self) -> bool) {
        while !condition(self) {
            self.changed.notified().await;
        }
    }

    /// Sends SIGTERM to every process, and waits for them. The agent kills those that stay.
    async fn terminate(&self) {
        match self.launch.node {
            0 => drop(self.signal(Signal::SIGTERM as i32, SignalTarget::All)),
            _ => children::signal_trees(|_| true, Signal::SIGTERM as i32),
        }
        while self.children.reap() || !self.steps.borrow().is_empty() {
            sleep(POLL).await;
        }
    }
}

/// `running` is the script that the starter has handed over, with its age.
pub(super) async fn run(running: Option<(RunningScript, Duration)>) -> anyhow::Result<Exit> {
    let result = supervise(running).await;
    if let Err(error) = &result {
        let name = match error.downcast_ref::<StartError>() {
            Some(StartError(failure, cause)) => {
                failure.file_name(cause.raw_os_error().unwrap_or(nix::libc::ETIMEDOUT))
            }
            None => NodeFailure::Setup.file_name(nix::libc::EINVAL),
        };
        let _disk_full = File::create(name);
    }
    result
}

async fn supervise(running: Option<(RunningScript, Duration)>) -> anyhow::Result<Exit> {
    let (running, age) = running.unzip();
    let started = Instant::now() - age.unwrap_or_default();
    let mut terminated = signal(SignalKind::terminate())?;
    let launch =
        std::env::var(LAUNCH_VARIABLE).context("only the batch framework starts this command")?;
    let (launch, mut payload): (NodeLaunch, _) = (
        serde_json::from_str(&launch)?,
        Payload::from_variables(JOB_DATA, &own_variable)?,
    );
    crate::payload::replace_umask(payload.umask);
    let node = Rc::new(Node {
        key: payload.key.take(),
        children: Children::default(),
        ledger: RefCell::new(StepLedger::new(launch.clone())),
        time_limit: Cell::new(launch.time_limit),
        launch,
        steps: RefCell::default(),
        task_pids: RefCell::default(),
        reports: StepReports::default(),
        containers: NodeContainers::default(),
        n_holders: Cell::new(0),
        released: Cell::new(None),
        is_ready: Cell::new(false),
        changed: Notify::new(),
        script_pid: Cell::new(None),
        has_lost_node: Cell::new(false),
        host: JobHost::new(own_program()),
    });
    let (reaping, errors) = (node.children.watch()?, RefCell::new(None));
    let running = running.map(|script| {
        errors.replace(Some(script.errors));
        node.script_pid.set(Some(script.pid));
        (script.listener, node.children.adopt(script.pid))
    });
    let (listener, script_end) = running.unzip();
    // The handlers exist now, and get the signals that the starter has left pending.
    sys::unblock_signals()?;
    let work = async {
        listen(&node, listener).await?;
        if let Some(end) = script_end {
            return await_script(&node, end).await;
        }
        match (node.launch.node, node.launch.job.is_allocation) {
            (1.., _) => std::future::pending().await,
            (0, true) => hold_allocation(&node).await,
            (0, false) => run_script(&node, &payload, &errors).await,
        }
    };
    tokio::select! {
        biased;
        _ = terminated.recv() => {}
        exit = work => {
            reports::finish(&node).await;
            return exit;
        }
        () = reaping => {}
        () = reports::run(&node) => {}
        () = warn_before_limit(&node, started) => {}
    }
    if let Some(errors) = errors.borrow_mut().as_mut() {
        let _disk_full = errors.write_all(cancellation(&node, started).as_bytes());
    }
    node.terminate().await;
    reports::finish(&node).await;
    Ok(Exit::Signal(Signal::SIGTERM as i32))
}

/// The line that Slurm adds to the output of a job that it kills.
fn cancellation(node: &Node, started: Instant) -> String {
    /// The agent's clock starts a little earlier.
    const SLACK: u64 = 2;
    let is_late = |limit: u32| started.elapsed().as_secs() + SLACK >= limit.into();
    let cause = node
        .time_limit
        .get()
        .filter(|limit| is_late(*limit))
        .map(|_| " DUE TO TIME LIMIT");
    format!(
        "slurmstepd: error: *** JOB {} ON {} CANCELLED AT {}{} ***\n",
        node.launch.job_id,
        node.name(),
        times::format_time(times::now()),
        cause.unwrap_or_default()
    )
}

/// Sends the signal of `--signal`. It never returns.
async fn warn_before_limit(node: &Node, started: Instant) {
    /// A script needs time to set its trap, even if the signal is due at once.
    const EARLIEST: u32 = 2;
    while let Some(warning) = node.launch.job.warning.filter(|_| node.launch.node == 0) {
        let limit = node.time_limit.get();
        let is_changed = |node: &Node| node.time_limit.get() != limit;
        let delay = limit
            .unwrap_or(0)
            .saturating_sub(warning.seconds)
            .max(EARLIEST);
        tokio::select! {
            () = sleep_until(started + Duration::from_secs(delay.into())), if limit.is_some() => {}
            () = node.until(is_changed) => continue,
        }
        let target = if warning.is_for_script {
            SignalTarget::Script
        } else {
            SignalTarget::Steps
        };
        node.signal(warning.signal, target);
        break;
    }
    std::future::pending().await
}

/// Serves this node's sockets. The first node then waits for all others.
async fn listen(node: &Rc<Node>, inherited: Option<UnixListener>) -> anyhow::Result<()> {
    let setup = |error| StartError(NodeFailure::Setup, error);
    let local = inherited.map_or_else(|| node.host.listen(), Ok);
    let local = local
        .and_then(tokio::net::UnixListener::from_std)
        .map_err(setup)?;
    let served = node.clone();
    spawn_local(async move {
        loop {
            match local
                .accept()
                .await
                .map(|(stream, _)| Link::of_own_user(stream))
            {
                Ok(Ok(link)) => drop(spawn_local(requests::serve(served.clone(), link))),
                Ok(Err(_other_user)) => {}
                Err(_out_of_descriptors) => sleep(POLL).await,
            }
        }
    });
    if let Some(key) = &node.key {
        let (tls, network) = (JobTls::new(key)?, |error| {
            StartError(NodeFailure::Network, error)
        });
        let addresses = Vec::from_iter(
            node.launch
                .nodes
                .iter()
                .filter_map(|it| it.address.as_deref()),
        );
        let own = addresses
            .get(node.launch.node as usize)
            .context("the node has no port")?;
        spawn_local(serve_nodes(
            node.clone(),
            bind(own).await.map_err(network)?,
            tls.clone(),
        ));
        let others = addresses.iter().skip(1).filter(|_| node.launch.node == 0);
        try_join_all(others.map(|address| join(node, &tls, address)))
            .await
            .map_err(network)?;
    }
    node.is_ready.set(true);
    node.changed.notify_waiters();
    Ok(())
}

/// Listens on the port of an address, and only on loopback if the address is there.
async fn bind(address: &str) -> io::Result<TcpListener> {
    let port = address.rsplit(':').next().unwrap_or_default();
    let is_loopback = |it: std::net::SocketAddr| it.ip().is_loopback();
    if address.starts_with("localhost:") || address.parse().is_ok_and(is_loopback) {
        return TcpListener::bind(address).await;
    }
    match TcpListener::bind(format!("[::]:{port}")).await {
        Err(_no_ipv6) => TcpListener::bind(format!("0.0.0.0:{port}")).await,
        bound => bound,
    }
}

async fn serve_nodes(node: Rc<Node>, listener: TcpListener, tls: JobTls) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(POLL).await;
            continue;
        };
        let (node, tls) = (node.clone(), tls.clone());
        spawn_local(async move {
            if let Ok(link) = tls.accept(stream).await {
                requests::serve(node, link).await;
            }
        });
    }
}

/// Waits until another node has started, and then watches it.
async fn join(node: &Rc<Node>, tls: &JobTls, address: &str) -> io::Result<()> {
    let (started, node) = (Instant::now(), node.clone());
    let mut link = loop {
        match tls.connect(address).await {
            Err(_) if started.elapsed() < JOIN_TIMEOUT => {
                sleep(started.elapsed() / 8 + POLL / 5).await
            }
            result => break result?,
        }
    };
    link.send(NodeMessage::Hold).await;
    spawn_local(async move {
        link.closed().await;
        node.has_lost_node.set(true);
    });
    Ok(())
}

async fn run_script(
    node: &Node,
    payload: &Payload,
    errors: &RefCell<Option<File>>,
) -> anyhow::Result<Exit> {
    let (mut command, mut error_file) = script::prepare(node, payload)?;
    let (child, exit) = match node.children.spawn(&mut command) {
        Ok(started) => started,
        Err(error) => {
            let (line, exit) = script::exec_failure("bad interpreter", &error);
            error_file.write_all(line.as_bytes())?;
            return Ok(exit);
        }
    };
    errors.replace(Some(error_file));
    node.script_pid.set(Some(child.id().cast_signed()));
    await_script(node, exit).await
}

async fn await_script(node: &Node, end: TaskEnd) -> anyhow::Result<Exit> {
    let (exit, _) = end.await?;
    if exit != Exit::Code(0) && node.key.is_some() {
        sleep(POLL * 5).await;
        if node.has_lost_node.get() {
            sleep(VERDICT_TIMEOUT).await;
        }
    }
    Ok(exit)
}

/// Waits until the client releases the allocation, or has been absent for too long.
async fn hold_allocation(node: &Node) -> anyhow::Result<Exit> {
    let is_unattended = |node: &Node| node.n_holders.get() == 0 && node.steps.borrow().is_empty();
    let is_detached = node.launch.job.labels.contains_key("no-shell");
    loop {
        if let Some(exit) = node.released.get() {
            // Lets the sessions that reach it end by themselves.
            let _slow = tokio::time::timeout(CLIENT_TIMEOUT / 30, async {
                while node.n_holders.get() > 0 {
                    sleep(POLL).await;
                }
            })
            .await;
            return Ok(exit);
        }
        tokio::select! {
            () = node.changed.notified() => {}
            () = sleep(CLIENT_TIMEOUT), if is_unattended(node) && !is_detached => {
                return Ok(Exit::Signal(Signal::SIGHUP as i32));
            }
        }
    }
}
