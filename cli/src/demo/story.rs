//! Prints the cluster's events while the demo waits for a step.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use allotment_proto::allot::{ClusterEvent, EventsRequest};
use anyhow::{Context as _, bail};
use tokio::sync::mpsc;

use super::screen::Screen;
use crate::context::Context;
use crate::view;

/// The timeout for one step of the demo, long enough for a slow machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// Sleeps between two polls.
pub(crate) async fn pause() {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

/// A notification that arrives while the demo waits for a step.
#[derive(Debug)]
pub(crate) enum Heard {
    /// A cluster event.
    Event(ClusterEvent),
    /// A count advanced.
    Progress {
        what: &'static str,
        done: u64,
        total: u64,
    },
}

/// The state of a running demo: the cluster, the screen and the examples' directory.
#[derive(Debug)]
pub(crate) struct Story {
    pub(crate) ctx: Context,
    pub(crate) screen: Screen,
    /// Whether each task's events are printed. With hundreds of tasks, only their count and the
    /// offers are shown.
    pub(crate) tells_tasks: bool,
    /// The URLs of the app's instances.
    pub(crate) instances: Vec<String>,
    folder: PathBuf,
    heard: mpsc::Receiver<Heard>,
    teller: mpsc::Sender<Heard>,
}

impl Story {
    /// Subscribes to the master's events.
    pub(crate) async fn begin(
        ctx: &Context,
        screen: Screen,
        folder: &Path,
    ) -> anyhow::Result<Self> {
        // If the screen is slow, the listener blocks and the master eventually disconnects it. The
        // demo then continues without events.
        let (teller, heard) = mpsc::channel(1024);
        let request = EventsRequest {
            replay: true,
            follow: Some(true),
        };
        let mut stream = ctx.operator().await?.events(request).await?.into_inner();
        let events = teller.clone();
        tokio::spawn(async move {
            while let Ok(Some(event)) = stream.message().await {
                if events.send(Heard::Event(event)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Self {
            ctx: ctx.clone(),
            screen,
            tells_tasks: true,
            instances: Vec::new(),
            folder: folder.to_owned(),
            heard,
            teller,
        })
    }

    /// The directory that holds the examples, and in which commands run.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// A sender through which an async task can report progress.
    pub(crate) fn teller(&self) -> mpsc::Sender<Heard> {
        self.teller.clone()
    }

    /// Awaits a step, and prints the notifications that arrive meanwhile.
    ///
    /// # Errors
    /// The step's own errors, or a timeout that names `what`.
    pub(crate) async fn until<T>(
        &mut self,
        what: &str,
        step: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let mut step = std::pin::pin!(tokio::time::timeout(PATIENCE, step));
        let outcome = loop {
            tokio::select! {
                outcome = &mut step => break outcome,
                Some(heard) = self.heard.recv() => self.tell(heard),
            }
        };
        while let Ok(heard) = self.heard.try_recv() {
            self.tell(heard);
        }
        self.screen.progress_ends();
        match outcome {
            Ok(outcome) => outcome,
            Err(_) => bail!(
                "timed out after {} s waiting for {what}",
                PATIENCE.as_secs()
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
            .current_dir(&self.folder)
            .env("ALLOT_MASTER", &self.ctx.master)
            .env("ALLOT_SERVICES", self.ctx.services_url().await?)
            .env("ALLOT_BATCH", self.ctx.batch_url().await?)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let ended = self.until("the command to exit", async { Ok(command.await?) });
        let ended = ended.await?;
        let printed = String::from_utf8_lossy(&ended.stdout).into_owned();
        for line in printed.lines().take(10) {
            self.screen.printed(line);
        }
        if !ended.status.success() {
            let said = String::from_utf8_lossy(&ended.stderr);
            bail!("`allot {}` failed: {}", args.join(" "), said.trim());
        }
        Ok(printed)
    }

    fn tell(&mut self, heard: Heard) {
        match heard {
            Heard::Event(event) if self.tells_tasks || event.task_id.is_none() => {
                let tone = view::tone(&event.kind);
                self.screen.event(&event.kind, tone, &event.message);
            }
            Heard::Event(_) => {}
            Heard::Progress { what, done, total } => self.screen.progress(what, done, total),
        }
    }
}
