//! The signals that stop this process.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The exit code that a shell reports after SIGHUP.
pub(crate) const HUNG_UP: u8 = 128 + 1;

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

/// SIGHUP, which a command gets when its terminal closes.
pub(crate) struct Hangups(Option<Signal>);

impl Hangups {
    /// A signal that this process ignores, as under `nohup`, stays ignored.
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|it| it.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|it| u128::from_str_radix(it.trim(), 16).ok());
        let is_fatal = ignored.is_some_and(|it| it & (1 << (nix::libc::SIGHUP - 1)) == 0);
        Ok(Self(
            is_fatal.then(|| signal(SignalKind::hangup())).transpose()?,
        ))
    }

    pub(crate) async fn next(&mut self) {
        match &mut self.0 {
            Some(signal) => signal.recv().await.unwrap_or_default(),
            None => std::future::pending().await,
        }
    }
}

/// Waits for SIGUSR1, with which an operator removes a component permanently.
pub(crate) fn removal_requested() -> anyhow::Result<impl Future<Output = ()>> {
    let mut user_defined = signal(SignalKind::user_defined1())?;
    Ok(async move {
        user_defined.recv().await;
    })
}
