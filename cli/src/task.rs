//! `allot task`: lists the tasks of all frameworks, shows their output and kills them.

use std::process::ExitCode;

use allotment_operator::task::{find, find_running, list};
use allotment_proto::allot::{KillTaskRequest, TaskView};
use serde_json::json;

use crate::context::CliContext;
use crate::exit;
use crate::output::{self, TableCell, TableRow, WatchArgs};
use crate::task_io::logs::{LogArgs, print_task_log};
use crate::task_io::{attach, exec};
use crate::view;

/// Arguments of `allot task`.
#[derive(Debug, clap::Args)]
pub(crate) struct TaskArgs {
    #[command(subcommand)]
    command: TaskCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TaskCommand {
    /// List tasks
    ///
    /// Example: `allot task list --framework services --all`
    List {
        /// Include recently finished tasks
        #[arg(long, short)]
        all: bool,
        /// List only the tasks of this framework (id, id prefix or name)
        #[arg(long)]
        framework: Option<String>,
        /// List only the tasks on this agent (id, id prefix or host name)
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a task
    ///
    /// Example: `allot task show web.3f2a`
    Show {
        /// Task id or id prefix
        task: String,
    },
    /// Print the output of a task
    ///
    /// Example: `allot task logs web.3f2a --follow`
    Logs {
        /// Task id or id prefix
        task: String,
        #[command(flatten)]
        log: LogArgs,
    },
    /// Run a command in a task's container
    ///
    /// Example: `allot task exec -it web.3f2a -- sh`
    Exec(exec::TaskExecArgs),
    /// Attach to a task's output, and to its terminal if it has one, and exit with its exit code
    ///
    /// Example: `allot task attach web.3f2a`
    Attach(attach::TaskAttachArgs),
    /// Kill a task on behalf of its framework
    ///
    /// Example: `allot task kill web.3f2a`
    Kill {
        /// Task id or id prefix
        task: String,
    },
}

impl TaskArgs {
    /// Whether the command connects its streams to a process.
    pub(crate) const fn is_session(&self) -> bool {
        matches!(self.command, TaskCommand::Exec(_) | TaskCommand::Attach(_))
    }
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: TaskArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        TaskCommand::List {
            all,
            framework,
            node,
            watch,
        } => {
            let chosen = async || {
                let mut tasks = list(ctx, None, all).await?;
                tasks.retain(|task| {
                    matches_filter(
                        framework.as_deref(),
                        &task.framework_id,
                        &task.framework_name,
                    ) && matches_filter(node.as_deref(), &task.agent_id, &task.hostname)
                });
                Ok(tasks)
            };
            let has_filter = framework.is_some() || node.is_some();
            if has_filter && chosen().await?.is_empty() {
                // Distinguish an empty result from an unknown framework or node.
                if let Some(query) = &framework {
                    allotment_operator::framework::find(ctx, query).await?;
                }
                if let Some(query) = &node {
                    allotment_operator::node::find(ctx, query).await?;
                }
            }
            output::listing(ctx.output, watch, chosen).await?;
        }
        TaskCommand::Show { task } => show(ctx, &find(ctx, &task).await?)?,
        TaskCommand::Logs { task, log } => {
            print_task_log(&find(ctx, &task).await?, log, ctx.output).await?
        }
        TaskCommand::Exec(args) => {
            let ended = async {
                let task = find_running(ctx, &args.task).await?;
                exec::run(&task, args).await
            };
            return Ok(exit::of_command(ended.await));
        }
        TaskCommand::Attach(args) => {
            let ended = async {
                let task = find_running(ctx, &args.task).await?;
                attach::run(ctx, &task).await
            };
            return Ok(exit::of_command(ended.await));
        }
        TaskCommand::Kill { task } => {
            let task = find(ctx, &task).await?;
            let request = KillTaskRequest {
                task_id: task.id.clone(),
                framework_id: Some(task.framework_id.clone()),
            };
            let answer = ctx.operator().await?.kill_task(request).await;
            answer.map_err(|status| ctx.refused(&status))?;
            let message = format!("task {} is being killed", task.id);
            output::done(
                ctx.output,
                json!({ "id": task.id, "framework_id": task.framework_id }),
                &message,
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether a framework or node matches the filter, by id, id prefix or name.
fn matches_filter(query: Option<&str>, id: &str, name: &str) -> bool {
    query.is_none_or(|query| id.starts_with(query) || name == query)
}

fn show(ctx: &CliContext, task: &TaskView) -> anyhow::Result<()> {
    output::one(
        ctx.output,
        task,
        &[
            ("id", task.id.as_str().into()),
            ("name", task.name.as_str().into()),
            ("state", view::state(&task.state)),
            ("since", output::format_unix_time(task.since).into()),
            (
                "launched",
                output::format_unix_time(task.launched_at).into(),
            ),
            (
                "framework",
                format!("{} ({})", task.framework_id, task.framework_name).into(),
            ),
            (
                "executor",
                task.executor_id.as_deref().unwrap_or("-").into(),
            ),
            ("role", task.role.as_str().into()),
            (
                "node",
                format!("{} ({})", task.agent_id, task.hostname).into(),
            ),
            ("resources", view::resources(&task.resources).into()),
            (
                "exit status",
                exit_status(task).unwrap_or_else(|| "-".to_owned()).into(),
            ),
            ("reason", task.reason.as_deref().unwrap_or("-").into()),
            ("message", task.message.as_deref().unwrap_or("-").into()),
        ],
    )
}

/// The exit status of the main process, if it has exited.
fn exit_status(task: &TaskView) -> Option<String> {
    match (task.exit_code, task.exit_signal) {
        (Some(code), _) => Some(format!("exit {code}")),
        (None, Some(signal)) => Some(format!("signal {signal}")),
        (None, None) => None,
    }
}

impl TableRow for TaskView {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "FRAMEWORK",
        "STATE",
        ">FOR",
        "HOST",
        "EXECUTOR",
        ">CPUS",
        ">MEM",
        "MESSAGE",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let message = self.message.clone().filter(|m| !m.is_empty());
        vec![
            self.id.as_str().into(),
            self.framework_name.as_str().into(),
            view::state(&self.state),
            output::age(self.since).into(),
            self.hostname.as_str().into(),
            self.executor_id.as_deref().unwrap_or("-").into(),
            output::format_decimal(view::scalar(&self.resources, "cpus")).into(),
            output::mib(view::scalar(&self.resources, "mem")).into(),
            message
                .or_else(|| exit_status(self))
                .unwrap_or_default()
                .into(),
        ]
    }
}
