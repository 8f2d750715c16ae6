//! Shows the agent's progress in preparing a command: one updating line on a terminal, otherwise
//! one line per step.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::output;

/// The progress display and its latest message.
#[derive(Debug, Default)]
pub(crate) struct LaunchProgress {
    last_message: String,
    bar: Option<ProgressBar>,
}

impl LaunchProgress {
    /// Shows a progress message from the agent.
    pub(crate) fn show(&mut self, text: &str) {
        if text == self.last_message {
            return;
        }
        self.last_message = text.to_owned();
        if std::io::stderr().is_terminal() {
            let bar = self.bar.get_or_insert_with(spinner);
            bar.set_message(output::sanitize(text));
        } else {
            output::status_line(text);
        }
    }

    /// Clears the spinner.
    pub(crate) fn finish(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(100));
    // Fall back to the default style if the template is invalid.
    match ProgressStyle::with_template("{spinner} {wide_msg}") {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
