//! Builds the initial state of a run from the DAG, its settings and the results of earlier runs.

use std::collections::BTreeMap;
use std::path::Path;

use super::journal::Entry;
use super::{Args, Submitted};
use crate::client::Failure;
use crate::dag::manager::{Limits, Manager, Order};
use crate::dag::{Graph, config, read, rescue};

/// DAGMan's limit for each kind of script.
pub(crate) const SCRIPTS_MAX: usize = 20;

/// The initial state of a run.
pub(super) struct Start {
    pub(super) manager: Manager,
    pub(super) orders: Vec<Order>,
    /// The cluster of each node's latest submission.
    pub(super) clusters: BTreeMap<usize, u32>,
    /// Nodes whose cluster may have reached the queue.
    pub(super) under_way: Vec<(usize, Submitted)>,
    /// The number of the rescue file that it starts from; 0: none.
    pub(super) rescue_read: u32,
}

/// Replays the journal of an interrupted run.
pub(super) fn replayed(args: &Args, entries: Vec<Entry>) -> anyhow::Result<Start> {
    // The journal continues from the rescue file before the one that it wrote.
    let written = entries.iter().find_map(Entry::rescue);
    let args = &Args {
        rescue: args.rescue.or_else(|| {
            let exists = |n: &u32| Path::new(&rescue::name(&args.rescue_base(), *n)).exists();
            Some((1..written?).rfind(exists).unwrap_or(0))
        }),
        ..args.clone()
    };
    let (mut manager, rescue_read) = prepared(args, !entries.is_empty())?;
    let names: BTreeMap<String, usize> = manager
        .graph
        .nodes
        .iter()
        .map(|node| node.name.clone())
        .zip(0..)
        .collect();
    let (mut clusters, mut open, mut orders) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    for entry in entries {
        let (Entry::Input(name, _) | Entry::Submitted(name, _) | Entry::Ended(name)) = &entry
        else {
            continue;
        };
        let Some(&at) = names.get(name) else {
            continue;
        };
        match entry {
            // The journal does not record whether a removal completed, so removals are repeated.
            Entry::Input(_, input) => orders.extend(
                manager
                    .take(input(at))
                    .into_iter()
                    .filter(|order| matches!(order, Order::Remove(_))),
            ),
            Entry::Submitted(_, submitted) => {
                clusters.insert(at, submitted.cluster);
                open.insert(at, submitted);
            }
            Entry::Ended(_) => {
                open.remove(&at);
            }
            Entry::Rescue(_) => {}
        }
    }
    let mut under_way = Vec::new();
    for order in manager.pending() {
        match order {
            Order::Jobs(at) if open.contains_key(&at) => under_way.push((at, open[&at])),
            order => orders.push(order),
        }
    }
    Ok(Start {
        manager,
        orders,
        clusters,
        under_way,
        rescue_read,
    })
}

/// The DAG before its journal, and the number of the rescue file that was applied.
fn prepared(args: &Args, has_journal: bool) -> anyhow::Result<(Manager, u32)> {
    let file = args.file.to_string_lossy().into_owned();
    let read_file = |path: &Path| {
        let bytes = std::fs::read(path)?;
        let text = allotment_types::text::decode_with_comments(&bytes, "#");
        text.map(std::borrow::Cow::into_owned)
            .map_err(std::io::Error::other)
    };
    let mut graph = read::read_all(&file, &args.also, &read_file)
        .map_err(|error| Failure::Usage(error.to_string()))?;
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
        let text = crate::client::files::text("the rescue file", Path::new(&name))?;
        rescue::apply(&mut graph, &text)
            .map_err(|problem| Failure::Usage(format!("{name}, {problem}")))?;
    }
    let mut set = Limits {
        pre: SCRIPTS_MAX,
        post: SCRIPTS_MAX,
        ..Limits::default()
    };
    for (name, value) in std::env::vars_os() {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        if let Some(setting) = name.strip_prefix("_CONDOR_DAGMAN_") {
            config::apply(&mut set, &format!("DAGMAN_{setting} = {value}"))
                .map_err(|problem| Failure::Usage(format!("the variable {name}, {problem}")))?;
        }
    }
    if let Some(name) = args.settings.as_ref().or(graph.config.as_ref()) {
        let text = read_file(Path::new(name)).map_err(|error| {
            Failure::Usage(format!(
                "cannot read the configuration file {name}: {error}"
            ))
        })?;
        let others = config::apply(&mut set, &text)
            .map_err(|problem| Failure::Usage(format!("{name}, {problem}")))?;
        graph.warnings.extend(
            others
                .iter()
                .map(|other| format!("{name}: `{other}` has no effect")),
        );
    }
    let limits = Limits {
        jobs: args.max_jobs.unwrap_or(set.jobs),
        idle: args.max_idle.unwrap_or(set.idle),
        pre: args.max_pre.unwrap_or(set.pre),
        post: args.max_post.unwrap_or(set.post),
        always_post: args.always_run_post || (set.always_post && !args.dont_always_run_post),
        ..set
    };
    Ok((Manager::new(graph, limits).0, number.unwrap_or(0)))
}

/// Validates a DAG without running it.
pub(crate) fn check(args: &Args) -> anyhow::Result<Graph> {
    Ok(prepared(args, false)?.0.graph)
}
