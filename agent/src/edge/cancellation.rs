//! Keeps the tasks that Slurm kills with the agent's job from being reported as finished.
//!
//! With `proctrack/linuxproc`, every process of the job gets SIGTERM, and a task may exit before the
//! agent gets its own. Slurm first sends SIGCONT to all of them, so exits are held back from then on.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::internal::core::AgentInput;

/// How long exits are held after SIGCONT. Without a SIGTERM in this time, the job was only resumed.
const HOLD: Duration = Duration::from_secs(5);

/// Returns a sender for the containerizer's events. It forwards them to `core`, except that it
/// pauses after SIGCONT and sends `Stop` first on SIGTERM.
pub(super) fn hold_exits(core: mpsc::Sender<AgentInput>) -> io::Result<mpsc::Sender<AgentInput>> {
    let mut continued = signal(SignalKind::from_raw(libc::SIGCONT))?;
    let mut terminated = signal(SignalKind::terminate())?;
    let (sender, mut events) = mpsc::channel(core.max_capacity());
    tokio::spawn(async move {
        loop {
            let input = tokio::select! {
                biased;
                _ = continued.recv() => match tokio::time::timeout(HOLD, terminated.recv()).await {
                    Ok(_) => AgentInput::Stop,
                    Err(_) => continue,
                },
                _ = terminated.recv() => AgentInput::Stop,
                event = events.recv() => event?,
            };
            if core.send(input).await.is_err() {
                return Some(());
            }
        }
    });
    Ok(sender)
}
