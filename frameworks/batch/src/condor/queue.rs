//! `condor_q`: unfinished jobs as tables, ads and attributes.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::ExitCode;

use allotment_classads::ClassAd;
use allotment_proto::internal::allot::{
    JobClusterView, JobId, JobView, ListClustersRequest, ShowJobRequest,
};
use jiff::Zoned;

use super::args::{CondorArgs, OptionArity};
use super::batches::{Batches, QueueTotals};
use super::config_val::address;
use super::dags::{self, Dags};
use super::job_filter::{JobFilter, first_jobs, for_each_page, left_in_queue};
use super::print::AdPrinter;
use super::tables::{DateCache, JobListing, date};
use super::userlog;
use super::{CondorPool, hostname};
use crate::internal::client::QueueCalls as _;
use crate::internal::client::{BatchClientError, BatchConnection, CommandOutput, user};

/// The options of `condor_q`, in addition to those of [`AdPrinter`].
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("constraint", OptionArity::Words(1)),
    ("allusers", OptionArity::Nothing),
    ("all", OptionArity::Nothing),
    ("nobatch", OptionArity::Nothing),
    ("batch", OptionArity::Nothing),
    ("hold", OptionArity::Nothing),
    ("held", OptionArity::Nothing),
    ("run", OptionArity::Nothing),
    ("running", OptionArity::Nothing),
    ("idle", OptionArity::Nothing),
    ("currentrun", OptionArity::Nothing),
    ("analyze", OptionArity::Nothing),
    ("better-analyze", OptionArity::Nothing),
    ("totals", OptionArity::Nothing),
    ("submitter", OptionArity::Words(1)),
    ("stream-results", OptionArity::Nothing),
    ("global", OptionArity::Nothing),
    ("dag", OptionArity::Nothing),
    ("wide", OptionArity::Nothing),
    ("factory", OptionArity::Nothing),
    ("userlog", OptionArity::Words(1)),
];

/// Where the jobs come from.
#[expect(clippy::large_enum_variant, reason = "there is one per command")]
enum JobSource<'a> {
    Queue(BatchConnection),
    Log(&'a str),
}

struct QueueQuery<'a> {
    output: &'a dyn CommandOutput,
    source: JobSource<'a>,
    filter: JobFilter,
    limit: Option<usize>,
    /// The clusters with unfinished jobs. Empty if the output does not need them.
    clusters: Vec<JobClusterView>,
    dags: Dags,
    /// The matching jobs that are completed but still in the queue.
    completed: QueueTotals,
}

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let mut filter = JobFilter::from_args(args, true)?;
    let printer = AdPrinter::from_args(args, filter.now);
    filter.limit_attributes(printer.as_ref());
    let table = table(args);
    let is_batched = printer.is_none() && table.is_none() && !args.has_option("totals");
    let mut query = QueueQuery {
        output,
        source: match args.value("userlog") {
            Some(file) => JobSource::Log(file),
            None => JobSource::Queue(ctx.connect().await?),
        },
        filter,
        limit: args.number("limit")?,
        clusters: Vec::new(),
        dags: Dags::default(),
        completed: QueueTotals::default(),
    };
    if args.has_option("analyze") || args.has_option("better-analyze") {
        query.analyze().await?;
        return Ok(ExitCode::SUCCESS);
    }
    if printer.is_none() || args.has_option("dag") || args.has_option("factory") {
        query.load_clusters().await?;
    }
    if let Some(selection) = &mut query.filter.selection
        && (is_batched || args.has_option("dag"))
    {
        query.dags.add_nodes(selection);
    }
    if args.has_option("factory") {
        query.factories(printer).await?;
    } else if let Some(mut printer) = printer {
        let print = |jobs: Vec<(JobView, ClassAd)>| {
            printer.print(
                output,
                &jobs.into_iter().map(|(_, ad)| ad).collect::<Vec<_>>(),
            )
        };
        query.each_page(print).await?;
        printer.end(output)?;
    } else {
        query.print_table(args, table).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The table with one line for each job that the options ask for.
fn table(args: &CondorArgs) -> Option<JobListing> {
    let tables = [
        ("hold", JobListing::Held),
        ("held", JobListing::Held),
        ("run", JobListing::Running),
        ("running", JobListing::Running),
        ("idle", JobListing::Idle),
        ("nobatch", JobListing::Jobs),
    ];
    let found = tables
        .into_iter()
        .find(|(option, _)| args.has_option(option));
    let table = found.map(|(_, table)| table);
    table.filter(|_| !args.has_option("totals") && !args.has_option("batch"))
}

impl QueueQuery<'_> {
    fn queue(&mut self, option: &str) -> Result<&mut BatchConnection, BatchClientError> {
        match &mut self.source {
            JobSource::Queue(batch) => Ok(batch),
            JobSource::Log(_) => Err(BatchClientError::Usage(format!(
                "{option} needs the queue and cannot be combined with -userlog"
            ))),
        }
    }

    async fn load_clusters(&mut self) -> anyhow::Result<()> {
        if let JobSource::Queue(batch) = &mut self.source {
            let answer = batch.queue().list_clusters(ListClustersRequest {}).await;
            self.clusters = answer
                .map_err(|s| batch.call_error(&s))?
                .into_inner()
                .clusters;
            self.dags = Dags::load(batch, &self.clusters).await?;
        }
        Ok(())
    }

    /// Passes the matching jobs to `on_page`, up to the limit.
    async fn each_page(
        &mut self,
        mut on_page: impl FnMut(Vec<(JobView, ClassAd)>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut remaining = self.limit.unwrap_or(usize::MAX);
        let mut on_page = |mut jobs: Vec<(JobView, ClassAd)>| {
            jobs.truncate(remaining);
            remaining -= jobs.len();
            on_page(jobs).map(|()| remaining > 0)
        };
        match &mut self.source {
            JobSource::Log(file) => on_page(userlog::jobs(file, &self.filter)?).map(drop),
            JobSource::Queue(batch) => {
                let completed = left_in_queue(batch, &self.filter).await?;
                for (job, _) in &completed {
                    self.completed.count(&job.state);
                }
                on_page(completed)?;
                for_each_page(batch, &self.filter, on_page).await
            }
        }
    }

    fn title(&self) -> String {
        let now = Zoned::now();
        let now = now.strftime("%m/%d/%y %H:%M:%S");
        match &self.source {
            JobSource::Queue(batch) => {
                let address = address(&batch.url);
                format!("\n\n-- Schedd: {} : <{address}> @ {now}\n", hostname())
            }
            JobSource::Log(file) => format!("\n\n-- Userlog: {file} @ {now}\n"),
        }
    }

    async fn print_table(
        &mut self,
        args: &CondorArgs,
        table: Option<JobListing>,
    ) -> anyhow::Result<()> {
        let output = self.output;
        output.text(&self.title())?;
        let batches = match table {
            Some(table @ (JobListing::Jobs | JobListing::Running)) if args.has_option("dag") => {
                self.print_tree(table).await?
            }
            Some(table) => self.print_jobs(table).await?,
            None => self.count().await?,
        };
        if table.is_none() && !args.has_option("totals") {
            output.text(&batches.table(&self.dags, output))?;
        }
        if matches!(table, Some(JobListing::Running | JobListing::Idle)) && !args.has_option("dag")
        {
            return Ok(());
        }
        let gap = if args.has_option("totals") { "" } else { "\n" };
        let mut text = format!("{gap}Total for query: {} \n", batches.totals(&self.dags));
        if let JobSource::Queue(_) = self.source {
            let (user_name, mut user_totals, mut all_totals) =
                (user(), self.completed, self.completed);
            for cluster in self
                .clusters
                .iter()
                .filter(|c| !self.dags.is_dag(c.cluster))
            {
                all_totals.add(QueueTotals::from_cluster(cluster));
                if cluster.owner == user_name {
                    user_totals.add(QueueTotals::from_cluster(cluster));
                }
            }
            if self.filter.is_own_by_default {
                let _infallible = writeln!(text, "Total for {user_name}: {user_totals} ");
            }
            let _infallible = writeln!(text, "Total for all users: {all_totals}");
        }
        output.line(&text)
    }

    /// Counts the matching jobs. Whole clusters are counted without listing their jobs.
    async fn count(&mut self) -> anyhow::Result<Batches> {
        let output = self.output;
        let mut batches = Batches::default();
        if let JobSource::Queue(batch) = &mut self.source
            && self.filter.has_whole_clusters()
            && self.limit.is_none()
        {
            for cluster in self.filter.clusters(&self.clusters) {
                batches.add_cluster(cluster, output);
            }
            for (job, _) in left_in_queue(batch, &self.filter).await? {
                self.completed.count(&job.state);
                batches.add_job(&job, &self.clusters, output);
            }
            return Ok(batches);
        }
        let clusters = self.clusters.clone();
        self.each_page(|jobs| {
            for (job, _) in &jobs {
                batches.add_job(job, &clusters, output);
            }
            Ok(())
        })
        .await?;
        Ok(batches)
    }

    async fn print_jobs(&mut self, table: JobListing) -> anyhow::Result<Batches> {
        let output = self.output;
        output.line(table.header())?;
        let (mut batches, mut dates, now) =
            (Batches::default(), DateCache::default(), self.filter.now);
        self.each_page(|jobs| {
            let mut text = String::new();
            for (job, _) in &jobs {
                table.row(&mut text, job, now, &mut dates, output);
                batches.add_job(job, &[], output);
            }
            output.text(&text)
        })
        .await?;
        Ok(batches)
    }

    /// `-dag`: each node is listed below its DAG, with its name instead of its owner.
    async fn print_tree(&mut self, table: JobListing) -> anyhow::Result<Batches> {
        let output = self.output;
        let mut jobs = Vec::new();
        self.each_page(|page| {
            jobs.extend(page.into_iter().map(|(job, _)| job));
            Ok(())
        })
        .await?;
        let listed: BTreeSet<u32> = jobs.iter().map(|job| job.cluster).collect();
        let path = |job: &JobView| {
            let ancestry = self.dags.ancestry(job.cluster);
            let mut path: Vec<u32> = ancestry.filter(|id| listed.contains(id)).collect();
            path.reverse();
            path
        };
        jobs.sort_by_cached_key(path);
        let (mut batches, mut dates) = (Batches::default(), DateCache::default());
        let mut text = table.header().replace("OWNER      ", "OWNER/NODENAME") + "\n";
        for job in &jobs {
            let indent = " ".repeat(path(job).len().saturating_sub(1));
            let name = dags::node_name(job).map(|name| format!("{indent}|-{name}"));
            let label = format!("{:<17}", name.as_ref().unwrap_or(&job.owner));
            table.labelled_row(&mut text, job, &label, self.filter.now, &mut dates, output);
            batches.add_job(job, &[], output);
        }
        output.text(&text)?;
        Ok(batches)
    }

    /// `-factory`: the clusters with late materialization.
    async fn factories(&mut self, printer: Option<AdPrinter>) -> anyhow::Result<()> {
        let output = self.output;
        if printer.is_some() || !self.filter.has_whole_clusters() {
            let text = "-factory supports only cluster ids and owners, and prints only its table";
            return Err(BatchClientError::Usage(text.to_owned()).into());
        }
        let all = std::mem::take(&mut self.clusters);
        let clusters: Vec<&JobClusterView> = self.filter.clusters(&all).collect();
        let jobs = first_jobs(self.queue("-factory")?, &clusters, true).await?;
        let mut text = self.title()
            + " ID      OWNER            SUBMITTED  LIMIT PRESNT   RUN    IDLE   HOLD NEXTID MODE\n";
        for cluster in clusters {
            let job = jobs.binary_search_by_key(&cluster.cluster, |job| job.cluster);
            let spec = job.ok().and_then(|at| jobs[at].spec.as_deref());
            let limit = spec.and_then(|spec| spec.max_running);
            let waiting = cluster.unmaterialized();
            if waiting == 0 && limit.or_else(|| spec?.max_idle).is_none() {
                continue;
            }
            let idle = cluster.idle.saturating_sub(waiting);
            let _infallible = writeln!(
                text,
                "{:>4}.    {:<14} {:>11} {:>6} {:>6} {:>6} {idle:>6} {:>6} {:>6} {}",
                cluster.cluster,
                output.sanitize(&cluster.owner),
                date(cluster.submitted_at),
                limit.unwrap_or(cluster.total),
                idle + cluster.running + cluster.held,
                cluster.running,
                cluster.held,
                cluster.total.saturating_sub(waiting),
                if waiting == 0 { "Done" } else { "Norm" },
            );
        }
        output.text(&text)
    }

    async fn analyze(&mut self) -> anyhow::Result<()> {
        /// Each job costs a request and a match against all agents.
        const JOBS_MAX: usize = 200;
        let output = self.output;
        self.limit.get_or_insert(JOBS_MAX);
        let mut ids = Vec::new();
        self.each_page(|jobs| {
            let unfinished = jobs.iter().filter(|(job, _)| job.ended_at.is_none());
            ids.extend(unfinished.map(|(job, _)| JobId {
                cluster: job.cluster,
                proc: job.proc,
            }));
            Ok(())
        })
        .await?;
        let batch = self.queue("-analyze")?;
        for job in ids {
            let head = format!("{:03}.{:03}:  ", job.cluster, job.proc);
            let answer = batch.queue().why_job(ShowJobRequest { job }).await;
            let explanation = answer.map_err(|s| batch.call_error(&s))?.into_inner();
            output.line(&format!(
                "{head}{}",
                output.sanitize_lines(&explanation.lines.join("\n"))
            ))?;
        }
        Ok(())
    }
}
