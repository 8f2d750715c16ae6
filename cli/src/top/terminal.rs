//! Takes over the terminal, and restores it on return, on a panic and on a signal.

use std::io::stdout;
use std::mem::ManuallyDrop;

use anyhow::Context as _;
use ratatui::backend::CrosstermBackend;
use ratatui::layout::Rect;
use ratatui::{DefaultTerminal, Frame, Terminal, TerminalOptions, Viewport};
use tokio::signal::unix::{SignalKind, signal};

/// The screen size used if the terminal reports none.
const DEFAULT_AREA: Rect = Rect::new(0, 0, 80, 24);

/// The whole terminal, until this is dropped.
///
/// Ratatui's own destructor is skipped: it panics if the terminal has been closed.
pub(super) struct FullScreen(ManuallyDrop<DefaultTerminal>);

impl FullScreen {
    pub(super) fn enter() -> anyhow::Result<Self> {
        let terminal = ratatui::try_init().context("cannot set up the terminal")?;
        let mut screen = Self(ManuallyDrop::new(terminal));
        if screen.0.get_frame().area().is_empty() {
            let viewport = Viewport::Fixed(DEFAULT_AREA);
            let backend = CrosstermBackend::new(stdout());
            *screen.0 = Terminal::with_options(backend, TerminalOptions { viewport })?;
        }
        Ok(screen)
    }

    pub(super) fn draw(&mut self, draw: impl FnOnce(&mut Frame<'_>)) -> anyhow::Result<()> {
        self.0.draw(draw).context("cannot write to the terminal")?;
        Ok(())
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        // This fails only if the terminal has been closed.
        let _ = self.0.show_cursor();
        // Ratatui's panic hook has already restored it, before printing the message.
        if !std::thread::panicking() {
            let _ = ratatui::try_restore();
        }
    }
}

/// Waits for a signal that would otherwise kill the process with the terminal in raw mode.
pub(super) fn signalled() -> anyhow::Result<impl Future<Output = ()>> {
    let ended = crate::signals::shutdown_requested()?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut quit = signal(SignalKind::quit())?;
    Ok(async move {
        tokio::select! {
            () = ended => {}
            _ = hangup.recv() => {}
            _ = quit.recv() => {}
        }
    })
}
