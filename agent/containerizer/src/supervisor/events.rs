//! Converts the launcher's events into inputs for the core and events for sessions.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;

use allotment_proto::allot;
use tokio::io::AsyncReadExt;
use tokio::net::unix::OwnedReadHalf;
use tokio::task::spawn_blocking;

use super::super::protocol::messages;
use super::super::protocol::messages::{
    ContainerGone, LaunchFailed, LauncherEvent, MessageBuffer, launcher_event,
};
use super::ContainerEventSender;
use super::LauncherSupervisor;
use super::containers::LiveContainers;
use super::exec::{SessionEvent, code_or_signal};
use super::launch_error::LaunchError;
use super::sandbox::{disk_is_full, summarize_sandbox};
use crate::fetcher::Projects;
use crate::spec::{ContainerEvent, ContainerId, ContainerOutcome, OutOfMemory};

/// A terminated container with its outcome and sandbox.
type TerminatedContainer = (ContainerId, ContainerOutcome, PathBuf);

impl LauncherSupervisor {
    /// Forwards the launcher's events until the connection ends. Returns the reason.
    pub(super) async fn read_events(
        &self,
        socket: &mut OwnedReadHalf,
        inbox: &mut MessageBuffer,
    ) -> String {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let mut inputs = Vec::new();
            let mut ended = Vec::new();
            loop {
                match inbox.next::<LauncherEvent>() {
                    Ok(Some(LauncherEvent { kind: Some(kind) })) => {
                        self.on_launcher_event(kind, &mut inputs, &mut ended)
                    }
                    Ok(Some(LauncherEvent { kind: None })) => {}
                    Ok(None) => break,
                    Err(error) => return error.to_string(),
                }
            }
            let projects = Arc::clone(&self.settings.fetcher.projects);
            send_inputs(self.inputs.clone(), projects, inputs, ended).await;
            match socket.read(&mut buffer).await {
                Ok(0) => return "it closed its socket".to_owned(),
                Ok(n) => inbox.extend(buffer.get(..n).unwrap_or_default()),
                Err(error) => return error.to_string(),
            }
        }
    }

    /// Handles one event. Container starts and exits are collected in `started` and `ended`;
    /// session events are forwarded directly.
    fn on_launcher_event(
        &self,
        kind: launcher_event::Kind,
        started: &mut Vec<ContainerEvent>,
        ended: &mut Vec<TerminatedContainer>,
    ) {
        let mut live = self.lock();
        match kind {
            launcher_event::Kind::Ready(_) => {}
            launcher_event::Kind::Started(event) => {
                if let Some(container) = live.running(event.id) {
                    let shared = self.settings.provisioner.shared_networks();
                    shared.find_namespace(container.id.as_str(), event.pid);
                    let provided = container.provided.as_ref();
                    started.push(ContainerEvent::Started {
                        container: container.id.clone(),
                        pid: event.pid,
                        address: provided.and_then(|provided| provided.address),
                    });
                }
            }
            launcher_event::Kind::Entered(session) => {
                self.open_sessions().notify(session, SessionEvent::Started);
            }
            launcher_event::Kind::Refused(LaunchFailed { id, message, .. }) => {
                self.open_sessions().end(id, SessionEvent::Refused(message));
            }
            launcher_event::Kind::Left(exited) => {
                self.open_sessions()
                    .end(exited.session, SessionEvent::Exited(exited.status));
            }
            launcher_event::Kind::Failed(failed) => {
                let container = live
                    .running(failed.id)
                    .filter(|it| failed.of_program && super::exit_message::is_wanted(&it.sandbox));
                if let Some(container) = container {
                    let (container, message) = (container.id.clone(), failed.message);
                    started.push(ContainerEvent::ExitMessage { container, message });
                    return self.record_exit(
                        &mut live,
                        failed.id,
                        super::exit_message::start_error(),
                        ended,
                    );
                }
                let step = if failed.of_image {
                    allot::LaunchStep::Image
                } else {
                    allot::LaunchStep::Other
                };
                let message = failed.message;
                let error = LaunchError::Launcher { step, message };
                self.record_exit(&mut live, failed.id, error.into(), ended);
            }
            launcher_event::Kind::Ended(event) => {
                if let Some(provided) = live.running(event.id).and_then(|c| c.provided.as_mut()) {
                    provided.keeps_root = event.keeps_root;
                }
                self.record_exit(&mut live, event.id, exit_outcome(&event), ended)
            }
            launcher_event::Kind::Gone(ContainerGone { id, never_begun }) => {
                let outcome = if never_begun {
                    ContainerOutcome::NeverStarted
                } else {
                    let message =
                        "The container's init process was killed while the agent was down, so \
                         the task's exit status is unknown"
                            .to_owned();
                    ContainerOutcome::Lost { message }
                };
                self.record_exit(&mut live, id, outcome, ended);
            }
        }
    }

    /// Records a container's exit, which may be reported twice.
    fn record_exit(
        &self,
        live: &mut LiveContainers,
        number: u64,
        mut outcome: ContainerOutcome,
        ended: &mut Vec<TerminatedContainer>,
    ) {
        if let Some(container) = live.running(number) {
            container.ended = true;
            if let ContainerOutcome::Exited { disk_exceeded, .. } = &mut outcome {
                *disk_exceeded = container.disk_exceeded;
            }
            if container.is_provisioned {
                let provided = container.provided.take();
                let provisioner = &self.settings.provisioner;
                provisioner.release(&container.id, provided);
            }
            ended.push((container.id.clone(), outcome, container.sandbox.clone()));
        }
    }

    /// Reports a container's exit from a separate task. The core's loop may be waiting for room in
    /// the command queue while its own input queue is full.
    pub(super) fn report_ended(
        &self,
        container: ContainerId,
        outcome: ContainerOutcome,
        sandbox: PathBuf,
    ) {
        let inputs = self.inputs.clone();
        tokio::spawn(send_inputs(
            inputs,
            Arc::clone(&self.settings.fetcher.projects),
            Vec::new(),
            vec![(container, outcome, sandbox)],
        ));
    }
}

fn exit_outcome(ended: &messages::ContainerExited) -> ContainerOutcome {
    let (code, signal) = code_or_signal(ended.status);
    ContainerOutcome::Exited {
        exit: allot::TaskExit {
            code,
            signal,
            user_cpu_ns: ended.user_cpu_ns,
            system_cpu_ns: ended.system_cpu_ns,
            // The cgroup counts the whole tree at once, rusage only its largest process.
            max_rss_bytes: ended.memory_peak_bytes.unwrap_or(ended.max_rss_bytes),
        },
        out_of_memory: ended.memory_limit_bytes.map(|limit_bytes| OutOfMemory {
            is_machine_wide: ended.machine_was_short,
            limit_bytes,
            peak_bytes: ended.memory_peak_bytes.and_then(NonZeroU64::new),
        }),
        disk_full: false,
        disk_exceeded: None,
    }
}

/// Sends inputs to the core. All starts precede all exits, which keeps the order for a container
/// that did both.
async fn send_inputs(
    inputs: ContainerEventSender,
    projects: Arc<Projects>,
    started: Vec<ContainerEvent>,
    ended: Vec<TerminatedContainer>,
) {
    let (exits, with_projects) = if ended.is_empty() {
        Default::default()
    } else {
        let projects = Arc::clone(&projects);
        let exits = spawn_blocking(move || exit_inputs(ended, &projects));
        exits.await.unwrap_or_default()
    };
    for input in started.into_iter().chain(exits) {
        inputs.send(input).await;
    }
    for ended in with_projects {
        tokio::spawn(super::project::report_exit(
            Arc::clone(&projects),
            inputs.clone(),
            ended,
        ));
    }
}

/// The inputs for these exits, and the containers whose projects must be collected first. Blocks.
fn exit_inputs(
    ended: Vec<TerminatedContainer>,
    projects: &Projects,
) -> (Vec<ContainerEvent>, Vec<TerminatedContainer>) {
    let (mut inputs, mut with_projects) = (Vec::new(), Vec::new());
    for (container, mut outcome, sandbox) in ended {
        if let ContainerOutcome::Exited {
            exit, disk_full, ..
        } = &mut outcome
        {
            *disk_full = exit.code != Some(0) && disk_is_full(&sandbox);
            // Only the tasks of groups can have one, and their sandboxes are nested.
            if (sandbox.parent()).is_some_and(|it| it.ends_with(super::sandbox::CONTAINERS))
                && let Some(message) = super::exit_message::read(&sandbox, exit.code != Some(0))
            {
                let container = container.clone();
                inputs.push(ContainerEvent::ExitMessage { container, message });
            }
        }
        if projects.is_in(&sandbox) {
            with_projects.push((container, outcome, sandbox));
        } else {
            let sandbox = summarize_sandbox(&sandbox);
            inputs.push(ContainerEvent::Ended {
                container,
                outcome,
                sandbox,
            });
        }
    }
    (inputs, with_projects)
}
