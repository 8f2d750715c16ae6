//! `allot app run`: an app from flags, as `docker service create` makes one.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_operator::apps::AppsRequest;
use allotment_services::core::id::InstanceId;
use allotment_services::core::options::{self, AppPublishedPort};
use allotment_types::Fixed;
use serde_json::{Map, Value, json};

use super::api::{ServicesApiClient, checked_id, path};
use super::{network, note_warnings, report};
use crate::amount;
use crate::components::duration;
use crate::context::CliContext;
use crate::conventions::WaitArgs;
use crate::exit::CliError;
use crate::output::{self, OutputFormat};

/// After this many failed tasks, the command stops waiting.
const FAILURES_MAX: usize = 3;

#[derive(Debug, clap::Args)]
pub(super) struct AppRunArgs {
    /// Set the app's id, such as web or shop/web
    #[arg(long)]
    name: String,
    /// Set the number of instances
    #[arg(long, default_value_t = 1, value_name = "N", conflicts_with = "global")]
    instances: u32,
    /// Forward a port of every agent to the ready instances (repeatable)
    #[arg(long, short, value_name = "[127.0.0.1:]PUBLISHED:TARGET[/udp]")]
    publish: Vec<AppPublishedPort>,
    /// Add a DNS name in the app's group (repeatable)
    #[arg(long, visible_alias = "network-alias", value_name = "NAME")]
    alias: Vec<String>,
    /// Set an environment variable (repeatable)
    #[arg(long, short, value_parser = pair, value_name = "NAME=VALUE")]
    env: Vec<(String, String)>,
    /// Set a label (repeatable)
    #[arg(long, short, value_parser = pair, value_name = "NAME=VALUE")]
    label: Vec<(String, String)>,
    #[command(flatten)]
    traffic: super::traffic::TrafficArgs,
    #[command(flatten)]
    policies: super::policies::AppPolicyArgs,
    #[command(flatten)]
    health: HealthCheckArgs,
    /// Count an instance without a health check as ready before it listens
    #[arg(long, conflicts_with = "health")]
    no_wait_for_port: bool,
    /// Roll back an update whose new instances fail
    #[arg(long)]
    auto_rollback: bool,
    /// Roll back an update if no new instance becomes ready for this long [default: 10m]
    #[arg(long, requires = "auto_rollback", value_parser = duration, value_name = "DURATION")]
    progress_deadline: Option<Duration>,
    /// Keep a withdrawn instance running this long [default: the framework's, 5s]
    #[arg(long, value_parser = super::shutdown_delay, value_name = "DURATION")]
    shutdown_delay: Option<Duration>,
    /// Set the cores of each instance
    #[arg(long, value_name = "CORES", value_parser = amount::cores, default_value = "0.1")]
    cpus: Fixed,
    /// Set the memory of each instance, in MiB or with a unit such as 1g
    #[arg(long, value_name = "SIZE", value_parser = amount::mib, default_value = "128")]
    mem: Fixed,
    /// Set the GPUs of each instance: a whole number, or a fraction of one such as 0.25
    #[arg(long, value_parser = amount::gpus, default_value = "0", value_name = "N")]
    gpus: Fixed,
    /// Never move instances that are concentrated on one agent
    #[arg(long)]
    no_rebalance: bool,
    /// Run in the role of the app's top-level group [default: the framework's role]
    #[arg(long)]
    role: Option<String>,
    /// Show the app that would be added, and change nothing
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs<true>,
    /// Image to run, followed by the arguments that replace its default command
    #[arg(
        required = true,
        trailing_var_arg = true,
        value_name = "IMAGE [COMMAND]"
    )]
    words: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[group(skip)]
struct HealthCheckArgs {
    /// Check health with a GET of this path at the first published TCP port, or that of --host
    #[arg(long = "health-http", group = "health", value_name = "PATH")]
    http: Option<String>,
    /// Check health with this shell command in the container
    #[arg(long = "health-cmd", group = "health", value_name = "COMMAND")]
    cmd: Option<String>,
    /// Set the time between health checks [default: 2s]
    #[arg(long = "health-interval", requires = "health", value_parser = duration, value_name = "DURATION")]
    interval: Option<Duration>,
    /// Ignore failed checks this long after the start, until one passes [default: 60s]
    #[arg(long = "health-start-period", requires = "health", value_parser = duration, value_name = "DURATION")]
    start_period: Option<Duration>,
    /// Replace an instance after this many failed checks in a row [default: 3]
    #[arg(long = "health-retries", requires = "health", value_name = "N")]
    retries: Option<u32>,
}

/// Reads `NAME=VALUE`.
pub(super) fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("use NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl HealthCheckArgs {
    /// The health check. `port` is the first published TCP target.
    fn check(&self, port: Option<u16>) -> Result<Option<Value>, CliError> {
        let mut check = match (&self.http, &self.cmd, port) {
            (Some(path), _, Some(port)) => {
                json!({ "protocol": "MESOS_HTTP", "path": path, "port": port })
            }
            (Some(_), _, None) => {
                return Err(CliError::Usage(
                    "--health-http needs a TCP port; add --publish or --host, or use --health-cmd"
                        .to_owned(),
                ));
            }
            (None, Some(line), _) => json!({ "protocol": "COMMAND", "command": { "value": line } }),
            (None, None, _) => return Ok(None),
        };
        let seconds = |time: Duration| time.as_secs() + u64::from(time.subsec_nanos() > 0);
        for (key, value) in [
            ("delaySeconds", 0),
            ("timeoutSeconds", 10),
            ("intervalSeconds", self.interval.map_or(2, seconds)),
            ("gracePeriodSeconds", self.start_period.map_or(60, seconds)),
            ("maxConsecutiveFailures", self.retries.unwrap_or(3).into()),
        ] {
            check[key] = value.into();
        }
        Ok(Some(check))
    }
}

impl AppRunArgs {
    fn definition(&self) -> Result<Value, CliError> {
        let tcp = || self.publish.iter().filter(|port| port.protocol == "tcp");
        let is_routed = !self.traffic.host.is_empty();
        let target = tcp().next().map(|port| port.target);
        let target = self
            .traffic
            .port
            .or(target)
            .or_else(|| is_routed.then_some(80));
        let check = self.health.check(target)?;
        // Port 80 is only a guess, so the wait for it has a limit.
        let has_port =
            tcp().any(|port| port.address.is_none()) || is_routed && self.traffic.port.is_some();
        let can_wait = check.is_none() && has_port;
        let list = |items: Vec<String>| (!items.is_empty()).then(|| items.join(","));
        let time = |time: Duration| format!("{}s", time.as_secs_f64());
        let from_flags = [
            (
                options::PUBLISH,
                list(self.publish.iter().map(ToString::to_string).collect()),
            ),
            (options::ALIASES, list(self.alias.clone())),
            (
                options::WAIT_FOR_PORT,
                (can_wait || self.no_wait_for_port).then(|| (!self.no_wait_for_port).to_string()),
            ),
            (
                options::AUTO_ROLLBACK,
                self.auto_rollback.then(|| "true".to_owned()),
            ),
            (
                options::REBALANCE,
                self.no_rebalance.then(|| "false".to_owned()),
            ),
            (options::PROGRESS_DEADLINE, self.progress_deadline.map(time)),
            (options::SHUTDOWN_DELAY, self.shutdown_delay.map(time)),
        ];
        let mut labels: Map<String, Value> = self
            .label
            .iter()
            .map(|(name, value)| (name.clone(), json!(value)))
            .collect();
        for (name, value) in from_flags
            .into_iter()
            .chain(self.traffic.labels())
            .chain(self.policies.labels())
        {
            if value.is_some() && labels.insert(name.to_owned(), json!(value)).is_some() {
                return Err(CliError::Usage(format!(
                    "the label {name} is also set by a flag; remove `--label {name}=…`"
                )));
            }
        }
        Ok(json!({
            "id": path(&self.name),
            "instances": self.instances,
            "cpus": self.cpus.as_f64(),
            "mem": self.mem.as_f64(),
            "gpus": self.gpus.as_f64(),
            "role": self.role,
            "args": self.words.get(1..),
            "env": Value::from_iter(self.env.clone()),
            "labels": labels,
            "healthChecks": check.as_slice(),
            "networks": [{ "mode": "container/bridge" }],
            "container": { "type": "DOCKER", "docker": { "image": self.words.first() }, "portMappings": [] },
        }))
    }
}

pub(super) async fn run(
    ctx: &CliContext,
    api: &ServicesApiClient,
    args: &AppRunArgs,
) -> anyhow::Result<()> {
    let (id, lookup) = (path(&args.name), AppsRequest::get(checked_id(&args.name)?));
    super::image_volumes::note_unmounted(api, &id, &args.definition()?).await;
    if args.dry_run {
        let request = AppsRequest::create().into_parts();
        return super::diff::preview(ctx, api, request, Some(args.definition()?)).await;
    }
    let reply = api
        .send(AppsRequest::create(), Some(args.definition()?))
        .await?;
    let answer: Value = reply.json()?;
    note_warnings(&answer);
    let deployment = reply.deployment.clone().unwrap_or_default();
    if args.wait.waits() {
        let mut failed = BTreeSet::new();
        let check = async || check_failures(&id, &api.get(lookup.target()).await?, &mut failed);
        api.wait_with(ctx, &deployment, check).await?;
    }
    report(
        ctx,
        &format!("app {id} added"),
        &answer,
        &deployment,
        args.wait.waits(),
    )?;
    if ctx.output == OutputFormat::Table {
        for (name, text) in network::rows(&api.explanation(&id).await?) {
            output::line(&format!("{name}: {text}"))?;
        }
    }
    args.traffic.report(ctx, &id).await
}

/// Fails if the master rejects the app's tasks, or if they keep failing. `failed` has their ids.
fn check_failures(id: &str, app_json: &Value, failed: &mut BTreeSet<String>) -> anyhow::Result<()> {
    // A task that exits with 0 or is killed as unhealthy is no `lastTaskFailure`.
    let tasks = app_json["app"]["tasks"].as_array().into_iter().flatten();
    let mut tasks = tasks.filter_map(|task| InstanceId::parse_task_id(task["id"].as_str()?));
    if tasks.any(|(.., incarnation)| incarnation as usize > FAILURES_MAX) {
        return Err(does_not_start(
            id,
            &format!("an instance exited or was unhealthy {FAILURES_MAX} times"),
        ));
    }
    let failure = &app_json["app"]["lastTaskFailure"];
    let text = |key: &str| failure[key].as_str().unwrap_or_default();
    if failure.is_null() || !failed.insert(text("taskId").to_owned()) {
        return Ok(());
    }
    let (state, message) = (text("state"), text("message"));
    if state != "TASK_ERROR" && failed.len() < FAILURES_MAX {
        return Ok(());
    }
    Err(does_not_start(id, message))
}

fn does_not_start(id: &str, cause: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "app {id} does not start: {cause}\nit keeps trying; see `allot why {id}`, or delete it with `allot app rm {id}`"
    )
}

#[cfg(test)]
mod tests {
    use allotment_services::core::parse;
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct AppRunTestCommand {
        #[command(flatten)]
        args: AppRunArgs,
    }

    fn app(line: &str) -> Value {
        let args = AppRunTestCommand::try_parse_from(line.split(' '))
            .unwrap()
            .args;
        let (app, warnings) = parse::app(
            &args.definition().unwrap(),
            None,
            &allotment_types::Role::star(),
        )
        .unwrap();
        assert_eq!(warnings, []);
        json!(app)
    }

    #[test]
    fn flags_make_a_valid_app_that_waits_for_its_port() {
        let app = app(
            "run --name web --instances 3 -p 8082:80 --alias www -e A=b=c --shutdown-delay 0 nginx nginx -g x",
        );
        let labels = json!({
            "ALLOT_PUBLISH": "8082:80/tcp", "ALLOT_ALIASES": "www",
            "ALLOT_WAIT_FOR_PORT": "true", "ALLOT_SHUTDOWN_DELAY": "0s",
        });
        assert_eq!(app["labels"], labels);
        assert_eq!(
            json!([app["args"], app["env"]]),
            json!([["nginx", "-g", "x"], {"A": "b=c"}])
        );
        assert_eq!(app["container"]["portMappings"][0]["containerPort"], 80);
    }

    #[test]
    fn gpus_are_whole_or_a_fraction_of_one() {
        let shared = app("run --name a --gpus 0.25 --no-rebalance x");
        assert_eq!(shared["gpus"], 0.25);
        assert_eq!(shared["labels"], json!({ "ALLOT_REBALANCE": "false" }));
        assert_eq!(app("run --name a --gpus 2 x")["gpus"].to_string(), "2");
        for text in ["1.5", "0.0001", "-1", "all", "NaN"] {
            assert!(crate::amount::gpus(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_http_check_uses_the_first_tcp_target() {
        let app = app(
            "run --name web -p 53:53/udp -p 8082:80 --health-http /up --auto-rollback --progress-deadline 1500ms x",
        );
        assert_eq!(app["healthChecks"][0]["port"], 80);
        assert_eq!(app["labels"]["ALLOT_PROGRESS_DEADLINE"], "1.5s");
        assert!(
            AppRunTestCommand::try_parse_from("run --name a --health-retries 2 x".split(' '))
                .is_err()
        );
    }

    #[test]
    fn a_rejected_task_ends_the_wait_at_once_and_a_crash_the_third_time() {
        let shown = |task: &str, state: &str| json!({"app": {"lastTaskFailure": {"taskId": task, "state": state, "message": "port 80 is taken"}}});
        let error = check_failures("/a", &shown("1", "TASK_ERROR"), &mut BTreeSet::new());
        assert!(error.unwrap_err().to_string().contains("port 80 is taken"));
        let mut failed = BTreeSet::new();
        let fails = ["1", "1", "2", "3"]
            .map(|task| check_failures("/a", &shown(task, "TASK_FAILED"), &mut failed).is_err());
        assert_eq!(fails, [false, false, false, true]);
        for (incarnation, fails) in [(3, false), (4, true)] {
            let task =
                format!("a.instance-00000000-0000-4000-8000-000000000000._app.{incarnation}");
            let shown = json!({"app": {"tasks": [{"id": task}]}});
            assert_eq!(check_failures("/a", &shown, &mut failed).is_err(), fails);
        }
    }
}
