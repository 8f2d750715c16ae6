//! Progress of a long simulation: a bar on a terminal, otherwise periodic lines, so that a run
//! redirected to a file shows progress before it is interrupted.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::clock;
use crate::output;

/// Shows the progress of a run on stderr.
#[derive(Debug)]
pub(super) struct SimulationProgress {
    /// Draws nothing when stderr is no terminal.
    bar: ProgressBar,
    lines: Option<ProgressLines>,
    started_at: Instant,
}

#[derive(Debug)]
struct ProgressLines {
    every: Duration,
    last: Instant,
}

impl SimulationProgress {
    /// Creates the display for a run of `parts` steps. `style` is the bar's style. Lines are
    /// printed at the interval `every`, the first after one interval.
    pub(super) fn new(parts: u64, style: ProgressStyle, every: Duration) -> Self {
        let started_at = clock::now();
        let last = started_at;
        Self {
            bar: ProgressBar::new(parts).with_style(style),
            lines: (!std::io::stderr().is_terminal()).then_some(ProgressLines { every, last }),
            started_at,
        }
    }

    /// Sets the progress to `part`. `line` formats the message from the elapsed time.
    pub(super) fn update(&mut self, part: u64, line: impl Fn(Duration) -> String) {
        let now = clock::now();
        let elapsed = now.duration_since(self.started_at);
        self.bar.set_position(part);
        match &mut self.lines {
            // A bar does not draw an unchanged message again.
            None => self.bar.set_message(line(elapsed)),
            Some(lines) if now.duration_since(lines.last) >= lines.every => {
                lines.last = now;
                output::note(&line(elapsed));
            }
            Some(_) => {}
        }
    }

    /// Hides the bar while `print` runs.
    pub(super) fn suspend(&self, print: impl FnOnce()) {
        self.bar.suspend(print);
    }

    /// Clears the bar at the end of the run.
    pub(super) fn finish(self) {
        self.bar.finish_and_clear();
    }
}
