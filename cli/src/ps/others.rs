//! The work of `allot run` and of users' own frameworks, which only the master can describe.

use std::collections::BTreeMap;

use allotment_operator::framework::frameworks;
use allotment_proto::allot::{FrameworkView, GetDemandRequest, ListTasksRequest, WaitingView};

use crate::context::CliContext;
use crate::exit::CliError;
use crate::task_io::logs::{LogArgs, print_task_logs};
use crate::view;
use crate::work::{WorkItem, WorkKind};

/// The number of tasks whose logs are merged.
const TASKS_MAX: usize = 100;

/// One item for each framework that is not named in `shipped`.
pub(super) async fn work(ctx: &CliContext, shipped: &[&str]) -> anyhow::Result<Vec<WorkItem>> {
    let demand = ctx.operator().await?.get_demand(GetDemandRequest {}).await;
    let mut waiting: BTreeMap<String, Vec<WaitingView>> = BTreeMap::new();
    for entry in demand
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .waiting
    {
        waiting
            .entry(entry.framework_id.clone())
            .or_default()
            .push(entry);
    }
    let item = |framework: FrameworkView| {
        let waiting = waiting.remove(&framework.id).unwrap_or_default();
        let (kind, name) = match framework.name.strip_prefix("run ") {
            Some(name) => (WorkKind::Run, name),
            None => (WorkKind::Framework, framework.name.as_str()),
        };
        let state = match (framework.state.as_str(), framework.tasks_live) {
            ("connected", 1..) => "running",
            ("connected", 0) if waiting.is_empty() => "idle",
            ("connected", 0) => "waiting",
            (state, _) => state,
        };
        WorkItem {
            alias: Some(name.to_owned()),
            running: framework.tasks_live.into(),
            waiting: waiting.iter().map(|it| u64::from(it.count)).sum(),
            owner: Some(
                framework
                    .principal
                    .clone()
                    .unwrap_or_else(|| framework.user.clone()),
            ),
            role: framework.roles.first().cloned(),
            description: view::resources(&framework.allocated),
            why: waiting.into_iter().find_map(|it| it.cause),
            ..WorkItem::new(kind, &framework.id, state)
        }
    };
    let others = frameworks(ctx)
        .await?
        .into_iter()
        .filter(|it| !shipped.contains(&it.name.as_str()));
    Ok(others.map(item).collect())
}

/// Prints the merged output of a framework's latest tasks.
pub(super) async fn logs(ctx: &CliContext, framework: &str, args: LogArgs) -> anyhow::Result<()> {
    let request = ListTasksRequest {
        framework_id: Some(framework.to_owned()),
        ended: true,
        ..Default::default()
    };
    let listed = ctx.operator().await?.list_tasks(request).await;
    let mut tasks = listed
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .tasks;
    if tasks.is_empty() {
        let message = format!("{framework} has started no task; `allot why {framework}` shows why");
        return Err(CliError::NotFound(message).into());
    }
    tasks.sort_by(|a, b| a.launched_at.total_cmp(&b.launched_at));
    let n_older = tasks.len().saturating_sub(TASKS_MAX);
    if n_older > 0 {
        crate::output::note(&format!(
            "{n_older} older tasks are left out; read them with `allot task logs`"
        ));
    }
    print_task_logs(tasks.split_off(n_older), args, ctx.output).await
}
