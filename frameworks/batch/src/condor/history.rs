//! `condor_history`: finished jobs, the newest first.

use std::process::ExitCode;

use allotment_classads::{AdExpression, ClassAd};
use allotment_proto::internal::allot::{JobView, ListHistoryRequest};

use super::CondorPool;
use super::args::{CondorArgs, OptionArity};
use super::job_filter::JobFilter;
use super::print::{self, AdPrinter};
use super::tables::{DateCache, JobListing};
use super::userlog;
use crate::internal::client::QueueCalls as _;
use crate::internal::client::{BatchConnection, CommandOutput, parse};

/// The options of `condor_history`, in addition to those of [`AdPrinter`].
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("constraint", OptionArity::Words(1)),
    ("match", OptionArity::Words(1)),
    ("since", OptionArity::Words(1)),
    ("completedsince", OptionArity::Words(1)),
    ("backwards", OptionArity::Nothing),
    ("forwards", OptionArity::Nothing),
    ("scanlimit", OptionArity::Words(1)),
    ("userlog", OptionArity::Words(1)),
    ("wide", OptionArity::Nothing),
    ("stream-results", OptionArity::Nothing),
];

/// Selects and prints jobs in the order in which they are read.
struct HistoryScan<'a> {
    output: &'a dyn CommandOutput,
    filter: JobFilter,
    printer: Option<AdPrinter>,
    /// The scan stops at the first job for which one of these is true.
    stops: Vec<AdExpression>,
    n_to_match: usize,
    n_to_scan: usize,
}

impl HistoryScan<'_> {
    /// Prints the selected jobs among these. Returns whether the scan continues.
    fn print_selected(
        &mut self,
        jobs: impl IntoIterator<Item = (JobView, ClassAd)>,
    ) -> anyhow::Result<bool> {
        let (mut ads, mut text, mut dates) = (Vec::new(), String::new(), DateCache::default());
        for (job, ad) in jobs {
            if self.stops.iter().any(|stop| self.filter.is_true(stop, &ad)) {
                self.n_to_scan = 0;
            }
            if !self.continues() {
                break;
            }
            self.n_to_scan -= 1;
            if self.filter.names(job.cluster, job.proc) && self.filter.matches(&job, &ad) {
                self.n_to_match -= 1;
                JobListing::History.row(&mut text, &job, self.filter.now, &mut dates, self.output);
                ads.push(ad);
            }
        }
        match &mut self.printer {
            Some(printer) => printer.print(self.output, &ads)?,
            None => self.output.text(&text)?,
        }
        Ok(self.continues())
    }

    const fn continues(&self) -> bool {
        self.n_to_match > 0 && self.n_to_scan > 0
    }

    fn take_page(&mut self, jobs: Vec<JobView>) -> anyhow::Result<bool> {
        let ads: Vec<ClassAd> = jobs.iter().map(|job| self.filter.ad(job)).collect();
        self.print_selected(jobs.into_iter().zip(ads))
    }

    async fn read_queue(
        &mut self,
        batch: &mut BatchConnection,
        is_forwards: bool,
    ) -> anyhow::Result<()> {
        let mut request = ListHistoryRequest {
            // The job that stops the scan need not be a selected one.
            selection: self
                .filter
                .selection
                .clone()
                .filter(|_| self.stops.is_empty()),
            whole: Some(true),
            limit: Some(200),
            ..ListHistoryRequest::default()
        };
        // The queue returns the newest page first, so reading forwards needs all of them.
        let mut pages = Vec::new();
        loop {
            let answer = batch.queue().list_history(request.clone()).await;
            let mut page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
            if is_forwards {
                page.jobs.reverse();
                pages.push(page.jobs);
            } else if !self.take_page(page.jobs)? {
                break;
            }
            if !page.more {
                break;
            }
            (request.before, request.limit) = (page.next_before, None);
        }
        while let Some(jobs) = pages.pop()
            && self.take_page(jobs)?
        {}
        Ok(())
    }
}

/// `-since` and `-completedsince` as expressions.
fn stops(args: &CondorArgs) -> anyhow::Result<Vec<AdExpression>> {
    let since = args.value("since").map(|since| match parse(since) {
        Ok((cluster, Some(proc))) => format!("ClusterId == {cluster} && ProcId == {proc}"),
        Ok((cluster, None)) => format!("ClusterId == {cluster}"),
        Err(_) => since.to_owned(),
    });
    let time = args.number("completedsince")?;
    let time = time.map(|time| format!("(CompletionDate ?: EnteredCurrentStatus) <= {time}"));
    let stops = since
        .iter()
        .chain(&time)
        .map(|text| print::expression(text));
    Ok(stops.collect::<Result<_, _>>()?)
}

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let mut filter = JobFilter::from_args(args, false)?;
    let (printer, stops) = (AdPrinter::from_args(args, filter.now), stops(args)?);
    filter.limit_attributes(printer.as_ref());
    filter.keep_attributes_of(&stops);
    let limit = args.number("limit")?.or(args.number("match")?);
    let mut scan = HistoryScan {
        output,
        filter,
        printer,
        stops,
        n_to_match: limit.unwrap_or(usize::MAX),
        n_to_scan: args.number("scanlimit")?.unwrap_or(usize::MAX),
    };
    let has_table = scan.printer.is_none();
    let header = || match has_table {
        true => output.line(JobListing::History.header()),
        false => Ok(()),
    };
    if let Some(file) = args.value("userlog") {
        let jobs = userlog::jobs(file, &scan.filter)?;
        header()?;
        scan.print_selected(jobs)?;
    } else {
        let mut batch = ctx.connect().await?;
        header()?;
        scan.read_queue(&mut batch, args.has_option("forwards"))
            .await?;
    }
    scan.printer
        .as_ref()
        .map(|printer| printer.end_history(output))
        .transpose()?;
    Ok(ExitCode::SUCCESS)
}
