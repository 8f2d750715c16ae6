//! Converts the launcher's events into inputs for the core and events for sessions.

use std::num::NonZeroU64;
use std::path::PathBuf;

use allotment_proto::allot;
use tokio::io::AsyncReadExt;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::super::protocol::messages;
use super::super::protocol::messages::{Failed, Gone, Inbox, News, news};
use super::Supervisor;
use super::containers::Live;
use super::exec::{SessionEvent, code_or_signal};
use super::launch_error::LaunchError;
use super::sandbox::{disk_is_full, summary};
use crate::core::{ContainerId, Input, OutOfMemory, Outcome};

/// A terminated container with its outcome and sandbox.
type Ending = (ContainerId, Outcome, PathBuf);

impl Supervisor {
    /// Forwards the launcher's events until the connection ends. Returns the reason.
    pub(super) async fn read(&self, socket: &mut OwnedReadHalf, inbox: &mut Inbox) -> String {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let mut inputs = Vec::new();
            let mut ended = Vec::new();
            loop {
                match inbox.next::<News>() {
                    Ok(Some(News { kind: Some(kind) })) => {
                        self.on_news(kind, &mut inputs, &mut ended)
                    }
                    Ok(Some(News { kind: None })) => {}
                    Ok(None) => break,
                    Err(error) => return error.to_string(),
                }
            }
            say(self.inputs.clone(), inputs, ended).await;
            match socket.read(&mut buffer).await {
                Ok(0) => return "it closed its socket".to_owned(),
                Ok(n) => inbox.extend(buffer.get(..n).unwrap_or_default()),
                Err(error) => return error.to_string(),
            }
        }
    }

    fn on_news(&self, kind: news::Kind, started: &mut Vec<Input>, ended: &mut Vec<Ending>) {
        let mut live = self.lock();
        match kind {
            news::Kind::Ready(_) => {}
            news::Kind::Started(news) => {
                if let Some(container) = live.running(news.id) {
                    let shared = self.settings.provisioner.shared_networks();
                    shared.find_namespace(container.id.as_str(), news.pid);
                    let provided = container.provided.as_ref();
                    started.push(Input::Started {
                        container: container.id.clone(),
                        pid: news.pid,
                        address: provided.and_then(|provided| provided.address),
                    });
                }
            }
            news::Kind::Entered(session) => {
                self.open_sessions().say(session, SessionEvent::Started);
            }
            news::Kind::Refused(Failed { id, message, .. }) => {
                self.open_sessions().end(id, SessionEvent::Refused(message));
            }
            news::Kind::Left(left) => {
                self.open_sessions()
                    .end(left.session, SessionEvent::Left(left.status));
            }
            news::Kind::Failed(failed) => {
                let step = if failed.of_image {
                    allot::LaunchStep::Image
                } else {
                    allot::LaunchStep::Other
                };
                let message = failed.message;
                let error = LaunchError::Launcher { step, message };
                self.end(&mut live, failed.id, error.into(), ended);
            }
            news::Kind::Ended(news) => self.end(&mut live, news.id, outcome(&news), ended),
            news::Kind::Gone(Gone { id, never_begun }) => {
                let outcome = if never_begun {
                    Outcome::NeverBegun
                } else {
                    let message =
                        "The container's init process was killed while the agent was down, so \
                         the task's exit status is unknown"
                            .to_owned();
                    Outcome::Lost { message }
                };
                self.end(&mut live, id, outcome, ended);
            }
        }
    }

    /// Records a container's exit, which may be reported twice.
    fn end(&self, live: &mut Live, number: u64, mut outcome: Outcome, ended: &mut Vec<Ending>) {
        if let Some(container) = live.running(number) {
            container.ended = true;
            if let Outcome::Exited { disk, .. } = &mut outcome {
                *disk = container.disk_exceeded;
            }
            if container.is_provisioned {
                let provided = container.provided.take();
                let provisioner = &self.settings.provisioner;
                provisioner.take_back(&container.id, provided);
            }
            ended.push((container.id.clone(), outcome, container.sandbox.clone()));
        }
    }

    /// Reports a container's exit from a separate task. The core's loop may be waiting for room in
    /// the command queue while its own input queue is full.
    pub(super) fn say_ended(&self, container: ContainerId, outcome: Outcome, sandbox: PathBuf) {
        let inputs = self.inputs.clone();
        tokio::spawn(say(inputs, Vec::new(), vec![(container, outcome, sandbox)]));
    }
}

fn outcome(ended: &messages::Ended) -> Outcome {
    let (code, signal) = code_or_signal(ended.status);
    Outcome::Exited {
        exit: allot::TaskExit {
            code,
            signal,
            user_cpu_ns: ended.user_cpu_ns,
            system_cpu_ns: ended.system_cpu_ns,
            // The cgroup counts the whole tree at once, rusage only its largest process.
            max_rss_bytes: ended.memory_peak_bytes.unwrap_or(ended.max_rss_bytes),
        },
        memory: ended.memory_limit_bytes.map(|limit_bytes| OutOfMemory {
            of_machine: ended.machine_was_short,
            limit_bytes,
            peak_bytes: ended.memory_peak_bytes.and_then(NonZeroU64::new),
        }),
        disk_full: false,
        disk: None,
    }
}

/// Sends inputs to the core. All starts precede all exits, which keeps the order for a container
/// that did both.
async fn say(inputs: mpsc::Sender<Input>, started: Vec<Input>, ended: Vec<Ending>) {
    for input in started {
        let _ = inputs.send(input).await;
    }
    if ended.is_empty() {
        return;
    }
    let summed = spawn_blocking(move || {
        ended
            .into_iter()
            .map(|(container, mut outcome, sandbox)| {
                if let Outcome::Exited {
                    exit, disk_full, ..
                } = &mut outcome
                {
                    *disk_full = exit.code != Some(0) && disk_is_full(&sandbox);
                }
                Input::Ended {
                    container,
                    outcome,
                    sandbox: summary(&sandbox),
                }
            })
            .collect::<Vec<Input>>()
    });
    for input in summed.await.unwrap_or_default() {
        let _ = inputs.send(input).await;
    }
}
