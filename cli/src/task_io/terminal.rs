//! The terminal that this command was started from.

use std::io::{IsTerminal as _, stderr, stdin, stdout};

use allotment_proto::allot::WindowSize;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// The conventional window size, used if the real one cannot be determined.
const DEFAULT: WindowSize = WindowSize {
    rows: 24,
    columns: 80,
};

/// Keeps the terminal in raw mode, and restores the previous mode when dropped.
#[derive(Debug)]
pub(crate) struct RawMode(Termios);

impl RawMode {
    /// Puts standard input in raw mode. Returns `None` if it is not a terminal.
    pub(crate) fn enable() -> anyhow::Result<Option<Self>> {
        if !stdin().is_terminal() {
            return Ok(None);
        }
        let before = tcgetattr(stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw)?;
        Ok(Some(Self(before)))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // This fails only if the terminal has been closed.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

/// The window size of the first standard stream that is a terminal.
pub(crate) fn window() -> WindowSize {
    let size = tcgetwinsize(stdout())
        .or_else(|_| tcgetwinsize(stdin()))
        .or_else(|_| tcgetwinsize(stderr()));
    size.map_or(DEFAULT, |size| WindowSize {
        rows: size.ws_row.into(),
        columns: size.ws_col.into(),
    })
}
