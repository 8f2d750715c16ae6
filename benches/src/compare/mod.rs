//! `allot-bench compare`: two `allot` binaries in alternation, over the headline measures.
//!
//! - [`measures`]: what is measured, with the code of the other benchmarks.
//! - [`pairs`]: the alternation and the statistics.

mod measures;
mod pairs;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::ValueEnum as _;
use nix::unistd::Uid;
use serde::Serialize;
use serde_json::json;

use crate::report::{self, clock, note};
use measures::{FigureLabel, Measure, MeasureSettings};
use pairs::PairSummary;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct CompareArgs {
    /// The `allot` binary to compare with
    old: PathBuf,
    /// The `allot` binary to assess
    new: PathBuf,
    /// The measures to run [default: all]
    #[arg(value_enum)]
    measures: Vec<Measure>,
    /// Pairs of samples per measure [default: 2 to 9, depending on its duration]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pairs: Option<u16>,
    /// Seconds per idle sample; the default covers the longest ping interval
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=600))]
    idle_seconds: u64,
    /// Divide the numbers of jobs, tasks and agents by this, for a quick look
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    shrink: u16,
    /// Print JSON with every sample instead of a table
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct MeasureReport {
    name: Measure,
    #[serde(flatten)]
    outcome: MeasureOutcome,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum MeasureOutcome {
    Figures(Vec<ComparedFigure>),
    /// A prerequisite is missing.
    Skipped(String),
    Failed(String),
}

#[derive(Debug, Serialize)]
struct ComparedFigure {
    #[serde(flatten)]
    label: FigureLabel,
    #[serde(flatten)]
    summary: PairSummary,
}

/// Runs the comparison. A measure that fails does not stop the others, but fails the command.
pub(crate) fn measure(args: &CompareArgs) -> anyhow::Result<()> {
    let (old, new) = (
        report::find_binary(&args.old)?,
        report::find_binary(&args.new)?,
    );
    let (old_version, new_version) = (report::version_of(&old)?, report::version_of(&new)?);
    if !args.json {
        println!("old:      {old_version}\nnew:      {new_version}");
        report::heading();
    }
    if Uid::effective().is_root() {
        // The agents' bridges and firewall rules stay out of the host's network.
        crate::images::enter_network_namespace()?;
    }
    let directory = tempfile::tempdir()?;
    let settings = MeasureSettings {
        directory: directory.path(),
        shrink: args.shrink.into(),
        idle_window: Duration::from_secs(args.idle_seconds),
    };
    let is_selected = |name: &Measure| args.measures.is_empty() || args.measures.contains(name);
    let start = clock();
    let mut reports = Vec::new();
    for name in Measure::value_variants()
        .iter()
        .copied()
        .filter(is_selected)
    {
        let n_pairs = args.pairs.map_or_else(|| name.n_pairs(), usize::from);
        let outcome = match name.skip_reason(&old).or_else(|| name.skip_reason(&new)) {
            Some(reason) => MeasureOutcome::Skipped(reason),
            None => match compare(name, [&old, &new], n_pairs, &settings) {
                Ok(figures) => MeasureOutcome::Figures(figures),
                Err(error) => MeasureOutcome::Failed(format!("{error:#}")),
            },
        };
        note(&format!("{} s so far", start.elapsed().as_secs()));
        reports.push(MeasureReport { name, outcome });
    }
    let seconds = start.elapsed().as_secs();
    if args.json {
        let all = json!({
            "old": old_version, "new": new_version, "seconds": seconds, "measures": reports,
        });
        println!("{all:#}");
    } else {
        println!("{}\nmeasured in {seconds} s", table(&reports));
    }
    let has_failed = |report: &&MeasureReport| matches!(report.outcome, MeasureOutcome::Failed(_));
    let n_failed = reports.iter().filter(has_failed).count();
    ensure!(
        n_failed == 0,
        "{n_failed} of the measures failed; the report has the reasons"
    );
    Ok(())
}

fn compare(
    measure: Measure,
    binaries: [&Path; 2],
    n_pairs: usize,
    settings: &MeasureSettings<'_>,
) -> anyhow::Result<Vec<ComparedFigure>> {
    const SIDES: [&str; 2] = ["old", "new"];
    let context = |side: usize| format!("the {} binary", SIDES[side]);
    let start = |side: usize| {
        measure
            .sampler(binaries[side], settings)
            .with_context(|| context(side))
    };
    let mut samplers = [start(0)?, start(1)?];
    let samples = pairs::alternate(n_pairs, |side| {
        let sample = samplers[side]().with_context(|| context(side))?;
        let numbers: Vec<String> = sample.iter().copied().map(rounded).collect();
        note(&format!(
            "{}, {}: {}",
            name(measure),
            SIDES[side],
            numbers.join("; ")
        ));
        Ok(sample)
    })?;
    let labels = measure.labels(settings).into_iter().enumerate();
    let figures = labels.map(|(i, label)| {
        let pairs = samples.iter().map(|[old, new]| [old[i], new[i]]).collect();
        let summary = PairSummary::new(pairs, label.better);
        ComparedFigure { label, summary }
    });
    Ok(figures.collect())
}

fn name(measure: Measure) -> String {
    let value = measure.to_possible_value();
    value
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

/// About three significant digits.
fn rounded(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        ..100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

/// One row per figure, and then one line per measure that has none.
fn table(reports: &[MeasureReport]) -> String {
    let head = [
        "measure",
        "what",
        "old",
        "new",
        "new / old",
        "spread",
        "new is better",
    ];
    let (mut rows, mut missing) = (vec![head.map(str::to_owned)], String::new());
    for report in reports {
        let name = name(report.name);
        match &report.outcome {
            MeasureOutcome::Figures(figures) => rows.extend(figures.iter().map(|f| row(&name, f))),
            MeasureOutcome::Skipped(reason) => {
                missing += &format!("{name} was skipped: {reason}\n")
            }
            MeasureOutcome::Failed(error) => missing += &format!("{name} failed: {error}\n"),
        }
    }
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let line = |row: &[String; 7]| {
        let cells = row
            .iter()
            .enumerate()
            .map(|(column, cell)| match width(column) {
                width if column < 2 => format!("{cell:width$}"),
                width => format!("{cell:>width$}"),
            });
        cells.collect::<Vec<_>>().join("  ") + "\n"
    };
    rows.iter().map(line).collect::<String>() + &missing
}

fn row(name: &str, ComparedFigure { label, summary }: &ComparedFigure) -> [String; 7] {
    let (ratio, spread) = match &summary.ratio {
        Some(ratio) => (
            rounded(ratio.median),
            format!("{} to {}", rounded(ratio.min), rounded(ratio.max)),
        ),
        None => ("-".to_owned(), "-".to_owned()),
    };
    [
        name.to_owned(),
        format!("{} ({})", label.what, label.unit),
        rounded(summary.old_median),
        rounded(summary.new_median),
        ratio,
        spread,
        format!("in {} of {}", summary.n_better, summary.pairs.len()),
    ]
}

#[cfg(test)]
mod tests {
    use super::pairs::Better;
    use super::*;

    fn reports() -> [MeasureReport; 2] {
        let figure = ComparedFigure {
            label: FigureLabel {
                what: "p50".to_owned(),
                unit: "ms",
                better: Better::Lower,
            },
            summary: PairSummary::new(vec![[20.0, 5.0], [16.0, 12.0]], Better::Lower),
        };
        [
            (
                Measure::ImageJobs,
                MeasureOutcome::Skipped("no root".to_owned()),
            ),
            (Measure::Run, MeasureOutcome::Figures(vec![figure])),
        ]
        .map(|(name, outcome)| MeasureReport { name, outcome })
    }

    #[test]
    fn the_table_has_medians_spreads_and_reasons() {
        assert_eq!(
            table(&reports()),
            "measure  what       old   new  new / old        spread  new is better\n\
             run      p50 (ms)  18.0  8.50       0.50  0.25 to 0.75      in 2 of 2\n\
             image-jobs was skipped: no root\n"
        );
    }

    #[test]
    fn the_json_has_every_sample() {
        let figure = json!({
            "what": "p50", "unit": "ms", "better": "lower", "old_median": 18.0, "new_median": 8.5,
            "ratio": {"median": 0.5, "min": 0.25, "max": 0.75}, "n_better": 2,
            "pairs": [[20.0, 5.0], [16.0, 12.0]],
        });
        let expected = json!([
            {"name": "image-jobs", "skipped": "no root"},
            {"name": "run", "figures": [figure]},
        ]);
        assert_eq!(json!(reports()), expected);
    }
}
