//! Prints the progress of a change.

use allotment_stacks::edge::StackReporter;

use crate::context::Context;
use crate::output::{self, Format, Progress};

struct TerminalReporter {
    format: Format,
    progress: Progress,
}

pub(super) fn terminal(ctx: &Context) -> Box<dyn StackReporter> {
    Box::new(TerminalReporter {
        format: ctx.output,
        progress: Progress::default(),
    })
}

impl StackReporter for TerminalReporter {
    fn show_wait(&mut self, text: &str) {
        self.progress.tell(text);
    }

    fn end_wait(&mut self) {
        self.progress.end();
    }

    fn report_step(&mut self, text: &str) {
        let line = format!("{}\n", output::lines(text));
        // A closed pipe must not stop an apply halfway.
        match self.format {
            Format::Table => drop(output::text(&line)),
            _ => output::error_bytes(line.as_bytes()),
        }
    }
}
