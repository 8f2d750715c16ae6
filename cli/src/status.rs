//! `allot status`: each component's leader and replicas, and how many machines may fail.

use std::process::ExitCode;

use allotment_operator::status::{
    self, AgentSummary, ClusterState, ClusterStatus, ComponentStatus, LastBackup, ProblemSeverity,
    ReplicaState, ReplicaStatus,
};

use crate::context::CliContext;
use crate::output::{self, CellTone, OutputFormat, TableCell};

/// The end of the command's help.
pub(crate) const HELP: &str = "Shows the masters, the frameworks, Kubernetes' control plane, the agents and the \
last backup, and prints a fix for each problem.\nExits with 1 if the cluster is degraded, and with 0 if there are \
only warnings.\n\nExample:\n  allot status --output json";

const COLUMNS: [&str; 7] = [
    "COMPONENT",
    "LEADER",
    ">UP",
    ">IN SYNC",
    ">MAY FAIL",
    "VERSION",
    "MACHINES",
];

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext) -> anyhow::Result<ExitCode> {
    let (status, of_volumes) = tokio::join!(status::cluster(ctx), crate::inventory::problems(ctx));
    let mut status = status?;
    status.problems.extend(of_volumes);
    match ctx.output {
        OutputFormat::Table => print(&status)?,
        format => output::one(format, &status, &[])?,
    }
    Ok(match status.state {
        ClusterState::Healthy => ExitCode::SUCCESS,
        ClusterState::Degraded => ExitCode::FAILURE,
    })
}

fn print(status: &ClusterStatus) -> anyhow::Result<()> {
    let components = status.components.iter().map(component_cells);
    let rows: Vec<_> = components
        .chain(status.agents.iter().map(agent_cells))
        .collect();
    output::cells(&COLUMNS, &rows)?;
    let state = match status.state {
        ClusterState::Healthy => TableCell::new("healthy", CellTone::Good),
        ClusterState::Degraded => TableCell::new("degraded", CellTone::Bad),
    };
    let may_fail = match status.machine_failures_tolerated {
        0 => "no machine".to_owned(),
        1 => "any 1 machine".to_owned(),
        n => format!("any {n} machines"),
    };
    let backup = match &status.last_backup {
        LastBackup::Finished { finished_at } => format!("{} ago", output::age(*finished_at)),
        LastBackup::Never => "never".to_owned(),
        LastBackup::Unknown { reason } => format!("unknown: {reason}"),
    };
    output::line("")?;
    let fields = [
        ("cluster", state),
        ("may fail", may_fail.into()),
        ("last backup", backup.into()),
    ];
    output::one(OutputFormat::Table, status, &fields)?;
    for problem in &status.problems {
        let severity = match problem.severity {
            ProblemSeverity::Error => "error",
            ProblemSeverity::Warning => "warning",
        };
        output::line(&output::lines(&format!(
            "\n{severity}: {}: {}\n  fix: {}",
            problem.component, problem.message, problem.fix
        )))?;
    }
    Ok(())
}

fn fraction(n_good: usize, total: usize) -> TableCell {
    match total {
        0 => "-".into(),
        _ if n_good == total => format!("{n_good}/{total}").into(),
        _ => TableCell::new(format!("{n_good}/{total}"), CellTone::Bad),
    }
}

fn list<T: Into<String>>(items: impl IntoIterator<Item = T>) -> TableCell {
    let items: Vec<String> = items.into_iter().map(Into::into).collect();
    match items.as_slice() {
        [] => "-".into(),
        items => items.join(", ").into(),
    }
}

fn component_cells(component: &ComponentStatus) -> Vec<TableCell> {
    let replicas = &component.replicas;
    let up = replicas
        .iter()
        .filter(|it| it.state != ReplicaState::Unreachable);
    let in_sync = up.clone().filter(|it| it.in_sync == Some(true));
    let copies = replicas.iter().filter(|it| it.in_sync.is_some());
    let leader = match &component.leader {
        Some(leader) => leader.as_str().into(),
        None if component.is_available => "-".into(),
        None => TableCell::new("none", CellTone::Bad),
    };
    let machine = |replica: &ReplicaStatus| match replica.state.is_ready() {
        true => replica.machine.clone(),
        false => format!("{} ({})", replica.machine, replica.state.name()),
    };
    vec![
        component.name.as_str().into(),
        leader,
        fraction(up.count(), replicas.len()),
        fraction(in_sync.count(), copies.count()),
        component.machine_failures_tolerated.to_string().into(),
        list(component.versions()),
        list(replicas.iter().map(machine)),
    ]
}

fn agent_cells(agents: &AgentSummary) -> Vec<TableCell> {
    vec![
        "agents".into(),
        "-".into(),
        fraction(agents.responding, agents.total),
        "-".into(),
        "-".into(),
        list(&agents.versions),
        "-".into(),
    ]
}
