//! A map's progress and notes on stderr.

use std::cmp::Ordering;
use std::mem::Discriminant;
use std::time::Duration;

use allotment_functions::link::MapFunctionStatus;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::Instant;

use crate::output;

const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// The most notes of one kind.
const NOTES_MAX: u32 = 3;

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// Turns the counter into a bar, once the number of items is known.
pub(super) fn show_total(bar: &ProgressBar, total: u64) {
    bar.set_style(style(
        "{bar:30} {human_pos}/{human_len}, {eta} left  {wide_msg}",
    ));
    bar.set_length(total);
}

/// Notes that every item may cause.
pub(super) struct LimitedNotes<T> {
    bar: ProgressBar,
    /// How many there were of each variant.
    counts: Vec<(Discriminant<T>, u32)>,
}

impl<T: std::fmt::Display> LimitedNotes<T> {
    pub(super) const fn new(bar: ProgressBar) -> Self {
        Self {
            bar,
            counts: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, note: &T) {
        let kind = std::mem::discriminant(note);
        let at = self
            .counts
            .iter()
            .position(|(it, _)| *it == kind)
            .unwrap_or_else(|| {
                self.counts.push((kind, 0));
                self.counts.len() - 1
            });
        let count = &mut self.counts[at].1;
        *count = count.saturating_add(1);
        match (*count).cmp(&(NOTES_MAX + 1)) {
            Ordering::Less => self.bar.suspend(|| output::note(&note.to_string())),
            Ordering::Equal => self
                .bar
                .suspend(|| output::note("further files of that kind are not listed")),
            Ordering::Greater => {}
        }
    }
}

pub(super) struct MapProgress {
    bar: ProgressBar,
    status: MapFunctionStatus,
    /// With `--eta` and without a terminal, when the last line was printed.
    last_line: Option<Instant>,
    started: Instant,
    /// The finished items that this run has not run.
    n_earlier: u64,
}

impl MapProgress {
    pub(super) fn new(is_forced: bool) -> Self {
        let bar = ProgressBar::no_length()
            .with_style(style("{spinner} {human_pos} done in {elapsed}  {wide_msg}"));
        Self {
            last_line: (is_forced && bar.is_hidden()).then(Instant::now),
            bar,
            status: MapFunctionStatus::default(),
            started: Instant::now(),
            n_earlier: 0,
        }
    }

    pub(super) fn bar(&self) -> ProgressBar {
        self.bar.clone()
    }

    /// Counts items that have run, and those of earlier runs, which the estimate ignores.
    pub(super) fn advance(&mut self, n_run: u64, n_earlier: u64) {
        self.bar.inc(n_run + n_earlier);
        if n_earlier > 0 {
            self.n_earlier += n_earlier;
            self.bar.reset_eta();
        }
    }

    pub(super) fn on_status(&mut self, status: &MapFunctionStatus) {
        if *status != self.status {
            if let Some(problem) = &status.problem {
                self.bar
                    .suspend(|| output::note(&format!("waiting: {problem}")));
            }
            self.bar.set_message(format!("workers: {}", status.workers));
            self.status = status.clone();
        }
        self.bar.tick();
        if self
            .last_line
            .is_some_and(|at| at.elapsed() >= LINE_INTERVAL)
        {
            self.print_line();
        }
    }

    fn print_line(&mut self) {
        let done = self.bar.position();
        let (total, n_run) = (self.bar.length().unwrap_or(done), done - self.n_earlier);
        let left = self
            .started
            .elapsed()
            .mul_f64(total.saturating_sub(done) as f64 / n_run.max(1) as f64);
        let estimate = match n_run {
            0 if done < total => "no estimate yet".to_owned(),
            _ => format!("{} left", output::duration(left)),
        };
        output::error_bytes(
            format!(
                "{done}/{total} done, {estimate}, workers: {}\n",
                self.status.workers
            )
            .as_bytes(),
        );
        self.last_line = Some(Instant::now());
    }

    pub(super) fn finish(&mut self) {
        if self.last_line.is_some() {
            self.print_line();
        }
        self.bar.finish_and_clear();
    }
}
