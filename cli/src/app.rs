//! `allot app`: long-running apps, over the services framework's REST API.
//!
//! Definitions are Marathon's JSON and are forwarded without validation: the framework reports
//! their errors. Logs come from the agents.
//!
//! - [`api`]: the client of the framework.
//! - [`view`]: lists and details of apps.
//! - [`diff`]: previews of a change.
//! - `run`: an app from flags. `network`: names, published ports and closed groups.
//! - `import`, `image_volumes`, `pods`, `policies`, `versions`, `logs`, `wait`: the features of the same names.

mod api;
mod diff;
mod image_volumes;
mod import;
mod logs;
mod network;
mod pods;
mod policies;
mod run;
mod traffic;
mod versions;
mod view;
mod wait;

use std::io::Read as _;
use std::process::ExitCode;

use allotment_operator::apps::AppsRequest;
use allotment_services::core::json;
use allotment_types::Fixed;
use anyhow::Context as _;
use hyper::Method;
use serde_json::{Value, json};

use crate::amount;
use crate::context::CliContext;
use crate::conventions::WaitArgs;
use crate::exit::CliError;
use crate::http::RestResponse;
use crate::output::{self, OutputFormat, WatchArgs};
use crate::task_io::logs::LogArgs;
use crate::values::shutdown_delay;
use crate::work::WorkItem;
use api::{ServicesApiClient, checked_id, force_query, group_path, path};
use pods::{is_pod, pod_path};
use versions::{rollback, versions};
use view::{AppDetails, show};

/// Arguments of `allot app`.
#[derive(Debug, clap::Args)]
pub(crate) struct AppArgs {
    #[command(subcommand)]
    command: AppCommand,
}

/// How a change is made.
#[derive(Debug, Clone, Copy, clap::Args)]
struct AppChangeFlags {
    /// Override a deployment that is already changing the app; for an import, also the checks of its data
    #[arg(long)]
    force: bool,
    /// Show the changes without applying them
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs<false>,
}

/// The resources that `allot app update` changes.
#[derive(Debug, clap::Args)]
#[group(id = "size")]
struct AppSizeArgs {
    /// Set the cores of each instance
    #[arg(long, value_name = "CORES", value_parser = amount::cores)]
    cpus: Option<Fixed>,
    /// Set the memory of each instance, in MiB or with a unit such as 1g
    #[arg(long, value_name = "SIZE", value_parser = amount::mib)]
    mem: Option<Fixed>,
    /// Set the GPUs of each instance: a whole number, or a fraction of one such as 0.25
    #[arg(long, value_name = "N", value_parser = amount::gpus)]
    gpus: Option<Fixed>,
}

#[derive(Debug, clap::Subcommand)]
enum AppCommand {
    /// Create an app, pod or group from Marathon JSON; an array creates or updates each app in it
    ///
    /// Example: `allot app add web.json --wait`
    Add {
        /// Read the definition from this file; `-` reads stdin
        file: String,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// Create an app from an image, and wait until its instances are ready
    ///
    /// Example: `allot app run --name web --instances 3 -p 8082:80 nginx`
    Run(Box<run::AppRunArgs>),
    /// Show how a definition would change an app and each of its instances
    ///
    /// Example: `allot app diff web.json`
    #[command(hide = true)]
    Diff {
        /// Read the definition from this file; `-` reads stdin
        file: String,
    },
    /// Create or update a group of apps from a Docker Compose file
    ///
    /// Example: `allot app import compose.yml --name shop`
    Import {
        /// Read this Compose file; `-` reads stdin
        file: String,
        /// Set the group's name [default: the file's `name`, or the name of its directory]
        #[arg(long)]
        name: Option<String>,
        /// Print the group's definition without creating it
        #[arg(long, conflicts_with_all = ["wait", "force", "dry_run"])]
        print: bool,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// List apps and pods
    ///
    /// Example: `allot app list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show an app and its tasks
    ///
    /// Example: `allot app show /web`
    Show {
        /// App id
        app: String,
    },
    /// Set the number of instances of an app
    ///
    /// Example: `allot app scale /web 3`
    Scale {
        /// App id
        app: String,
        /// Number of instances; 0 suspends the app
        #[arg(allow_negative_numbers = true)]
        instances: u32,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// Replace all instances of an app in a rolling restart, or run a step again
    ///
    /// Example: `allot app restart /web --wait`
    Restart {
        /// App id
        app: String,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// Update an app's image, variables, resources, hosts, policies or the fields in a JSON file, and keep the rest
    ///
    /// Example: `allot app update /web --image nginx:1.27 --wait`
    Update {
        /// App or group id
        app: String,
        /// Read the changes from this file; `-` reads stdin. A group's `apps` list must name every
        /// app to keep
        #[arg(required_unless_present_any = ["image", "env", "size", "traffic", "policies"], conflicts_with_all = ["image", "env", "size", "traffic", "policies"])]
        file: Option<String>,
        /// Set the app's image
        #[arg(long)]
        image: Option<String>,
        /// Set an environment variable (repeatable)
        #[arg(long, short, value_parser = run::pair, value_name = "NAME=VALUE")]
        env: Vec<(String, String)>,
        #[command(flatten)]
        size: AppSizeArgs,
        #[command(flatten)]
        traffic: Box<traffic::TrafficArgs>,
        #[command(flatten)]
        policies: Box<policies::AppPolicyArgs>,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// Continue an update that has paused for its canaries or after a failure
    ///
    /// Example: `allot app promote /web --wait`
    Promote {
        /// App or pod id
        app: String,
        #[command(flatten)]
        wait: WaitArgs<false>,
    },
    /// Block connections from other teams' containers to a group, with a rolling update
    ///
    /// Example: `allot app close /shop --wait`
    Close {
        /// Group id; its subgroups are closed too
        group: String,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// Allow connections from other teams' containers to a closed group again
    ///
    /// Example: `allot app open /shop --wait`
    Open {
        /// Group id
        group: String,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// Delete an app and kill its tasks
    ///
    /// Example: `allot app rm /web`
    Rm {
        /// App id, or group id with --group
        app: String,
        /// Delete a group and all of its apps
        #[arg(long)]
        group: bool,
        /// Show the changes without applying them
        #[arg(long, conflicts_with = "wait")]
        dry_run: bool,
        #[command(flatten)]
        wait: WaitArgs<false>,
    },
    /// List the versions of an app, newest first
    ///
    /// Example: `allot app versions /web`
    Versions {
        /// App id
        app: String,
    },
    /// Roll an app back to an earlier version
    ///
    /// Example: `allot app rollback /web --wait`
    Rollback {
        /// App id
        app: String,
        /// Version from `allot app versions` [default: the previous version]
        version: Option<String>,
        #[command(flatten)]
        change: AppChangeFlags,
    },
    /// Print the merged output of an app's instances, also of those that have ended
    ///
    /// Their stdout goes to stdout, and their stderr to stderr.
    ///
    /// Example: `allot app logs /web --follow`
    Logs {
        /// App id
        app: String,
        #[command(flatten)]
        log: LogArgs,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: AppArgs) -> anyhow::Result<ExitCode> {
    if let AppCommand::Import {
        file,
        name,
        print: true,
        ..
    } = &args.command
    {
        import::print(ctx, &import::read(None, file, name.as_deref()).await?)?;
        return Ok(ExitCode::SUCCESS);
    }
    let api = ServicesApiClient::find_in(ctx).await?;
    match args.command {
        AppCommand::Add { file, change } => add(ctx, &api, read(&file)?, change).await?,
        AppCommand::Run(args) => run::run(ctx, &api, &args).await?,
        AppCommand::Close { group, change } => {
            network::set_closed(ctx, &api, &group, true, change).await?
        }
        AppCommand::Open { group, change } => {
            network::set_closed(ctx, &api, &group, false, change).await?
        }
        AppCommand::Diff { file } => diff::diff(ctx, &api, read(&file)?).await?,
        AppCommand::Import {
            file, name, change, ..
        } => {
            let imported = import::read(Some((ctx, &api, change)), &file, name.as_deref()).await?;
            import::apply(ctx, &api, &file, imported, change).await?;
        }
        AppCommand::List { watch } => {
            output::listing(ctx.output, watch, async || api.apps().await).await?;
        }
        AppCommand::Show { app } => show(ctx, &api, &app).await?,
        AppCommand::Scale {
            app,
            instances,
            change,
        } => {
            let (request, body, kind) = if let Some(mut pod) = api.pod(&app).await? {
                pod["scaling"]["instances"] = json!(instances);
                ((Method::PUT, pod_path(&app, "", change.force)?), pod, "pod")
            } else {
                let request = AppsRequest::patch(checked_id(&app)?).force_if(change.force);
                (
                    request.into_parts(),
                    json!({ "instances": instances }),
                    "app",
                )
            };
            let summary = format!("{kind} {} scaled to {instances}", path(&app));
            change
                .apply(ctx, &api, request, Some(body), &summary)
                .await?;
            if change.wait.waits() && !change.dry_run {
                crate::inventory::warn_of_unreachable_writers(ctx, &path(&app)).await;
            }
        }
        AppCommand::Restart { app, change } => {
            let (request, kind) = match api.pod(&app).await? {
                Some(_) => (
                    (Method::POST, pod_path(&app, "::restart", change.force)?),
                    "pod",
                ),
                None => {
                    let request = AppsRequest::restart(checked_id(&app)?).force_if(change.force);
                    (request.into_parts(), "app")
                }
            };
            let summary = format!("{kind} {} restarted", path(&app));
            change.apply(ctx, &api, request, None, &summary).await?;
        }
        AppCommand::Update {
            app,
            file,
            image,
            env,
            size,
            traffic,
            policies,
            change,
        } => {
            let body = match file {
                Some(file) => read(&file)?,
                None => {
                    let labels = traffic.labels().into_iter().chain(policies.labels());
                    let mut body = changes(api.app(&app).await?, image, env, labels)?;
                    for (name, amount) in
                        [("cpus", size.cpus), ("mem", size.mem), ("gpus", size.gpus)]
                    {
                        if let Some(amount) = amount {
                            body[name] = amount.as_f64().into();
                        }
                    }
                    body
                }
            };
            image_volumes::note_unmounted(&api, &path(&app), &body).await;
            let (method, target, kind) = if is_group(&body) {
                (Method::PUT, group_path(&app, change.force)?, "group")
            } else if is_pod(&body) || api.pod(&app).await?.is_some() {
                (Method::PUT, pod_path(&app, "", change.force)?, "pod")
            } else {
                let request = AppsRequest::patch(checked_id(&app)?).force_if(change.force);
                let (method, target) = request.into_parts();
                (method, target, "app")
            };
            let summary = format!("{kind} {} updated", path(&app));
            change
                .apply(ctx, &api, (method, target), Some(body), &summary)
                .await?;
            if !change.dry_run {
                traffic.report(ctx, &path(&app)).await?;
            }
        }
        AppCommand::Promote { app, wait } => {
            traffic::promote(ctx, &api, &app, wait.waits()).await?
        }
        AppCommand::Rm {
            app,
            group,
            dry_run,
            wait,
        } => {
            let (target, kind) = if group {
                (group_path(&app, true)?, "group")
            } else if api.pod(&app).await?.is_some() {
                (pod_path(&app, "", true)?, "pod")
            } else if api.find(&group_path(&app, false)?).await?.is_some()
                && api
                    .find(AppsRequest::get(checked_id(&app)?).target())
                    .await?
                    .is_none()
            {
                return Err(CliError::NotFound(format!(
                    "{} is a group, not an app; pass --group to remove it with its apps",
                    path(&app)
                ))
                .into());
            } else {
                let request = AppsRequest::delete(checked_id(&app)?).force(true);
                (request.target().to_owned(), "app")
            };
            let summary = format!("{kind} {} removed", path(&app));
            let change = AppChangeFlags {
                force: true,
                dry_run,
                wait,
            };
            change
                .apply(ctx, &api, (Method::DELETE, target), None, &summary)
                .await?;
        }
        AppCommand::Versions { app } => versions(ctx, &api, &app).await?,
        AppCommand::Rollback {
            app,
            version,
            change,
        } => rollback(ctx, &api, &app, version, change).await?,
        AppCommand::Logs { app, log } => return logs::merged(ctx, &api, &app, log).await,
    }
    Ok(ExitCode::SUCCESS)
}

/// The fields that the flags of `allot app update` change. Each replaces the whole field.
fn changes(
    mut app: AppDetails,
    image: Option<String>,
    env: Vec<(String, String)>,
    labels: impl Iterator<Item = (&'static str, Option<String>)>,
) -> Result<Value, CliError> {
    let id = &app.id;
    if app.rest.contains_key("pod") {
        return Err(CliError::Usage(format!(
            "{id} is a pod; update it with `allot app update {id} FILE`"
        )));
    }
    let mut body = json!({ "env": app.rest.remove("env") });
    for (name, value) in env {
        body["env"][name] = value.into();
    }
    for (name, value) in labels.filter_map(|(name, value)| Some((name, value?))) {
        if let Some(current) = app.rest.remove("labels") {
            body["labels"] = current;
        }
        body["labels"][name] = value.into();
    }
    if let Some(image) = image {
        body["container"] = app.rest.remove("container").unwrap_or_default();
        let Some(slot) = body.pointer_mut("/container/docker/image") else {
            return Err(CliError::Usage(format!(
                "{id} has no image; add a container with `allot app update {id} FILE`"
            )));
        };
        *slot = image.into();
    }
    Ok(body)
}

/// Reads a definition from a file or stdin, with the parser that the framework uses for request
/// bodies.
fn read(file: &str) -> anyhow::Result<Value> {
    json::parse(&bytes_of(file)?).map_err(|error| {
        let from = if file == "-" { "stdin" } else { file };
        CliError::Usage(format!("{from} is not valid JSON: {error}")).into()
    })
}

fn bytes_of(file: &str) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file == "-" {
        std::io::stdin()
            .read_to_end(&mut bytes)
            .context("cannot read the definition from stdin")?;
    } else {
        bytes = std::fs::read(file)
            .map_err(|error| CliError::Usage(format!("cannot read {file:?}: {error}")))?;
    }
    Ok(bytes)
}

async fn add(
    ctx: &CliContext,
    api: &ServicesApiClient,
    body: Value,
    change: AppChangeFlags,
) -> anyhow::Result<()> {
    let id = path(body["id"].as_str().unwrap_or_default());
    let (request, summary) = if body.is_array() {
        let request = AppsRequest::put_all().force_if(change.force);
        (request.into_parts(), "apps deployed".to_owned())
    } else if is_group(&body) || is_pod(&body) {
        let kind = if is_pod(&body) { "pod" } else { "group" };
        let target = format!("/v2/{kind}s{}", force_query(change.force));
        ((Method::POST, target), format!("{kind} {id} added"))
    } else {
        let request = AppsRequest::create().force_if(change.force);
        (request.into_parts(), format!("app {id} added"))
    };
    image_volumes::note_unmounted(api, &id, &body).await;
    change.apply(ctx, api, request, Some(body), &summary).await
}

impl AppChangeFlags {
    /// Sends a change and reports its deployment, or only previews it.
    async fn apply(
        self,
        ctx: &CliContext,
        api: &ServicesApiClient,
        (method, target): (Method, String),
        body: Option<Value>,
        summary: &str,
    ) -> anyhow::Result<()> {
        if self.dry_run {
            return diff::preview(ctx, api, (method, target), body).await;
        }
        let reply = api.request(method, &target, body).await?;
        report_deployment(ctx, api, summary, &reply, self.wait.waits()).await
    }
}

/// The apps and pods, for `allot ps`.
pub(crate) async fn work(ctx: &CliContext) -> anyhow::Result<Vec<WorkItem>> {
    let apps = ServicesApiClient::find_in(ctx).await?.apps().await?;
    Ok(apps.iter().map(AppDetails::work_item).collect())
}

/// The merged output of an app's instances, for `allot logs`.
pub(crate) async fn logs(ctx: &CliContext, app: &str, log: LogArgs) -> anyhow::Result<ExitCode> {
    logs::merged(ctx, &ServicesApiClient::find_in(ctx).await?, app, log).await
}

/// Whether a definition is a group. Only groups contain apps, groups or pods.
fn is_group(body: &Value) -> bool {
    ["apps", "groups", "pods"]
        .iter()
        .any(|key| body.get(key).is_some_and(Value::is_array))
}

/// Reports the deployment that a change started, and waits for it if `wait` is set.
async fn report_deployment(
    ctx: &CliContext,
    api: &ServicesApiClient,
    summary: &str,
    reply: &RestResponse,
    wait: bool,
) -> anyhow::Result<()> {
    let answer: Value = if reply.body.is_empty() {
        json!({ "deploymentId": reply.deployment })
    } else {
        reply.json()?
    };
    note_warnings(&answer);
    let id = reply.deployment.clone().unwrap_or_default();
    if wait && let Some(app) = api.wait_with(ctx, &id, async || Ok(())).await? {
        output::note(&format!(
            "continue with `allot app promote {app}`, or undo it with `allot app rollback {app}`"
        ));
        let line = format!("{summary}: deployment {id} is paused, and its canaries are ready");
        return match ctx.output {
            OutputFormat::Table => output::line(&line),
            format => output::one(format, &answer, &[]),
        };
    }
    report(ctx, summary, &answer, &id, wait)
}

fn report(
    ctx: &CliContext,
    summary: &str,
    answer: &Value,
    id: &str,
    is_complete: bool,
) -> anyhow::Result<()> {
    let state = if is_complete {
        "is complete"
    } else {
        "has started"
    };
    if ctx.output == OutputFormat::Table {
        return output::line(&format!("{summary}: deployment {id} {state}"));
    }
    output::one(ctx.output, answer, &[])
}

fn note_warnings(answer: &Value) {
    let warnings = answer.get("warnings").and_then(Value::as_array);
    for warning in warnings.into_iter().flatten() {
        let text = |key: &str| warning.get(key).and_then(Value::as_str).unwrap_or_default();
        output::note(&format!("{}: {}", text("path"), text("message")));
    }
}
