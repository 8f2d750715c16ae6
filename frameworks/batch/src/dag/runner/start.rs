//! Builds the initial state of a run from the DAG, its settings and the results of earlier runs.

use std::collections::BTreeMap;
use std::path::Path;

use super::journal::DagJournalEntry;
use super::{DagRunOptions, NodeSubmission};
use crate::dag::manager::{DagAction, DagLimits, DagManager};
use crate::dag::{Dag, config, read, rescue};
use crate::internal::client::BatchClientError;

/// DAGMan's limit for each kind of script.
pub(crate) const SCRIPTS_MAX: usize = 20;

/// The initial state of a run.
pub(super) struct DagStartState {
    pub(super) manager: DagManager,
    pub(super) actions: Vec<DagAction>,
    /// The cluster of each node's latest submission.
    pub(super) clusters: BTreeMap<usize, u32>,
    /// Nodes whose cluster may have reached the queue.
    pub(super) in_flight: Vec<(usize, NodeSubmission)>,
    /// The number of the rescue file that it starts from; 0: none.
    pub(super) rescue_read: u32,
}

/// Replays the journal of an interrupted run.
pub(super) fn replay(
    args: &DagRunOptions,
    entries: Vec<DagJournalEntry>,
) -> anyhow::Result<DagStartState> {
    // The journal continues from the rescue file before the one that it wrote.
    let written = entries.iter().find_map(DagJournalEntry::rescue);
    let args = &DagRunOptions {
        rescue: args.rescue.or_else(|| {
            let exists = |n: &u32| Path::new(&rescue::name(&args.rescue_base(), *n)).exists();
            Some((1..written?).rfind(exists).unwrap_or(0))
        }),
        ..args.clone()
    };
    let (mut manager, rescue_read) = load_dag(args, !entries.is_empty())?;
    let names: BTreeMap<String, usize> = manager
        .graph
        .nodes
        .iter()
        .map(|node| node.name.clone())
        .zip(0..)
        .collect();
    let (mut clusters, mut unfinished_submissions, mut actions) =
        (BTreeMap::new(), BTreeMap::new(), Vec::new());
    for entry in entries {
        let (DagJournalEntry::Input(name, _)
        | DagJournalEntry::Submitted(name, _)
        | DagJournalEntry::Ended(name)) = &entry
        else {
            continue;
        };
        let Some(&node_index) = names.get(name) else {
            continue;
        };
        match entry {
            // The journal does not record whether a removal completed, so removals are repeated.
            DagJournalEntry::Input(_, input) => actions.extend(
                manager
                    .step(input(node_index))
                    .into_iter()
                    .filter(|action| matches!(action, DagAction::Remove(_))),
            ),
            DagJournalEntry::Submitted(_, submitted) => {
                clusters.insert(node_index, submitted.cluster);
                unfinished_submissions.insert(node_index, submitted);
            }
            DagJournalEntry::Ended(_) => {
                unfinished_submissions.remove(&node_index);
            }
            DagJournalEntry::Rescue(_) => {}
        }
    }
    let mut in_flight = Vec::new();
    for action in manager.pending() {
        match action {
            DagAction::Jobs(node_index) if unfinished_submissions.contains_key(&node_index) => {
                in_flight.push((node_index, unfinished_submissions[&node_index]))
            }
            action => actions.push(action),
        }
    }
    Ok(DagStartState {
        manager,
        actions,
        clusters,
        in_flight,
        rescue_read,
    })
}

/// The DAG's state before its journal is replayed, and the number of the rescue file that was
/// applied.
fn load_dag(args: &DagRunOptions, has_journal: bool) -> anyhow::Result<(DagManager, u32)> {
    let file = args.file.to_string_lossy().into_owned();
    let read_file = |path: &Path| {
        let bytes = std::fs::read(path)?;
        let text = allotment_types::text::decode_with_comments(&bytes, "#");
        text.map(std::borrow::Cow::into_owned)
            .map_err(std::io::Error::other)
    };
    let mut graph = read::read_all(&file, &args.also, &read_file)
        .map_err(|error| BatchClientError::Usage(error.to_string()))?;
    let file = args.rescue_base();
    // The journal of an interrupted run is based on the same rescue file.
    let number = args
        .rescue
        .or_else(|| rescue::latest(&file).filter(|_| !args.force || has_journal))
        .filter(|number| *number != 0);
    let saved = args
        .load_save
        .as_ref()
        .map(|name| rescue::save_point(&args.file, name).display().to_string());
    if let Some(name) = saved.or_else(|| Some(rescue::name(&file, number?))) {
        let text = crate::internal::client::files::read_text("the rescue file", Path::new(&name))?;
        rescue::apply(&mut graph, &text)
            .map_err(|problem| BatchClientError::Usage(format!("{name}, {problem}")))?;
    }
    let mut configured = DagLimits {
        pre: SCRIPTS_MAX,
        post: SCRIPTS_MAX,
        ..DagLimits::default()
    };
    for (name, value) in std::env::vars_os() {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        if let Some(setting) = name.strip_prefix("_CONDOR_DAGMAN_") {
            config::apply(&mut configured, &format!("DAGMAN_{setting} = {value}")).map_err(
                |problem| BatchClientError::Usage(format!("the variable {name}, {problem}")),
            )?;
        }
    }
    if let Some(name) = args.settings.as_ref().or(graph.config.as_ref()) {
        let text = read_file(Path::new(name)).map_err(|error| {
            BatchClientError::Usage(format!(
                "cannot read the configuration file {name}: {error}"
            ))
        })?;
        let ignored = config::apply(&mut configured, &text)
            .map_err(|problem| BatchClientError::Usage(format!("{name}, {problem}")))?;
        graph.warnings.extend(
            ignored
                .iter()
                .map(|other| format!("{name}: `{other}` has no effect")),
        );
    }
    let limits = DagLimits {
        jobs: args.max_jobs.unwrap_or(configured.jobs),
        idle: args.max_idle.unwrap_or(configured.idle),
        pre: args.max_pre.unwrap_or(configured.pre),
        post: args.max_post.unwrap_or(configured.post),
        always_post: args.always_run_post || (configured.always_post && !args.dont_always_run_post),
        ..configured
    };
    Ok((DagManager::new(graph, limits).0, number.unwrap_or(0)))
}

/// Validates a DAG without running it.
pub(crate) fn check(args: &DagRunOptions) -> anyhow::Result<Dag> {
    Ok(load_dag(args, false)?.0.graph)
}
