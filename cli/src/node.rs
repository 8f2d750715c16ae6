//! `allot node`: lists and manages the agents of the cluster.

mod drain;
mod gpu;
mod retire;

use std::process::ExitCode;
use std::time::Duration;

use allotment_operator::node::{agents, find};
use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::allot::{
    AgentView, RemoveAgentRequest, ReserveRequest, SetAgentRequest, SetMaintenanceRequest,
};
use allotment_proto::convert;
use allotment_types::{Resources, Role};
use serde_json::json;

use crate::components::duration;
use crate::context::CliContext;
use crate::exit::usage;
use crate::output::{self, TableCell, TableRow, WatchArgs};
use crate::view;

/// Arguments of `allot node`.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, clap::Subcommand)]
enum NodeCommand {
    /// List nodes
    ///
    /// Example: `allot node list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a node
    ///
    /// Example: `allot node show node1`
    Show {
        /// Node id, id prefix or host name
        node: String,
    },
    /// Stop offering a node's resources (cordon); its tasks keep running
    ///
    /// Example: `allot node deactivate node1`
    Deactivate {
        /// Node id, id prefix or host name
        node: String,
    },
    /// Resume offering a node's resources, and cancel any drain
    ///
    /// Example: `allot node activate node1`
    Activate {
        /// Node id, id prefix or host name
        node: String,
    },
    /// Move a node's app instances elsewhere, and kill its other tasks
    ///
    /// The node gets no new tasks. An instance stops once its replacement is ready, or at the
    /// deadline. `allot node activate` cancels the drain.
    ///
    /// Example: `allot node drain node1 --deadline 5m --wait`
    Drain(drain::NodeDrainArgs),
    /// List a node's GPUs, and take single ones out of service
    #[command(subcommand)]
    Gpu(gpu::NodeGpuCommand),
    /// Remove a lost node; if it returns, its remaining tasks are killed
    ///
    /// Example: `allot node rm node1`
    #[command(name = "rm")]
    Remove {
        /// Node id, id prefix or host name
        node: String,
    },
    /// Take a machine out of the cluster permanently: its agent, its master and its replicas
    ///
    /// It changes nothing if that would lose data or quorum. The machine may be running or lost.
    ///
    /// Example: `allot node retire three`
    Retire(retire::NodeRetireArgs),
    /// Schedule a maintenance window; frameworks are asked to vacate the node before it starts
    ///
    /// Example: `allot node maintenance node1 --in 2h --for 30m`
    Maintenance {
        /// Node id, id prefix or host name
        node: String,
        /// Start the window after this delay [default: now]
        #[arg(long = "in", value_parser = duration, value_name = "DURATION")]
        after: Option<Duration>,
        /// Start the window at this time, such as 2026-11-26T22:00:00Z
        #[arg(long, value_name = "TIME", conflicts_with = "after")]
        at: Option<jiff::Timestamp>,
        /// Set the length of the window [default: unlimited]
        #[arg(long = "for", value_parser = duration, value_name = "DURATION")]
        lasts: Option<Duration>,
        /// Cancel the maintenance window
        #[arg(long, conflicts_with_all = ["after", "at", "lasts"])]
        cancel: bool,
    },
    /// Reserve unused resources of a node for a role
    ///
    /// Example: `allot node reserve node1 cpus=2,mem=512 --role eng`
    Reserve(NodeReservationArgs),
    /// Release a reservation made by `allot node reserve` or a framework
    ///
    /// Example: `allot node unreserve node1 cpus=2,mem=512 --role eng`
    Unreserve(NodeReservationArgs),
}

/// The node, resources and role of a reservation.
#[derive(Debug, clap::Args)]
struct NodeReservationArgs {
    /// Node id, id prefix or host name
    node: String,
    /// Resources, such as cpus=2,mem=512
    #[arg(value_parser = |text: &str| crate::amount::resource_list(text).parse::<Resources>())]
    resources: Resources,
    /// Name the reservation's role; repeat with a child role to refine the reservation
    #[arg(long, required = true, value_name = "ROLE")]
    role: Vec<Role>,
    /// Name the principal that made the reservation [default: none]
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: NodeArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        NodeCommand::List { watch } => {
            output::listing(ctx.output, watch, async || agents(ctx).await).await?;
        }
        NodeCommand::Show { node } => show(ctx, &find(ctx, &node).await?)?,
        NodeCommand::Deactivate { node } => {
            set(ctx, &node, Activity::Deactivated).await?;
        }
        NodeCommand::Activate { node } => set(ctx, &node, Activity::Active).await?,
        NodeCommand::Drain(args) => show(ctx, &drain::run(ctx, args).await?)?,
        NodeCommand::Gpu(command) => gpu::run(ctx, command).await?,
        NodeCommand::Retire(args) => retire::run(ctx, args).await?,
        NodeCommand::Remove { node } => {
            let agent = find(ctx, &node).await?;
            crate::inventory::warn_of_data(ctx, &agent).await;
            let request = RemoveAgentRequest {
                agent: agent.id.clone(),
            };
            let answer = ctx.operator().await?.remove_agent(request).await;
            answer.map_err(|status| ctx.refused(&status))?;
            let message = format!("agent {} ({}) removed", agent.id, agent.hostname);
            output::done(
                ctx.output,
                json!({ "id": agent.id, "hostname": agent.hostname }),
                &message,
            )?;
        }
        NodeCommand::Maintenance {
            node,
            after,
            at,
            lasts,
            cancel,
        } => {
            let start = if cancel { None } else { Some(start(after, at)) };
            let request = SetMaintenanceRequest {
                agent: find(ctx, &node).await?.id,
                start,
                duration_seconds: lasts.map(|lasts| lasts.as_secs_f64()),
            };
            let answer = ctx.operator().await?.set_maintenance(request).await;
            show(ctx, &answer.map_err(|s| ctx.refused(&s))?.into_inner())?;
        }
        NodeCommand::Reserve(reserved) => {
            allotment_types::gpus::check_devices(&reserved.resources)?;
            let request = request(ctx, reserved).await?;
            let answer = ctx.operator().await?.reserve(request).await;
            show(ctx, &answer.map_err(|s| ctx.refused(&s))?.into_inner())?;
        }
        NodeCommand::Unreserve(reserved) => {
            let request = request(ctx, reserved).await?;
            let answer = ctx.operator().await?.unreserve(request).await;
            show(ctx, &answer.map_err(|s| ctx.refused(&s))?.into_inner())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn set(ctx: &CliContext, node: &str, activity: Activity) -> anyhow::Result<()> {
    let request = SetAgentRequest {
        agent: find(ctx, node).await?.id,
        activity: activity.into(),
        grace_seconds: None,
        deadline_seconds: None,
    };
    let answer = ctx.operator().await?.set_agent(request).await;
    show(ctx, &answer.map_err(|s| ctx.refused(&s))?.into_inner())
}

/// The start of a maintenance window, in seconds since the Unix epoch.
fn start(after: Option<Duration>, at: Option<jiff::Timestamp>) -> f64 {
    let at = at.unwrap_or_else(jiff::Timestamp::now);
    at.as_duration().as_secs_f64() + after.unwrap_or_default().as_secs_f64()
}

async fn request(
    ctx: &CliContext,
    reserved: NodeReservationArgs,
) -> anyhow::Result<ReserveRequest> {
    let NodeReservationArgs {
        node,
        resources,
        role: roles,
        principal,
    } = reserved;
    if resources.is_empty() || resources != resources.plain() {
        return Err(usage(format!(
            "cannot use resources \"{resources}\" here; use plain amounts, such as 'cpus:2; \
             mem:512', and the role in --role"
        )));
    }
    let reserved_resources = roles.iter().fold(resources, |reserved_resources, role| {
        reserved_resources.reserved(role, principal.as_deref())
    });
    Ok(ReserveRequest {
        agent: find(ctx, &node).await?.id,
        resources: convert::resources_to_wire(&reserved_resources, None),
    })
}

fn show(ctx: &CliContext, agent: &AgentView) -> anyhow::Result<()> {
    let listed = |items: &[String]| match items {
        [] => "-".to_owned(),
        items => items.join(", "),
    };
    let maintenance = agent.unavailable_from.map_or_else(
        || "-".to_owned(),
        |from| match agent.unavailable_seconds {
            Some(seconds) => {
                let lasts = Duration::try_from_secs_f64(seconds).unwrap_or_default();
                format!(
                    "{} for {}",
                    output::format_unix_time(from),
                    output::duration(lasts)
                )
            }
            None => format!("{} indefinitely", output::format_unix_time(from)),
        },
    );
    let mut attributes = agent.attributes.iter().filter_map(|it| it.split_once(':'));
    let end = attributes.find(|(name, _)| *name == allotment_agent::AgentConfig::ENDS_AT_ATTRIBUTE);
    let lifetime = end.map_or_else(|| "-".to_owned(), |(_, at)| format!("until {at}"));
    let answers: Vec<String> = agent
        .answers
        .iter()
        .map(|answer| format!("{} {}", answer.framework_name, answer.answer))
        .collect();
    let executors: Vec<String> = agent
        .executors
        .iter()
        .map(|e| format!("{} {} {}", e.framework_name, e.id, e.holds))
        .collect();
    output::one(
        ctx.output,
        agent,
        &[
            ("id", agent.id.as_str().into()),
            ("host", agent.hostname.as_str().into()),
            ("url", agent.url.as_str().into()),
            ("state", view::state(state(agent))),
            ("reason", agent.reason.as_deref().unwrap_or("-").into()),
            ("since", output::format_unix_time(agent.since).into()),
            ("activity", view::state(agent.activity())),
            ("drain", drain::progress(agent).into()),
            ("lifetime", lifetime.into()),
            ("maintenance", maintenance.into()),
            ("inverse offers", listed(&answers).into()),
            ("version", agent.version.as_str().into()),
            ("domain", agent.domain.as_deref().unwrap_or("-").into()),
            ("attributes", listed(&agent.attributes).into()),
            ("tasks", agent.tasks_live.to_string().into()),
            ("executors", listed(&executors).into()),
            ("total", view::resources(&agent.total).into()),
            ("allocated", view::resources(&agent.allocated).into()),
            ("offered", view::resources(&agent.offered).into()),
            ("free", view::resources(&agent.free).into()),
        ],
    )
}

/// The state to display. In JSON, `state` stays the state of the connection.
fn state(agent: &AgentView) -> &str {
    let is_full = agent
        .host
        .as_ref()
        .is_some_and(|host| host.disk_full.is_some());
    match &*agent.state {
        _ if agent.suspect() => "suspect",
        "registered" if is_full => "disk-full",
        state => state,
    }
}

impl TableRow for AgentView {
    const COLUMNS: &'static [&'static str] = &[
        "ID", "HOST", "STATE", "ACTIVITY", ">FOR", ">CPUS", ">MEM", ">TASKS", "URL", "REASON",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.id.as_str().into(),
            self.hostname.as_str().into(),
            view::state(state(self)),
            view::state(self.activity()),
            output::age(self.since).into(),
            view::cpus_of(&self.allocated, &self.total).into(),
            view::mem_of(&self.allocated, &self.total).into(),
            self.tasks_live.to_string().into(),
            self.url.as_str().into(),
            self.reason.as_deref().unwrap_or("-").into(),
        ]
    }
}
