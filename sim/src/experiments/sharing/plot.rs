//! Plots the experiment.

use super::super::chart::{ChartPanel, GAP, PANEL, TOP, WIDTH, heading, legend_entry, open};
use super::{SharingReport, size};

const SHARED: &str = "#1b6ca8";
const SPLIT: &str = "#d1495b";

pub(super) fn svg(report: &SharingReport) -> String {
    let height = TOP + PANEL + 2.0 * (GAP + PANEL) + 50.0;
    let mut svg = open(height);
    legend(&mut svg, report);

    let configurations = [(&report.shared, SHARED), (&report.split, SPLIT)];
    let end = configurations
        .iter()
        .filter_map(|(o, _)| Some(o.utilisation.last()?.0.as_secs_f64() / 60.0))
        .fold(1.0, f64::max);
    let panel = ChartPanel {
        y: TOP,
        x_max: end,
        y_max: 100.0,
    };
    panel.axes(&mut svg, "CPU in use", "min", (20.0, 25.0));
    for (outcome, colour) in configurations {
        let points = outcome.utilisation.iter();
        let points = points.map(|(at, part)| (at.as_secs_f64() / 60.0, part * 100.0));
        panel.line(&mut svg, colour, points);
    }

    durations(
        &mut svg,
        1.0,
        "batch jobs",
        configurations.map(|(o, colour)| (&o.job_seconds[..], colour)),
    );
    durations(
        &mut svg,
        2.0,
        "Spark applications",
        configurations.map(|(o, colour)| (&o.spark_seconds[..], colour)),
    );
    svg.push_str("</svg>\n");
    svg
}

/// The distribution of ascending times, in the panel of this row.
fn durations(svg: &mut String, row: f64, label: &str, configurations: [(&[f64], &str); 2]) {
    let longest = configurations
        .iter()
        .filter_map(|(times, _)| times.last().copied())
        .fold(60.0, f64::max);
    let step = (longest / 8.0 / 60.0).ceil() * 60.0;
    let panel = ChartPanel {
        y: TOP + row * (PANEL + GAP),
        x_max: (longest / step).ceil() * step,
        y_max: 100.0,
    };
    let title = format!("{label} done within this time after submission");
    panel.axes(svg, &title, "s", (step, 25.0));
    for (times, colour) in configurations {
        let n = size(times.len()).max(1.0);
        let points = times.iter().enumerate();
        let points = points.map(|(i, seconds)| (*seconds, size(i + 1) / n * 100.0));
        panel.line(svg, colour, points);
    }
}

fn legend(svg: &mut String, report: &SharingReport) {
    heading(
        svg,
        &format!(
            "{} machines, {} batch jobs, seed {}",
            report.agents, report.jobs, report.seed
        ),
    );
    legend_entry(svg, WIDTH - 330.0, 12.0, SHARED, "one shared cluster");
    legend_entry(svg, WIDTH - 170.0, 12.0, SPLIT, "three static partitions");
}
