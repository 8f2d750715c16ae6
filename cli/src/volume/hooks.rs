//! The commands of `--before` and `--after`, which an export runs in a volume's task.

use std::cell::RefCell;

use allotment_batch::condor::TaskCommand;
use allotment_operator::task;
use anyhow::{Context as _, ensure};

use super::export::VolumeExportArgs;
use crate::context::CliContext;
use crate::exit::usage;
use crate::inventory::ListedVolume;
use crate::task_io::exec;

pub(super) struct ExportHooks<'a> {
    ctx: &'a CliContext,
    pub(super) args: &'a VolumeExportArgs,
    /// The task in which `--after` has yet to run.
    prepared: RefCell<Option<String>>,
}

impl<'a> ExportHooks<'a> {
    pub(super) const fn new(ctx: &'a CliContext, args: &'a VolumeExportArgs) -> Self {
        Self {
            ctx,
            args,
            prepared: RefCell::new(None),
        }
    }

    /// A volume without a task is consistent already.
    pub(super) async fn before(&self, volume: &ListedVolume) -> anyhow::Result<()> {
        let has_hooks = self.args.before.is_some() || self.args.after.is_some();
        let Some(first) = volume.tasks.first().filter(|_| has_hooks) else {
            return Ok(());
        };
        let prefix = task::prefix_of_app(self.args.volume.as_deref().unwrap_or_default());
        let id = volume.tasks.iter().find(|it| it.starts_with(&prefix));
        let id = id.or_else(|| (volume.tasks.len() == 1).then_some(first)).ok_or_else(|| {
            usage(format!("several tasks use {}; name the app in which --before and --after should run instead of the volume", volume.id))
        })?;
        self.prepared.replace(Some(id.clone()));
        self.run(id, "--before", self.args.before.as_deref()).await
    }

    /// Does nothing unless it follows [`Self::before`]. If it is cancelled, the next call repeats it.
    pub(super) async fn after(&self) -> anyhow::Result<()> {
        let Some(id) = self.prepared.borrow().clone() else {
            return Ok(());
        };
        let ended = self.run(&id, "--after", self.args.after.as_deref()).await;
        self.prepared.take();
        ended
    }

    async fn run(&self, id: &str, flag: &str, command: Option<&str>) -> anyhow::Result<()> {
        let Some(command) = command else {
            return Ok(());
        };
        let command = TaskCommand {
            task: id.to_owned(),
            reads_stdin: false,
            has_terminal: false,
            variables: Default::default(),
            // Standard output may have the archive.
            arguments: ["sh", "-c", &format!("exec >&2\n{command}")]
                .map(str::to_owned)
                .into(),
        };
        let code = exec::run(&task::find_running(self.ctx, id).await?, command.into()).await;
        let code =
            code.with_context(|| format!("cannot run the command of {flag} in task {id}"))?;
        ensure!(
            code == 0,
            "the command of {flag} exited with {code} in task {id}, so nothing is exported"
        );
        Ok(())
    }
}
