//! `allot node retire`.

use std::time::Duration;

use allotment_operator::retire::{self, RetiredMember};
use allotment_operator::status;
use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::allot::{AgentView, SetAgentRequest};
use anyhow::{Context as _, bail, ensure};
use serde_json::json;

use crate::components::duration;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::rpc::{self, PeerComponent};
use crate::{http, inventory, output};

#[derive(Debug, clap::Args)]
pub(super) struct NodeRetireArgs {
    /// Host name of the machine, as `allot status` prints it
    machine: String,
    /// Kill the app instances that have not been replaced after this long
    #[arg(long, value_parser = duration, default_value = "10m", value_name = "DURATION")]
    deadline: Duration,
    /// Give up the data in the machine's volumes
    #[arg(long)]
    abandon_volumes: bool,
    /// Check and print what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The masters and replicas on the machine, if the cluster can do without them now.
async fn members_of(ctx: &CliContext, machine: &str) -> anyhow::Result<Vec<RetiredMember>> {
    let status = status::cluster(ctx).await?;
    ensure!(
        status.agents.is_some(),
        "cannot retire {machine}: the leading master does not list the components; see `allot status`"
    );
    retire::plan(&status.components, machine).with_context(|| format!("cannot retire {machine}"))
}

async fn check_volumes(ctx: &CliContext, agent: &AgentView) -> anyhow::Result<()> {
    let owners = inventory::owners_of_data(ctx, agent).await?;
    if !owners.is_empty() {
        bail!(
            "cannot retire {}: it has the volumes of {}; move them with `allot volume move VOLUME \
             --to NODE`, or pass --abandon-volumes",
            agent.hostname,
            owners.join(", ")
        );
    }
    Ok(())
}

async fn drain(ctx: &CliContext, agent: &AgentView, deadline: Duration) -> anyhow::Result<()> {
    let request = SetAgentRequest {
        agent: agent.id.clone(),
        activity: Activity::Drained.into(),
        grace_seconds: None,
        deadline_seconds: Some(deadline.as_secs_f64()),
    };
    let answer = ctx.operator().await?.set_agent(request).await;
    let draining = answer.map_err(|status| ctx.refused(&status))?.into_inner();
    super::drain::wait(ctx, draining).await.map(drop)
}

/// Unlike `allot node rm`, this also removes an agent that runs, which then exits.
async fn mark_gone(ctx: &CliContext, agent: &AgentView) -> anyhow::Result<()> {
    let url = format!("{}/api/v1", rpc::find_leader(&ctx.masters).await?.url);
    let call = json!({ "type": "MARK_AGENT_GONE", "mark_agent_gone": { "agent_id": { "value": agent.id } } });
    let body = Some(call.to_string().into());
    let response = http::request(PeerComponent::Master, hyper::Method::POST, &url, body).await?;
    response.ok().map(drop)
}

pub(super) async fn run(ctx: &CliContext, args: NodeRetireArgs) -> anyhow::Result<()> {
    let machine = args.machine.as_str();
    let mut agents = super::agents(ctx).await?;
    agents.retain(|agent| agent.hostname == machine && agent.state != "gone");
    let mut members = members_of(ctx, machine).await?;
    if agents.is_empty() && members.is_empty() {
        return Err(CliError::NotFound(format!(
            "no agent, master or replica is on a machine named {machine:?}; see `allot status` and \
             `allot node list`"
        ))
        .into());
    }
    for agent in agents.iter().filter(|_| !args.abandon_volumes) {
        check_volumes(ctx, agent).await?;
    }
    if let Some(agent) = agents.first() {
        inventory::warn_of_host_paths(ctx, agent).await;
    }
    if !members.is_empty() {
        // This needs `administer`, like the last steps, so nobody else drains the machine in vain.
        let permitted = allotment_operator::access::list(ctx).await;
        permitted.with_context(|| format!("cannot retire {machine}"))?;
    }
    if !args.dry_run {
        for agent in agents.iter().filter(|agent| agent.state == "registered") {
            drain(ctx, agent, args.deadline).await?;
            // A drain can take minutes, in which a volume may appear or a member may fail.
            if !args.abandon_volumes {
                check_volumes(ctx, agent).await?;
            }
            members = members_of(ctx, machine).await?;
        }
        for member in &members {
            let removed = retire::remove(ctx, member).await;
            removed.with_context(|| {
                format!("cannot remove {} from {}", member.address, member.component)
            })?;
        }
        for agent in &agents {
            mark_gone(ctx, agent).await?;
        }
    }
    let agent = (!agents.is_empty()).then_some("agent");
    let parts = Vec::from_iter(members.iter().map(|it| it.component.as_str()).chain(agent));
    let message = match args.dry_run {
        true => format!("{machine} can be retired: {}", parts.join(", ")),
        false => format!(
            "{machine} is retired: {}\nif it still runs, run `systemctl disable --now allot.target` \
             there; `allot status` shows how many more machines may fail",
            parts.join(", ")
        ),
    };
    let agents = Vec::from_iter(agents.iter().map(|agent| &agent.id));
    let result = json!({ "machine": machine, "members": members, "agents": agents, "dry_run": args.dry_run });
    output::done(ctx.output, result, &message)
}
