//! `condor_q`: unfinished jobs as tables, ads and attributes.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::ExitCode;

use allotment_classads::Ad;
use allotment_proto::allot::{JobClusterView, JobId, JobView, ListClustersRequest, ShowJobRequest};
use jiff::Zoned;

use super::batches::{Batches, Totals};
use super::chosen::{Chosen, first_jobs, left, pages};
use super::config_val::address;
use super::dags::{self, Dags};
use super::print::Printer;
use super::tables::{Dates, Table, date};
use super::userlog;
use super::words::{Takes, Words};
use super::{Pool, hostname};
use crate::client::{Batch, Failure, Output, user};

/// The options of `condor_q`, in addition to those of [`Printer`].
pub(super) const OPTIONS: &[(&str, Takes)] = &[
    ("constraint", Takes::Words(1)),
    ("allusers", Takes::Nothing),
    ("all", Takes::Nothing),
    ("nobatch", Takes::Nothing),
    ("batch", Takes::Nothing),
    ("hold", Takes::Nothing),
    ("held", Takes::Nothing),
    ("run", Takes::Nothing),
    ("running", Takes::Nothing),
    ("idle", Takes::Nothing),
    ("currentrun", Takes::Nothing),
    ("analyze", Takes::Nothing),
    ("better-analyze", Takes::Nothing),
    ("totals", Takes::Nothing),
    ("submitter", Takes::Words(1)),
    ("stream-results", Takes::Nothing),
    ("global", Takes::Nothing),
    ("dag", Takes::Nothing),
    ("wide", Takes::Nothing),
    ("factory", Takes::Nothing),
    ("userlog", Takes::Words(1)),
];

/// Where the jobs come from.
#[expect(clippy::large_enum_variant, reason = "there is one per command")]
enum Source<'a> {
    Queue(Batch),
    Log(&'a str),
}

struct Query<'a> {
    output: &'a dyn Output,
    source: Source<'a>,
    chosen: Chosen,
    limit: Option<usize>,
    /// The clusters with unfinished jobs. Empty if the output does not need them.
    clusters: Vec<JobClusterView>,
    dags: Dags,
    /// The matching jobs that are completed but still in the queue.
    completed: Totals,
}

pub(super) async fn run(
    ctx: &dyn Pool,
    output: &dyn Output,
    words: &Words,
) -> anyhow::Result<ExitCode> {
    let mut chosen = Chosen::of(words, true)?;
    let printer = Printer::of(words, chosen.now);
    chosen.narrow(printer.as_ref());
    let table = table(words);
    let is_batched = printer.is_none() && table.is_none() && !words.has("totals");
    let mut query = Query {
        output,
        source: match words.value("userlog") {
            Some(file) => Source::Log(file),
            None => Source::Queue(ctx.connect().await?),
        },
        chosen,
        limit: words.number("limit")?,
        clusters: Vec::new(),
        dags: Dags::default(),
        completed: Totals::default(),
    };
    if words.has("analyze") || words.has("better-analyze") {
        query.analyze().await?;
        return Ok(ExitCode::SUCCESS);
    }
    if printer.is_none() || words.has("dag") || words.has("factory") {
        query.load_clusters().await?;
    }
    if let Some(selection) = &mut query.chosen.selection
        && (is_batched || words.has("dag"))
    {
        query.dags.add_nodes(selection);
    }
    if words.has("factory") {
        query.factories(printer).await?;
    } else if let Some(mut printer) = printer {
        let print = |jobs: Vec<(JobView, Ad)>| {
            printer.print(
                output,
                &jobs.into_iter().map(|(_, ad)| ad).collect::<Vec<_>>(),
            )
        };
        query.each_page(print).await?;
        printer.end(output)?;
    } else {
        query.print_table(words, table).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The table with one line for each job that the options ask for.
fn table(words: &Words) -> Option<Table> {
    let tables = [
        ("hold", Table::Held),
        ("held", Table::Held),
        ("run", Table::Running),
        ("running", Table::Running),
        ("idle", Table::Idle),
        ("nobatch", Table::Jobs),
    ];
    let found = tables.into_iter().find(|(option, _)| words.has(option));
    let table = found.map(|(_, table)| table);
    table.filter(|_| !words.has("totals") && !words.has("batch"))
}

impl Query<'_> {
    fn queue(&mut self, option: &str) -> Result<&mut Batch, Failure> {
        match &mut self.source {
            Source::Queue(batch) => Ok(batch),
            Source::Log(_) => Err(Failure::Usage(format!(
                "{option} needs the queue and cannot be combined with -userlog"
            ))),
        }
    }

    async fn load_clusters(&mut self) -> anyhow::Result<()> {
        if let Source::Queue(batch) = &mut self.source {
            let answer = batch.client.list_clusters(ListClustersRequest {}).await;
            self.clusters = answer.map_err(|s| batch.refused(&s))?.into_inner().clusters;
            self.dags = Dags::load(batch, &self.clusters).await?;
        }
        Ok(())
    }

    /// Passes the matching jobs to `take`, up to the limit.
    async fn each_page(
        &mut self,
        mut take: impl FnMut(Vec<(JobView, Ad)>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut room = self.limit.unwrap_or(usize::MAX);
        let mut take = |mut jobs: Vec<(JobView, Ad)>| {
            jobs.truncate(room);
            room -= jobs.len();
            take(jobs).map(|()| room > 0)
        };
        match &mut self.source {
            Source::Log(file) => take(userlog::jobs(file, &self.chosen)?).map(drop),
            Source::Queue(batch) => {
                let left = left(batch, &self.chosen).await?;
                for (job, _) in &left {
                    self.completed.count(&job.state);
                }
                take(left)?;
                pages(batch, &self.chosen, take).await
            }
        }
    }

    fn title(&self) -> String {
        let now = Zoned::now();
        let now = now.strftime("%m/%d/%y %H:%M:%S");
        match &self.source {
            Source::Queue(batch) => {
                let address = address(&batch.url);
                format!("\n\n-- Schedd: {} : <{address}> @ {now}\n", hostname())
            }
            Source::Log(file) => format!("\n\n-- Userlog: {file} @ {now}\n"),
        }
    }

    async fn print_table(&mut self, words: &Words, table: Option<Table>) -> anyhow::Result<()> {
        let output = self.output;
        output.text(&self.title())?;
        let batches = match table {
            Some(table @ (Table::Jobs | Table::Running)) if words.has("dag") => {
                self.print_tree(table).await?
            }
            Some(table) => self.print_jobs(table).await?,
            None => self.count().await?,
        };
        if table.is_none() && !words.has("totals") {
            output.text(&batches.table(&self.dags, output))?;
        }
        if matches!(table, Some(Table::Running | Table::Idle)) && !words.has("dag") {
            return Ok(());
        }
        let gap = if words.has("totals") { "" } else { "\n" };
        let mut text = format!("{gap}Total for query: {} \n", batches.totals(&self.dags));
        if let Source::Queue(_) = self.source {
            let (me, mut own, mut all) = (user(), self.completed, self.completed);
            for cluster in self
                .clusters
                .iter()
                .filter(|c| !self.dags.is_dag(c.cluster))
            {
                all.add(Totals::of(cluster));
                if cluster.owner == me {
                    own.add(Totals::of(cluster));
                }
            }
            if self.chosen.is_own_by_default {
                let _infallible = writeln!(text, "Total for {me}: {own} ");
            }
            let _infallible = writeln!(text, "Total for all users: {all}");
        }
        output.line(&text)
    }

    /// Counts the matching jobs. Whole clusters are counted without listing their jobs.
    async fn count(&mut self) -> anyhow::Result<Batches> {
        let output = self.output;
        let mut batches = Batches::default();
        if let Source::Queue(batch) = &mut self.source
            && self.chosen.has_whole_clusters()
            && self.limit.is_none()
        {
            for cluster in self.chosen.clusters(&self.clusters) {
                batches.add_cluster(cluster, output);
            }
            for (job, _) in left(batch, &self.chosen).await? {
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

    async fn print_jobs(&mut self, table: Table) -> anyhow::Result<Batches> {
        let output = self.output;
        output.line(table.header())?;
        let (mut batches, mut dates, now) = (Batches::default(), Dates::default(), self.chosen.now);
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
    async fn print_tree(&mut self, table: Table) -> anyhow::Result<Batches> {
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
        let (mut batches, mut dates) = (Batches::default(), Dates::default());
        let mut text = table.header().replace("OWNER      ", "OWNER/NODENAME") + "\n";
        for job in &jobs {
            let indent = " ".repeat(path(job).len().saturating_sub(1));
            let name = dags::node_name(job).map(|name| format!("{indent}|-{name}"));
            let label = format!("{:<17}", name.as_ref().unwrap_or(&job.owner));
            table.labelled_row(&mut text, job, &label, self.chosen.now, &mut dates, output);
            batches.add_job(job, &[], output);
        }
        output.text(&text)?;
        Ok(batches)
    }

    /// `-factory`: the clusters with late materialization.
    async fn factories(&mut self, printer: Option<Printer>) -> anyhow::Result<()> {
        let output = self.output;
        if printer.is_some() || !self.chosen.has_whole_clusters() {
            let text = "-factory supports only cluster ids and owners, and prints only its table";
            return Err(Failure::Usage(text.to_owned()).into());
        }
        let all = std::mem::take(&mut self.clusters);
        let clusters: Vec<&JobClusterView> = self.chosen.clusters(&all).collect();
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
                output.readable(&cluster.owner),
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
            let answer = batch.client.why_job(ShowJobRequest { job }).await;
            let why = answer.map_err(|s| batch.refused(&s))?.into_inner();
            output.line(&format!("{head}{}", output.lines(&why.lines.join("\n"))))?;
        }
        Ok(())
    }
}
