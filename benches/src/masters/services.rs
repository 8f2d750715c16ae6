//! The services framework at scale: a real process on three real masters and simulated agents,
//! queried over HTTP as by its clients.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use allotment_client::apps::{AppListField, AppsRequest};
use allotment_framework_sdk::security::Credentials;
use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::fleet::Fleet;
use super::processes::{MasterTrio, until};
use super::{MastersBenchContext, number, raise_file_limit};
use crate::app::http;
use crate::cluster::BenchProcess;
use crate::report::{BenchFigure, clock, ms, percentile, table};

/// The number of agents in Marathon's own measurements.
const AGENTS: usize = 189;
const AGENT: &str = "cpus:64;mem:262144;disk:100000;ports:[31000-32000]";
const DEPLOYMENT_TIMEOUT: Duration = Duration::from_secs(300);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct ServicesBenchArgs {
    /// Where the masters keep their logs: should be a real disk
    #[arg(long, default_value = ".", value_name = "DIR")]
    folder: PathBuf,
    /// Apps, instances and listeners divided by this, for a quick look
    #[arg(long, default_value_t = 1)]
    shrink: usize,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &ServicesBenchArgs) -> anyhow::Result<()> {
    raise_file_limit()?;
    Credentials::none().use_for_process();
    let runtime = tokio::runtime::Runtime::new()?;
    let _here = runtime.enter();
    let shrink = args.shrink.clamp(1, 500);
    let trio = MasterTrio::start(&MastersBenchContext {
        allot,
        directory: &args.folder,
        runtime: &runtime,
        shrink,
        is_secured: false,
        has_standby: true,
    })?;
    let fleet = Fleet::start(&trio, AGENTS, &AGENT.parse()?);
    until("all agents are registered", || {
        fleet
            .counts
            .leaderships()
            .into_values()
            .find(|led| led.n_agents >= AGENTS)
    })?;
    let masters = trio.addresses().join(",");
    let role = BenchProcess::start(allot, &["services", "--port=0", "--master", &masters], 1)?;
    let services = ServicesBenchClient(
        role.url("services")?
            .trim_start_matches("http://")
            .to_owned(),
    );
    until("services has a leader", || {
        services.send(&AppsRequest::list(), None).ok()
    })?;

    let mut numbers = Vec::new();
    for (n, target, peer) in [
        (500, "2 s", "Marathon: 14 s"),
        (2000, "5 s", "Marathon: 33 s"),
    ] {
        let (n, begun) = (n / shrink, clock());
        services.send(
            &AppsRequest::create(),
            Some(&app(&format!("/large-{n}"), n)),
        )?;
        services.settled(Duration::from_millis(10))?;
        numbers.push(number(
            &format!("an app of {n} instances, POST to all running"),
            ms(begun.elapsed()),
            target,
            peer,
        ));
    }
    numbers.extend(runtime.block_on(listeners(&services, 1000 / shrink))?);
    numbers.extend(runtime.block_on(many_apps(&services, 5000 / shrink))?);
    table(&numbers);
    Ok(())
}

fn app(id: &str, instances: usize) -> Value {
    json!({ "id": id, "cmd": "serve", "cpus": 0.1, "mem": 32, "instances": instances })
}

/// The framework, by its `host:port`.
struct ServicesBenchClient(String);

impl ServicesBenchClient {
    fn request(&self, method: &str, path: &str, body: Option<&Value>) -> anyhow::Result<Value> {
        let (status, answer) = http(&self.0, method, path, body)?;
        ensure!(status < 300, "{method} {path} returned {status}: {answer}");
        Ok(answer)
    }

    fn send(&self, request: &AppsRequest, body: Option<&Value>) -> anyhow::Result<Value> {
        self.request(request.method().as_str(), request.target(), body)
    }

    /// Waits until every deployment has finished, so that all instances run.
    fn settled(&self, pause: Duration) -> anyhow::Result<()> {
        let begun = clock();
        // During a master election the response is 503. That time is counted.
        while http(&self.0, "GET", "/v2/deployments", None)? != (200, json!([])) {
            ensure!(
                begun.elapsed() < DEPLOYMENT_TIMEOUT,
                "deployments do not finish"
            );
            std::thread::sleep(pause);
        }
        Ok(())
    }

    /// Sends a GET and reads the head of its response.
    async fn open(&self, path: &str) -> anyhow::Result<BufReader<TcpStream>> {
        let mut stream = BufReader::new(TcpStream::connect(&self.0).await?);
        stream
            .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
            .await?;
        line_with(&mut stream, |line| line.trim().is_empty()).await?;
        Ok(stream)
    }
}

async fn line_with(
    stream: &mut BufReader<TcpStream>,
    matches: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let mut line = String::new();
    while stream.read_line(&mut line).await? > 0 {
        if matches(&line) {
            return Ok(());
        }
        line.clear();
    }
    bail!("the response has ended")
}

/// The time from a POST until the last of `n` listeners, each subscribed to every event, learns
/// that its task runs. This includes the launch, so the event alone takes less.
async fn listeners(services: &ServicesBenchClient, n: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let (received, mut times) = mpsc::channel::<Instant>(n);
    let mut all = JoinSet::new();
    for _ in 0..n {
        let (mut stream, received) = (services.open("/v2/events").await?, received.clone());
        all.spawn(async move {
            while line_with(&mut stream, |line| line.contains("TASK_RUNNING"))
                .await
                .is_ok()
            {
                let _ = received.send(clock()).await;
            }
        });
    }
    let mut samples = Vec::new();
    for round in 0..20 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let begun = clock();
        services.send(
            &AppsRequest::create(),
            Some(&app(&format!("/heard-{round}"), 1)),
        )?;
        let mut last = begun;
        for _ in 0..n {
            let at = tokio::time::timeout(DEPLOYMENT_TIMEOUT, times.recv()).await?;
            last = last.max(at.context("the listeners are gone")?);
        }
        samples.push(last - begun);
    }
    let what = format!("POST until the last of {n} listeners receives TASK_RUNNING");
    Ok(spread(&what, &mut samples, "100 ms"))
}

/// `n` apps of ten tasks each, started while one listener reads nothing.
async fn many_apps(services: &ServicesBenchClient, n: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let stalled = services.open("/v2/events").await?;
    let name = format!("\"{}\"", stalled.get_ref().local_addr()?);
    let mut witness = services
        .open("/v2/events?event_type=event_stream_detached")
        .await?;
    let cut_off =
        tokio::spawn(async move { line_with(&mut witness, |line| line.contains(&name)).await });
    let apps = (0..n).map(|i| app(&format!("/team-{}/app-{i}", i % 50), 10));
    let begun = clock();
    services.send(&AppsRequest::put_all(), Some(&apps.collect()))?;
    services.settled(Duration::from_millis(500))?;
    let mut numbers = vec![number(
        &format!("{n} apps of 10 instances, PUT to all running"),
        ms(begun.elapsed()),
        "",
        "",
    )];

    let (mut lists, mut adds, mut whys, mut body) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..5 {
        body.clear();
        let begun = clock();
        services
            .open(AppsRequest::list().embed(AppListField::Tasks).target())
            .await?
            .read_to_end(&mut body)
            .await?;
        lists.push(begun.elapsed());
    }
    let n_tasks = String::from_utf8(body)?.matches("TASK_RUNNING").count();
    ensure!(n_tasks >= 10 * n, "only {n_tasks} tasks are listed");
    for i in 0..20 {
        let begun = clock();
        services.send(&AppsRequest::create(), Some(&app(&format!("/more-{i}"), 1)))?;
        adds.push(begun.elapsed());
        services.settled(Duration::from_millis(10))?;
        let begun = clock();
        services.request("GET", "/v2/why", None)?;
        whys.push(begun.elapsed());
    }
    numbers.extend(spread(
        &format!("GET /v2/apps with their {n_tasks} tasks"),
        &mut lists,
        "1 s",
    ));
    numbers.extend(spread("adding one more app", &mut adds, "50 ms"));
    numbers.extend(spread("GET /v2/why", &mut whys, ""));
    let is_cut_off = cut_off.is_finished() && cut_off.await?.is_ok();
    let fate = if is_cut_off { "cut off" } else { "kept" };
    numbers.push(number(
        "a listener that reads nothing",
        fate.to_owned(),
        "cut off",
        "",
    ));
    Ok(numbers)
}

fn spread(what: &str, samples: &mut [Duration], target: &str) -> Vec<BenchFigure> {
    let worst = format!("{what}, worst of {}", samples.len());
    vec![
        number(
            &format!("{what}, p50"),
            ms(percentile(samples, 50)),
            target,
            "",
        ),
        number(&worst, ms(percentile(samples, 100)), "", ""),
    ]
}
