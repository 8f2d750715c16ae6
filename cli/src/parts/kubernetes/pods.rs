//! Kubernetes' pods, for `allot ps` and `allot logs`.

use allotment_kubernetes::NAME;
use allotment_kubernetes::core::PodSummary;
use hyper::Method;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::rpc::PeerComponent;
use crate::task_io::logs::{LogArgs, print_task_logs};
use crate::work::{WorkItem, WorkKind};
use crate::{discover, http};

async fn pods(ctx: &CliContext) -> anyhow::Result<Vec<PodSummary>> {
    let url =
        discover::framework(ctx, PeerComponent::Kubernetes, NAME, super::DESCRIPTOR.port).await?;
    let url = format!("{url}/v1/pods");
    http::request(PeerComponent::Kubernetes, Method::GET, &url, None)
        .await?
        .ok()?
        .json()
}

pub(crate) async fn work(ctx: &CliContext) -> anyhow::Result<Vec<WorkItem>> {
    let item = |pod: PodSummary| WorkItem {
        running: matches!(pod.state.as_str(), "running" | "starting" | "failing").into(),
        waiting: (pod.state == "waiting").into(),
        role: pod.role,
        description: Vec::from_iter(pod.containers.into_iter().map(|it| it.image)).join(", "),
        why: pod.cause,
        has_ended: matches!(pod.state.as_str(), "completed" | "failed"),
        ..WorkItem::new(WorkKind::Pod, &pod.id, &pod.state)
    };
    Ok(pods(ctx).await?.into_iter().map(item).collect())
}

/// Prints the merged output of the containers of the pod `NAMESPACE/NAME`.
pub(crate) async fn logs(ctx: &CliContext, id: &str, args: LogArgs) -> anyhow::Result<()> {
    let containers = pods(ctx)
        .await?
        .into_iter()
        .filter(|pod| pod.id == id)
        .flat_map(|pod| pod.containers);
    let mut tasks = Vec::new();
    for task in containers.filter_map(|it| it.task) {
        tasks.push(allotment_operator::task::find(ctx, &task).await?);
    }
    if tasks.is_empty() {
        return Err(CliError::NotFound(format!(
            "pod {id} has not started; `allot why {id}` shows why"
        ))
        .into());
    }
    print_task_logs(tasks, args, ctx.output).await
}
