//! The demo's output: one line for each act, and every failed check. `--verbose` adds the commands,
//! the cluster's events, progress, and the checks that passed.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::clock;
use crate::output::{self, CellTone, TableCell, paint};

/// The length of the longest act name, and a space.
const ACT_WIDTH: usize = 13;
const TICK: Duration = Duration::from_millis(100);

/// Prints the demo's output and counts its checks.
#[derive(Debug)]
pub(crate) struct DemoScreen {
    started: Instant,
    colours: bool,
    terminal: bool,
    verbose: bool,
    /// The name of the current act, and how many checks had failed before it.
    act: (&'static str, usize),
    bar: Option<ProgressBar>,
    n_passed: usize,
    failed: Vec<String>,
}

impl DemoScreen {
    pub(crate) fn new(verbose: bool) -> Self {
        Self {
            started: clock::now(),
            colours: output::colours_on_stdout(),
            terminal: std::io::stdout().is_terminal(),
            verbose,
            act: ("", 0),
            bar: None,
            n_passed: 0,
            failed: Vec::new(),
        }
    }

    /// Prints a section heading.
    pub(crate) fn section(&self, title: &str) {
        let style = console::Style::new().bold().force_styling(self.colours);
        self.line(&format!("\n{}", style.apply_to(title)));
    }

    /// Starts an act. Without `--verbose`, a terminal shows its title until it ends.
    pub(crate) fn begin_act(&mut self, name: &'static str, title: &str) {
        self.clear_bar();
        self.act = (name, self.failed.len());
        if self.verbose {
            self.section(&format!("{name}: {title}"));
        } else if self.terminal {
            let spinner = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
            spinner.set_style(style("  {spinner} {wide_msg}"));
            spinner.set_message(format!("{name:ACT_WIDTH$} {title}"));
            spinner.enable_steady_tick(TICK);
            self.bar = Some(spinner);
        }
    }

    /// Prints the act's result, unless one of its checks has failed.
    pub(crate) fn end_act(&mut self, result: anyhow::Result<String>) {
        self.clear_bar();
        match result {
            Ok(summary) if self.failed.len() == self.act.1 => {
                self.act_line("✓", CellTone::Good, &summary)
            }
            Ok(_) => {}
            Err(error) => self.check(Err(format!("{error:#}"))),
        }
    }

    /// Ends an act that this machine cannot run.
    pub(crate) fn skip_act(&mut self, reason: &str) {
        self.clear_bar();
        self.act_line("-", CellTone::Dim, &format!("skipped: {reason}"));
    }

    fn act_line(&self, mark: &str, tone: CellTone, text: &str) {
        let mark = paint(mark, tone, self.colours);
        self.print(&format!("{mark} {:ACT_WIDTH$} {text}", self.act.0));
    }

    /// A line that only `--verbose` shows.
    pub(crate) fn detail(&self, text: &str) {
        if self.verbose {
            self.print(text);
        }
    }

    /// A plain line.
    pub(crate) fn print(&self, text: &str) {
        self.line(&format!("  {text}"));
    }

    /// A command as the user would type it.
    pub(crate) fn command(&self, command: &str) {
        self.line(&format!(
            "  {} {command}",
            paint("$", CellTone::Dim, self.colours)
        ));
    }

    /// Prints a line of a command's output.
    pub(crate) fn command_output(&self, text: &str) {
        let text = TableCell::new(text, CellTone::Dim);
        self.detail(&format!("  {}", text.painted(self.colours)));
    }

    /// Prints a cluster event.
    pub(crate) fn event(&self, kind: &str, tone: CellTone, message: &str) {
        if !self.verbose {
            return;
        }
        let at = clock::now().duration_since(self.started).as_secs_f64();
        let at = paint(&format!("{at:7.3}s"), CellTone::Dim, self.colours);
        let kind = TableCell::new(format!("{kind:20}"), tone).painted(self.colours);
        let message = TableCell::from(message).painted(false);
        let line = format!("  {at}  {kind} {message}");
        if self.terminal {
            // One line per event: wrapped lines are hard to read while they scroll.
            let width = usize::from(console::Term::stdout().size().1);
            self.line(&console::truncate_str(&line, width, "…"));
        } else {
            self.line(&line);
        }
    }

    /// Records and prints the result of a check.
    pub(crate) fn check(&mut self, outcome: Result<String, String>) {
        match outcome {
            Ok(passed) => {
                self.n_passed += 1;
                self.detail(&format!(
                    "{} {passed}",
                    paint("✓", CellTone::Good, self.colours)
                ));
            }
            Err(failed) => {
                self.act_line("✗", CellTone::Bad, &failed);
                self.failed.push(failed);
            }
        }
    }

    /// Shows the progress of a count. In a pipe, prints a line at each tenth.
    pub(crate) fn progress(&mut self, label: &str, done: u64, total: u64) {
        if !self.verbose {
            return;
        }
        if self.terminal {
            let bar = self.bar.get_or_insert_with(|| {
                let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stdout());
                bar.set_style(style(
                    "  {bar:40.green/black.bright} {pos}/{len} {msg}  {elapsed}",
                ));
                // Keeps the elapsed time updating while no job finishes.
                bar.enable_steady_tick(TICK);
                bar
            });
            bar.set_message(label.to_owned());
            bar.set_position(done);
            if done >= total {
                bar.finish_and_clear();
                self.bar = None;
            }
        } else if done == total || done.is_multiple_of(total.div_ceil(10).max(1)) {
            self.line(&format!("  {label}: {done}/{total}"));
        }
    }

    /// Removes the progress bar, when its count will not advance any more.
    pub(crate) fn clear_progress(&mut self) {
        if self.verbose {
            self.clear_bar();
        }
    }

    fn clear_bar(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }

    /// The time elapsed so far.
    pub(crate) fn elapsed(&self) -> String {
        let elapsed = clock::now().duration_since(self.started).as_secs_f64();
        format!("{elapsed:.1} s")
    }

    /// The number of checks that passed, and the failures.
    pub(crate) fn results(&self) -> (usize, &[String]) {
        (self.n_passed, &self.failed)
    }

    /// Prints a line. If the reader has closed the pipe, the demo continues, and its exit code
    /// still reports the result.
    fn line(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| drop(output::line(text))),
            None => drop(output::line(text)),
        }
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}
