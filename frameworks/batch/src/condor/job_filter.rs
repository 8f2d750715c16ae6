//! Job selection for commands, with ads reduced to the attributes that a command needs.

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::{
    JobClusterView, JobId, JobSelection, JobView, ListHistoryRequest, ListJobsRequest,
};
use jiff::Timestamp;

use super::args::CondorArgs;
use super::print::{self, AdPrinter};
use crate::internal::client::QueueCalls as _;
use crate::internal::client::{BatchConnection, parse, user};
use crate::internal::core::job_ad;

/// The jobs that a command selects.
#[derive(Debug)]
pub(super) struct JobFilter {
    pub(super) selection: Option<JobSelection>,
    pub(super) owners: Vec<String>,
    pub(super) constraint: Option<AdExpression>,
    pub(super) now: i64,
    /// The command line selected nothing, so the user's own jobs are the default.
    pub(super) is_own_by_default: bool,
    /// The job states to select. Empty means any.
    states: Vec<String>,
    /// The attributes that are needed. `None` means all.
    names: Option<Vec<String>>,
}

impl JobFilter {
    /// Builds the filter from job ids and owners in the arguments and from `-constraint`. If there
    /// are none and `defaults_to_own_jobs` is set, selects the user's own jobs.
    pub(super) fn from_args(args: &CondorArgs, defaults_to_own_jobs: bool) -> anyhow::Result<Self> {
        let mut selection = JobSelection::default();
        let mut owners: Vec<String> = args
            .occurrences("submitter")
            .flat_map(|(_, values)| values.first().cloned())
            .collect();
        for word in &args.positional {
            match parse(word) {
                Ok((cluster, None)) => selection.clusters.push(cluster),
                Ok((cluster, Some(proc))) => selection.jobs.push(JobId { cluster, proc }),
                Err(_) => owners.push(word.clone()),
            }
        }
        let mut constraint = print::constraint(args)?;
        if defaults_to_own_jobs && !owners.is_empty() && selection != JobSelection::default() {
            let union = union(
                &std::mem::take(&mut selection),
                &std::mem::take(&mut owners),
            );
            let rest = constraint.map_or_else(|| "true".to_owned(), |rest| rest.to_string());
            constraint = Some(print::expression(&format!("({union}) && ({rest})"))?);
        }
        let named = selection != JobSelection::default();
        let all_users = ["allusers", "all", "global"]
            .iter()
            .any(|word| args.has_option(word));
        let is_own_by_default = defaults_to_own_jobs
            && !named
            && owners.is_empty()
            && constraint.is_none()
            && !all_users;
        if is_own_by_default {
            owners.push(user());
        }
        let states = [
            ("hold", "held"),
            ("held", "held"),
            ("run", "running"),
            ("running", "running"),
            ("idle", "idle"),
        ]
        .into_iter();
        Ok(Self {
            states: states
                .filter(|(word, _)| args.has_option(word))
                .map(|(_, state)| state.to_owned())
                .collect(),
            is_own_by_default,
            names: None,
            selection: named.then_some(selection),
            owners,
            constraint,
            now: Timestamp::now().as_second(),
        })
    }

    /// Restricts ads to the attributes that the constraint or this printer references.
    pub(super) fn limit_attributes(&mut self, printer: Option<&AdPrinter>) {
        let printed = printer.map_or_else(|| Some(Vec::new()), AdPrinter::names);
        self.names = printed
            .zip(print::referenced_attributes(&self.constraint))
            .map(|(a, b)| [a, b].concat());
    }

    /// Also keeps the attributes that these expressions reference. Call it after
    /// [`Self::limit_attributes`].
    pub(super) fn keep_attributes_of(&mut self, expressions: &[AdExpression]) {
        let both = self
            .names
            .take()
            .zip(print::referenced_attributes(expressions));
        self.names = both.map(|(a, b)| [a, b].concat());
    }

    /// Whether the job ids include this one.
    pub(super) fn names(&self, cluster: u32, proc: u32) -> bool {
        self.selection.as_ref().is_none_or(|selection| {
            selection.clusters.contains(&cluster)
                || selection.jobs.contains(&JobId { cluster, proc })
        })
    }

    pub(super) fn has_state(&self, state: &str) -> bool {
        self.states.is_empty() || self.states.iter().any(|one| one == state)
    }

    /// Whether the filter selects only whole clusters.
    pub(super) fn has_whole_clusters(&self) -> bool {
        self.constraint.is_none()
            && self.states.is_empty()
            && self.selection.as_ref().is_none_or(|s| s.jobs.is_empty())
    }

    /// The clusters that the ids and owners select. See [`Self::has_whole_clusters`].
    pub(super) fn clusters<'a>(
        &self,
        all: &'a [JobClusterView],
    ) -> impl Iterator<Item = &'a JobClusterView> {
        all.iter()
            .filter(|cluster| self.names(cluster.cluster, 0) && self.has_owner(&cluster.owner))
    }

    fn has_owner(&self, owner: &String) -> bool {
        self.owners.is_empty() || self.owners.contains(owner)
    }

    pub(super) fn is_true(&self, expression: &AdExpression, ad: &ClassAd) -> bool {
        let environment = AdEnvironment {
            now: self.now,
            ..AdEnvironment::default()
        };
        expression.evaluate(ad, None, &environment).as_bool() == Some(true)
    }

    fn needs_descriptions(&self) -> bool {
        let is_brief = |name: &String| {
            job_ad::SUMMARY_ATTRIBUTES
                .iter()
                .any(|brief| brief.eq_ignore_ascii_case(name))
        };
        self.names
            .as_ref()
            .is_none_or(|names| !names.iter().all(is_brief))
    }

    pub(super) fn matches(&self, view: &JobView, ad: &ClassAd) -> bool {
        self.has_owner(&view.owner) && self.constraint.iter().all(|one| self.is_true(one, ad))
    }

    #[expect(clippy::cast_precision_loss, reason = "seconds")]
    pub(super) fn ad(&self, view: &JobView) -> ClassAd {
        match self.names.as_deref() {
            Some([]) => ClassAd::default(),
            Some(names) => job_ad::partial_from_view(view, self.now as f64, names),
            None => job_ad::from_view(view, self.now as f64),
        }
    }
}

/// An expression for the jobs that have one of these ids or owners.
fn union(ids: &JobSelection, owners: &[String]) -> String {
    let clusters = ids.clusters.iter().map(|id| format!("ClusterId == {id}"));
    let jobs = ids.jobs.iter();
    let jobs = jobs.map(|id| format!("ClusterId == {} && ProcId == {}", id.cluster, id.proc));
    let owners = owners
        .iter()
        .map(|name| format!("Owner == {}", AdValue::Text(name.as_str().into())));
    clusters
        .chain(jobs)
        .chain(owners)
        .collect::<Vec<_>>()
        .join(" || ")
}

/// Passes unfinished jobs and their ads to `on_page`, a page at a time, until it returns `false`.
pub(super) async fn for_each_page(
    batch: &mut BatchConnection,
    job_filter: &JobFilter,
    mut on_page: impl FnMut(Vec<(JobView, ClassAd)>) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut request = ListJobsRequest {
        selection: job_filter.selection.clone(),
        whole: Some(job_filter.needs_descriptions()),
        states: job_filter.states.clone(),
        // A small first page returns quickly.
        limit: Some(200),
        ..ListJobsRequest::default()
    };
    let fetch_page = |request: &ListJobsRequest| {
        let (mut client, request) = (batch.queue(), request.clone());
        tokio::spawn(async move { client.list_jobs(request).await })
    };
    let mut next = Some(fetch_page(&request));
    while let Some(answer) = next {
        let page = answer
            .await?
            .map_err(|s| batch.call_error(&s))?
            .into_inner();
        request.after = page.jobs.last().map(|job| JobId {
            cluster: job.cluster,
            proc: job.proc,
        });
        request.limit = None;
        // Fetch the next page while this one is processed.
        next = page.more.then(|| fetch_page(&request));
        tokio::task::yield_now().await;
        let ads = page.jobs.into_iter().map(|view| {
            let ad = job_filter.ad(&view);
            (view, ad)
        });
        let ads = ads
            .filter(|(view, ad)| job_filter.matches(view, ad))
            .collect();
        if !on_page(ads)? {
            break;
        }
    }
    Ok(())
}

/// The first unfinished job of each cluster; with its description if `with_details`.
pub(super) async fn first_jobs(
    batch: &mut BatchConnection,
    clusters: &[&JobClusterView],
    with_details: bool,
) -> anyhow::Result<Vec<JobView>> {
    /// The most jobs that the queue returns at once.
    const PAGE: usize = 2000;
    let mut found = Vec::new();
    let mut rest = clusters;
    while let Some(chunk) = rest.chunks(PAGE).next() {
        let jobs = chunk.iter().map(|cluster| JobId {
            cluster: cluster.cluster,
            proc: cluster.first(),
        });
        let request = ListJobsRequest {
            selection: Some(JobSelection {
                jobs: jobs.collect(),
                ..JobSelection::default()
            }),
            whole: Some(with_details),
            ..ListJobsRequest::default()
        };
        let answer = batch.queue().list_jobs(request).await;
        let page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
        let n_read = match page.jobs.last().filter(|_| page.more) {
            Some(last) => chunk.partition_point(|cluster| cluster.cluster <= last.cluster),
            None => chunk.len(),
        };
        rest = &rest[n_read..];
        found.extend(page.jobs);
    }
    Ok(found)
}

/// Completed jobs that are left in the queue (`leave_in_queue`, `-spool`).
pub(super) async fn left_in_queue(
    batch: &mut BatchConnection,
    job_filter: &JobFilter,
) -> anyhow::Result<Vec<(JobView, ClassAd)>> {
    let mut request = ListHistoryRequest {
        selection: job_filter.selection.clone(),
        whole: Some(true),
        left: Some(true),
        ..ListHistoryRequest::default()
    };
    let (mut left, mut more) = (Vec::new(), job_filter.states.is_empty());
    while more {
        let answer = batch.queue().list_history(request.clone()).await;
        let page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
        (request.before, more) = (page.next_before, page.more);
        for view in page.jobs {
            let ad = job_filter.ad(&view);
            if job_filter.matches(&view, &ad)
                && job_ad::is_left_in_queue(&view, job_filter.now as f64)
            {
                left.push((view, ad));
            }
        }
    }
    left.sort_by_key(|(job, _)| (job.cluster, job.proc));
    Ok(left)
}

/// The selected job that finished most recently.
pub(super) async fn last_finished(
    batch: &mut BatchConnection,
    selection: JobSelection,
) -> anyhow::Result<Option<JobView>> {
    let request = ListHistoryRequest {
        selection: Some(selection),
        whole: Some(true),
        limit: Some(1),
        ..ListHistoryRequest::default()
    };
    let answer = batch.queue().list_history(request).await;
    Ok(answer
        .map_err(|s| batch.call_error(&s))?
        .into_inner()
        .jobs
        .pop())
}
