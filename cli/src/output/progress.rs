//! How far the agent is with what a command needs before it begins: on a terminal one line that
//! changes, elsewhere a line for each step.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::output;

/// What was said last.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    told: String,
    bar: Option<ProgressBar>,
}

impl Progress {
    /// Shows what the agent says.
    pub(crate) fn tell(&mut self, text: &str) {
        if text == self.told {
            return;
        }
        self.told = text.to_owned();
        if std::io::stderr().is_terminal() {
            let bar = self.bar.get_or_insert_with(spinner);
            bar.set_message(output::readable(text));
        } else {
            output::status_line(text);
        }
    }

    /// The wait is over.
    pub(crate) fn end(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(100));
    // The template is right, or there is a plainer line.
    match ProgressStyle::with_template("{spinner} {wide_msg}") {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
