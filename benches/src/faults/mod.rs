//! A cluster under load while masters, agents, frameworks, links and disks fail one after another,
//! with the ledger checked at the end.
//!
//! Three masters, five agents, services and batch run as real processes, each with its own host
//! (`net`) and disk (`disk`). A framework launches tasks continuously, an app keeps three
//! instances, and jobs wait in the queue. After each fault the cluster must recover by itself. At
//! the end, every task, job and instance must be accounted for.
//!
//! - `plan`: the schedule of faults. `injection`: how each is injected and reverted.
//! - `components`: the processes. `net`, `rules`: the links. `disk`: the disks.

mod components;
mod disk;
mod injection;
pub mod net;
mod plan;
mod rules;

use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::clock;
use crate::ledger::{self, LedgerViolation, TaskRunCounts};
use crate::load::{self, OfferMode, SharedTaskLedger, TaskLoadPlan};
use components::{BATCH, FaultComponents, LOAD, SERVICES, agents, masters};
use plan::{ClusterFault, ClusterFaultKind};

/// How long a cluster may take to recover. The slowest recoveries wait for timeouts: an agent's
/// back-off, a framework's, and 20 s until an agent is unreachable. The rest is a margin for a busy
/// machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Instances of the app.
const INSTANCES: usize = 3;
/// Jobs submitted after each fault.
const JOBS: usize = 5;
/// This many tasks must end after a fault before the next one starts.
const TASKS_BETWEEN: usize = 10;
/// The maximum number of violations that are reported individually.
const VIOLATIONS_SHOWN: usize = 20;

/// Arguments.
#[derive(Debug, Clone, clap::Args)]
pub struct FaultsBenchArgs {
    /// How long
    #[arg(long, default_value_t = 30)]
    pub minutes: u64,
    /// Which faults come in which order, how long each lasts, and which packets are lost
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// One fault of every family, briefly, and no more
    #[arg(long)]
    pub short: bool,
    /// These faults alone, each for 4 s, in this order; an unknown name lists them all
    #[arg(long, value_name = "FAULT", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Tasks launched in a second
    #[arg(long, default_value_t = 10.0)]
    pub rate: f64,
}

/// Receives progress messages.
type ProgressCallback<'a> = &'a dyn Fn(&str);

/// The state of one fault run.
struct FaultRun<'a> {
    components: FaultComponents,
    ledger: SharedTaskLedger,
    mode: watch::Sender<OfferMode>,
    load: JoinHandle<anyhow::Result<()>>,
    directory: PathBuf,
    report: ProgressCallback<'a>,
    /// Jobs that were submitted, by cluster.
    jobs: Vec<String>,
    /// The number of faults so far.
    n_faults: usize,
}

/// Runs the faults and returns a textual summary.
///
/// # Errors
/// Fails if setup fails, a fault is not survived, or the ledger does not balance. The message names
/// the directory with every component's log.
pub fn run(
    allot: &Path,
    args: &FaultsBenchArgs,
    say: ProgressCallback<'_>,
) -> anyhow::Result<String> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "network namespaces require root; run this as root"
    );
    let faults = faults(args)?;
    let directory = tempfile::Builder::new().prefix("allot-faults-").tempdir()?;
    match survive(allot, args, faults, directory.path(), say) {
        Ok(report) => Ok(report),
        Err(error) => {
            let kept = directory.keep();
            Err(error.context(format!("the components' logs are in {}", kept.display())))
        }
    }
}

fn faults(args: &FaultsBenchArgs) -> anyhow::Result<Box<dyn Iterator<Item = ClusterFault>>> {
    if !args.only.is_empty() {
        let only = args.only.iter().map(|name| {
            let duration = Duration::from_secs(4);
            ClusterFaultKind::parse(name).map(|kind| ClusterFault { kind, duration })
        });
        let only: Result<Vec<ClusterFault>, String> = only.collect();
        return Ok(Box::new(only.map_err(anyhow::Error::msg)?.into_iter()));
    }
    if args.short {
        return Ok(Box::new(plan::short().into_iter()));
    }
    Ok(Box::new(plan::endless_faults(args.seed)))
}

fn survive(
    allot: &Path,
    args: &FaultsBenchArgs,
    faults: impl Iterator<Item = ClusterFault>,
    directory: &Path,
    report: ProgressCallback<'_>,
) -> anyhow::Result<String> {
    let started_at = clock();
    let mut fault_run = FaultRun::start(allot, args, directory, report)?;
    fault_run.wait_until_healthy(0)?;
    report(&format!(
        "{:6.1} s  healthy before the first fault",
        started_at.elapsed().as_secs_f64()
    ));
    for fault in faults {
        if started_at.elapsed() > Duration::from_secs(60 * args.minutes) {
            break;
        }
        let at = started_at.elapsed();
        fault_run
            .inject(fault)
            .and_then(|()| {
                let since = clock();
                fault_run.wait_until_healthy(TASKS_BETWEEN)?;
                let ledger = fault_run.ledger.lock();
                report(&format!(
                    "{:6.1} s  {:<24} {:>2} s; recovered after {:4.1} s; {} of {} tasks ended",
                    at.as_secs_f64(),
                    fault.kind,
                    fault.duration.as_secs(),
                    since.elapsed().as_secs_f64(),
                    ledger.n_ended(),
                    ledger.n_launched(),
                ));
                Ok(())
            })
            .with_context(|| format!("the cluster did not recover from {}", fault.kind))?;
        fault_run.submit()?;
        fault_run.n_faults += 1;
    }
    fault_run.finish()
}

impl<'a> FaultRun<'a> {
    fn start(
        allot: &Path,
        args: &FaultsBenchArgs,
        directory: &Path,
        report: ProgressCallback<'a>,
    ) -> anyhow::Result<Self> {
        // Tasks of any user must be able to write their records.
        let proof = directory.join("tasks");
        std::fs::write(&proof, "")?;
        std::fs::write(directory.join("jobs"), "")?;
        let mut components = FaultComponents::new(allot, directory, args.seed)?;
        components.start_with(0, &["--bootstrap"])?;
        let secret = directory.join("master-0/secret");
        until("the first master has created its secret", || {
            ensure!(secret.exists(), "there is none");
            Ok(())
        })?;
        let first = format!(
            "{}:5050",
            components.net.hosts.first().context("a host")?.address
        );
        for master in masters().skip(1) {
            let secret = secret.display().to_string();
            components.start_with(master, &["--join", &first, "--secret-file", &secret])?;
        }
        until("three masters vote", || check_masters(&components))?;
        for host in agents().chain([SERVICES, BATCH]) {
            components.start(host)?;
        }
        let ledger = SharedTaskLedger::default();
        let (mode, heard) = watch::channel(OfferMode::Launch);
        let plan = TaskLoadPlan {
            masters: components
                .all_masters
                .split(',')
                .map(str::to_owned)
                .collect(),
            name: "load".to_owned(),
            resources: "cpus:0.2;mem:32".parse()?,
            task_duration: Duration::from_millis(500),
            rate: args.rate,
            open_max: 60,
            proof,
        };
        let host = components
            .net
            .hosts
            .get(LOAD)
            .context("a host")?
            .try_clone()?;
        let its_books = ledger.clone();
        let load = std::thread::Builder::new()
            .name("load".to_owned())
            .spawn(move || {
                host.enter()?;
                let mut runtime = tokio::runtime::Builder::new_current_thread();
                let runtime = runtime.enable_all().build()?;
                runtime.block_on(load::run(plan, its_books, heard))
            })?;
        let mut fault_run = Self {
            components,
            ledger,
            mode,
            load,
            directory: directory.to_owned(),
            report,
            jobs: Vec::new(),
            n_faults: 0,
        };
        fault_run.add_app()?;
        fault_run.submit()?;
        Ok(fault_run)
    }

    fn add_app(&self) -> anyhow::Result<()> {
        let file = self.directory.join("app.json");
        let app = json!({
            "id": "/sleep", "cmd": "sleep 100000", "cpus": 0.1, "mem": 16, "instances": INSTANCES
        });
        std::fs::write(&file, app.to_string())?;
        let file = file.display().to_string();
        until("the app is created", || {
            self.components.allot(&["app", "add", &file]).map(drop)
        })
    }

    /// Puts more jobs into the queue.
    fn submit(&mut self) -> anyhow::Result<()> {
        let proof = self.directory.join("jobs").display().to_string();
        let file = self.directory.join("jobs.sub");
        let id = "$(ClusterId).$(ProcId)";
        std::fs::write(
            &file,
            format!(
                "executable = /bin/sh\ntransfer_executable = false\nrequest_cpus = 1\n\
                 request_memory = 16\narguments = \"-c 'echo begin {id} >> {proof}; sleep 0.3; \
                 echo end {id} >> {proof}'\"\nqueue {JOBS}\n"
            ),
        )?;
        let file = file.display().to_string();
        let said = until("the queue accepts jobs", || {
            self.components.allot(&["job", "submit", &file])
        })?;
        let id = said.rsplit_once("cluster ").map(|(_, id)| id.trim());
        let id = id.and_then(|id| id.strip_suffix('.'));
        self.jobs.push(
            id.with_context(|| format!("`job submit` printed {said:?}"))?
                .to_owned(),
        );
        Ok(())
    }

    /// Waits until all components are present, the app has all its instances and `n_tasks` more
    /// tasks have ended.
    fn wait_until_healthy(&mut self, n_tasks: usize) -> anyhow::Result<()> {
        let before = self.ledger.lock().n_ended();
        for host in 0..LOAD {
            let runs = self.components.is_running(host)?;
            let role = self.components.component(host)?;
            ensure!(
                runs,
                "{} exited unexpectedly; see {}",
                role.name,
                role.log.display()
            );
        }
        ensure!(!self.load.is_finished(), "the load's subscription ended");
        until("the cluster is healthy", || {
            check_masters(&self.components)?;
            count(
                &self.components.list("node")?,
                "nodes",
                "registered",
                agents().len(),
            )?;
            count(
                &self.components.list("framework")?,
                "frameworks",
                "connected",
                3,
            )?;
            let apps = self.components.list("app")?;
            let app = apps.first().context("the app is gone")?;
            ensure!(app["tasksRunning"] == json!(INSTANCES), "the app is {app}");
            let ended = self.ledger.lock().n_ended();
            ensure!(
                ended >= before + n_tasks,
                "{} tasks of the load ended since, not {n_tasks}",
                ended - before
            );
            Ok(())
        })
    }

    /// Lets all work finish and checks the ledger.
    fn finish(mut self) -> anyhow::Result<String> {
        self.mode.send(OfferMode::Drain)?;
        let waited = until("every task of the load has ended", || {
            let ledger = self.ledger.lock();
            let open: Vec<_> = ledger.open().take(3).map(ToString::to_string).collect();
            ensure!(
                open.is_empty(),
                "{} and perhaps others have not",
                open.join(", ")
            );
            Ok(())
        });
        if let Err(error) = waited {
            // The ledger reports the problem more precisely.
            (self.report)(&format!("{error:#}"));
        }
        for jobs in &self.jobs {
            until("the jobs have ended", || {
                self.components.allot(&["job", "wait", jobs])
            })?;
        }
        self.mode.send(OfferMode::End)?;
        let ended = self.load.join();
        ended.map_err(|_| anyhow::anyhow!("the load panicked"))??;
        self.components.allot(&["app", "rm", "/sleep"])?;
        for agent in agents() {
            // Remove the agent permanently, which stops and deletes its containers.
            self.components.signal(agent, Signal::SIGUSR1)?;
            self.components.wait_for_exit(agent)?;
        }
        for host in [SERVICES, BATCH].into_iter().chain(masters()) {
            self.components.stop(host)?;
        }
        let mut violations: Vec<String> = Vec::new();
        for role in &self.components.processes {
            let log = std::fs::read_to_string(&role.log)?;
            let panics = log.lines().filter(|line| line.contains("panicked at"));
            violations.extend(panics.map(|line| format!("{}: {line}", role.name)));
        }
        let ledger = self.ledger.lock();
        let tasks = ledger::read_proofs(&std::fs::read_to_string(self.directory.join("tasks"))?);
        violations.extend(ledger.close(&tasks).iter().map(LedgerViolation::to_string));
        let jobs = ledger::read_proofs(&std::fs::read_to_string(self.directory.join("jobs"))?);
        let n_jobs = self.jobs.len() * JOBS;
        let done = |wrote: &&TaskRunCounts| wrote.ended > 0;
        let n_done = jobs.values().filter(done).count();
        if n_done != n_jobs {
            violations.push(format!(
                "{n_jobs} jobs are recorded complete and {n_done} ran to their end"
            ));
        }
        if !violations.is_empty() {
            let n = violations.len();
            violations.truncate(VIOLATIONS_SHOWN);
            bail!(
                "the task accounting has {n} errors:\n  {}",
                violations.join("\n  ")
            );
        }
        let again: usize = jobs.values().map(|wrote| wrote.began - 1).sum();
        let ends: Vec<String> = ledger
            .ends()
            .iter()
            .map(|(end, n)| format!("{n} {end}"))
            .collect();
        Ok(format!(
            "{} faults; {} tasks accepted, all accounted for ({}), none ran twice, every status in \
             order; {n_jobs} jobs complete ({again} starts were repeated after faults)",
            self.n_faults,
            ledger.n_launched(),
            ends.join(", "),
        ))
    }
}

fn check_masters(components: &FaultComponents) -> anyhow::Result<()> {
    let check = components.allot(&["master", "check"])?;
    ensure!(check.contains("3 voters"), "`master check` printed {check}");
    Ok(())
}

fn count(rows: &[Value], what: &str, state: &str, n: usize) -> anyhow::Result<()> {
    let found = rows.iter().filter(|row| row["state"] == state).count();
    ensure!(found == n, "{found} {what} are {state}, not {n}");
    Ok(())
}

/// Retries until the closure succeeds.
///
/// # Errors
/// Returns the last error if it did not succeed within [`RECOVERY_TIMEOUT`].
fn until<T>(what: &str, mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let started_at = clock();
    loop {
        match attempt() {
            Ok(found) => return Ok(found),
            Err(error) if started_at.elapsed() > RECOVERY_TIMEOUT => {
                return Err(error.context(format!("timed out waiting until {what}")));
            }
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::FaultsBenchArgs as Args;
