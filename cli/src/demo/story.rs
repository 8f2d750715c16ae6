//! Prints the cluster's events while the demo waits for a step.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use allotment_proto::allot::{ClusterEvent, EventsRequest};
use anyhow::{Context as _, bail};
use tokio::sync::mpsc;

use super::screen::DemoScreen;
use crate::context::CliContext;
use crate::view;

/// The timeout for one step of the demo, long enough for a slow machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Sleeps between two polls.
pub(crate) async fn pause() {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

/// A notification that arrives while the demo waits for a step.
#[derive(Debug)]
pub(crate) enum DemoNotification {
    /// A cluster event.
    Event(ClusterEvent),
    /// A count advanced.
    Progress {
        label: &'static str,
        done: u64,
        total: u64,
    },
}

/// The state of a running demo: the cluster, the screen and the examples' directory.
#[derive(Debug)]
pub(crate) struct DemoRun {
    pub(crate) ctx: CliContext,
    pub(crate) screen: DemoScreen,
    /// Whether each task's events are printed. With hundreds of tasks, only their count and the
    /// offers are shown.
    pub(crate) shows_task_events: bool,
    /// The URLs of the app's instances.
    pub(crate) instances: Vec<String>,
    directory: PathBuf,
    notifications: mpsc::Receiver<DemoNotification>,
    teller: mpsc::Sender<DemoNotification>,
}

impl DemoRun {
    /// Subscribes to the master's events.
    pub(crate) async fn start(
        ctx: &CliContext,
        screen: DemoScreen,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        // If the screen is slow, the listener blocks and the master eventually disconnects it. The
        // demo then continues without events.
        let (sender, notifications) = mpsc::channel(1024);
        let request = EventsRequest {
            replay: true,
            follow: Some(true),
        };
        let mut stream = ctx.operator().await?.events(request).await?.into_inner();
        let events = sender.clone();
        tokio::spawn(async move {
            while let Ok(Some(event)) = stream.message().await {
                if events.send(DemoNotification::Event(event)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Self {
            ctx: ctx.clone(),
            screen,
            shows_task_events: true,
            instances: Vec::new(),
            directory: directory.to_owned(),
            notifications,
            teller: sender,
        })
    }

    /// The directory that holds the examples, and in which commands run.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// A sender through which an async task can report progress.
    pub(crate) fn sender(&self) -> mpsc::Sender<DemoNotification> {
        self.teller.clone()
    }

    /// Awaits a step, and prints the notifications that arrive meanwhile.
    ///
    /// # Errors
    /// The step's own errors, or a timeout that names `description`.
    pub(crate) async fn wait_for<T>(
        &mut self,
        description: &str,
        step: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let mut step = std::pin::pin!(tokio::time::timeout(STEP_TIMEOUT, step));
        let outcome = loop {
            tokio::select! {
                outcome = &mut step => break outcome,
                Some(notification) = self.notifications.recv() => self.show(notification),
            }
        };
        while let Ok(notification) = self.notifications.try_recv() {
            self.show(notification);
        }
        self.screen.clear_progress();
        match outcome {
            Ok(outcome) => outcome,
            Err(_) => bail!(
                "timed out after {} s waiting for {description}",
                STEP_TIMEOUT.as_secs()
            ),
        }
    }

    /// Runs `allot ARGS` as the user would, and returns what it printed.
    pub(crate) async fn command(&mut self, args: &[&str]) -> anyhow::Result<String> {
        self.screen.detail(&format!("$ allot {}", args.join(" ")));
        let program =
            std::env::current_exe().context("cannot determine the path of this executable")?;
        let command = tokio::process::Command::new(program)
            .args(args)
            .current_dir(&self.directory)
            .env("ALLOT_MASTER", &self.ctx.master)
            .env("ALLOT_SERVICES", self.ctx.services_url().await?)
            .env("ALLOT_BATCH", self.ctx.batch_url().await?)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let ended = self.wait_for("the command to exit", async { Ok(command.await?) });
        let ended = ended.await?;
        let printed = String::from_utf8_lossy(&ended.stdout).into_owned();
        for line in printed.lines().take(10) {
            self.screen.command_output(line);
        }
        if !ended.status.success() {
            let stderr = String::from_utf8_lossy(&ended.stderr);
            bail!("`allot {}` failed: {}", args.join(" "), stderr.trim());
        }
        Ok(printed)
    }

    fn show(&mut self, notification: DemoNotification) {
        match notification {
            DemoNotification::Event(event) if self.shows_task_events || event.task_id.is_none() => {
                let tone = view::tone(&event.kind);
                self.screen.event(&event.kind, tone, &event.message);
            }
            DemoNotification::Event(_) => {}
            DemoNotification::Progress { label, done, total } => {
                self.screen.progress(label, done, total)
            }
        }
    }
}
