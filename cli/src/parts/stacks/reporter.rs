//! Prints the progress of a change.

use allotment_stacks::edge::StackReporter;

use crate::context::CliContext;
use crate::output::{self, LaunchProgress, OutputFormat};

struct TerminalReporter {
    format: OutputFormat,
    progress: LaunchProgress,
}

pub(super) fn terminal(ctx: &CliContext) -> Box<dyn StackReporter> {
    Box::new(TerminalReporter {
        format: ctx.output,
        progress: LaunchProgress::default(),
    })
}

impl StackReporter for TerminalReporter {
    fn show_wait(&mut self, text: &str) {
        self.progress.show(text);
    }

    fn end_wait(&mut self) {
        self.progress.finish();
    }

    fn report_step(&mut self, text: &str) {
        let line = format!("{}\n", output::lines(text));
        // A closed pipe must not stop an apply halfway.
        match self.format {
            OutputFormat::Table => drop(output::text(&line)),
            _ => output::error_bytes(line.as_bytes()),
        }
    }
}
