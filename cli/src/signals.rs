//! The signals that stop this process.

use tokio::signal::unix::{SignalKind, signal};

/// Waits for SIGINT (Ctrl-C) or SIGTERM.
///
/// Listening begins when this is called, not when it is polled first.
pub(crate) fn shutdown_requested() -> anyhow::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Waits for SIGUSR1, with which an operator removes a component permanently.
pub(crate) fn removal_requested() -> anyhow::Result<impl Future<Output = ()>> {
    let mut user_defined = signal(SignalKind::user_defined1())?;
    Ok(async move {
        user_defined.recv().await;
    })
}
