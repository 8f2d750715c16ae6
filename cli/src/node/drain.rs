//! `allot node drain`.

use std::time::Duration;

use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::allot::{AgentView, GetAgentRequest, SetAgentRequest};
use anyhow::bail;

use crate::components::duration;
use crate::context::CliContext;
use crate::conventions::WaitArgs;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub(super) struct NodeDrainArgs {
    /// Node id, id prefix or host name
    node: String,
    /// Kill the app instances that have not been replaced after this long
    #[arg(long, value_parser = duration, default_value = "10m", value_name = "DURATION")]
    deadline: Duration,
    /// Kill all tasks now, without waiting for replacements
    #[arg(long, conflicts_with = "deadline")]
    immediate: bool,
    /// Wait this long between SIGTERM and SIGKILL [default: each task's own grace period]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    grace: Option<Duration>,
    #[command(flatten)]
    wait: WaitArgs<false>,
}

/// Starts the drain, and returns the node's latest state.
pub(super) async fn run(ctx: &CliContext, args: NodeDrainArgs) -> anyhow::Result<AgentView> {
    let node = super::find(ctx, &args.node).await?;
    crate::inventory::warn_of_data(ctx, &node).await;
    let request = SetAgentRequest {
        agent: node.id,
        activity: Activity::Drained.into(),
        grace_seconds: args.grace.map(|grace| grace.as_secs_f64()),
        deadline_seconds: (!args.immediate).then_some(args.deadline.as_secs_f64()),
    };
    let answer = ctx.operator().await?.set_agent(request).await;
    let agent = answer.map_err(|status| ctx.refused(&status))?.into_inner();
    if !args.immediate && agent.drain_deadline.is_none() {
        output::note("the master is too old for drain deadlines, and kills all tasks now");
    }
    if args.wait.waits() {
        wait(ctx, agent).await
    } else {
        Ok(agent)
    }
}

pub(super) async fn wait(ctx: &CliContext, mut agent: AgentView) -> anyhow::Result<AgentView> {
    let mut operator = ctx.operator().await?;
    let mut printed = String::new();
    loop {
        let host = &agent.hostname;
        match (agent.activity(), agent.state.as_str()) {
            ("drained", _) => return Ok(agent),
            ("draining", "unreachable") => bail!(
                "node {host} is unreachable, so its tasks cannot be stopped; start its agent, or \
                 run `allot node rm {}`",
                agent.id
            ),
            ("draining", _) => {}
            (activity, _) => bail!("the drain of node {host} was cancelled: it is {activity}"),
        }
        let line = output::sanitize(&format!("draining {host}: {}", progress(&agent)));
        if line != printed {
            output::error_bytes(format!("{line}\n").as_bytes());
            printed = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let answer = operator
            .get_agent(GetAgentRequest { agent_id: agent.id })
            .await;
        agent = answer.map_err(|status| ctx.refused(&status))?.into_inner();
    }
}

/// The remaining tasks and the deadline of a drain.
pub(super) fn progress(agent: &AgentView) -> String {
    let left = match (agent.activity(), agent.tasks_live) {
        ("drained", _) => return "complete".to_owned(),
        ("draining", 0) => "waiting for the agent to reconnect".to_owned(),
        ("draining", 1) => "1 task left".to_owned(),
        ("draining", n) => format!("{n} tasks left"),
        _ => return "-".to_owned(),
    };
    match agent.drain_deadline {
        Some(deadline) => format!("{left}, deadline {}", output::format_unix_time(deadline)),
        None => left,
    }
}
