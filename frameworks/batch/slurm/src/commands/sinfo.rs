//! `sinfo`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::rc::Rc;

use crate::args::{Options, OptionsEnd, own_variable};
use crate::listing::format::{self, Format};
use crate::listing::node_fields::{FIELDS, NodeGroup, SUMS};
use crate::listing::nodes::{self, ClusterNode, NodeState};
use crate::{Invocation, SlurmError, hostlist, times};

const OPTIONS: &str = "all|a cluster= clusters|M= dead|d exact|e federation Format|O= format|o= hide \
    json list-reasons|R local long|l noconvert Node|N nodes|n= noheader|h partition|p= responding|r \
    sort|S= states|t= summarize|s verbose|v";
const VARIABLES: &str = "SINFO_PARTITION=partition SINFO_SORT=sort";

fn read_format(options: &Options, widths: (usize, usize)) -> Result<Format<NodeGroup>, SlurmError> {
    if let Some(text) = options.get("Format") {
        return Format::long(text, FIELDS);
    }
    let (partition, node) = (widths.0.max(9), widths.1.max(8));
    let preset = match (
        options.last_of(&["Node", "summarize", "list-reasons"]),
        options.has("long"),
    ) {
        (Some("summarize"), _) => format!("%{partition}P %.5a %.10l %.16F %N"),
        (Some("list-reasons"), _) => "%20E %9u %19H %N".to_owned(),
        (Some(_), false) => format!("%{}N %.6D %.{partition}P %6t", node + 1),
        (Some(_), true) => format!(
            "%{}N %.6D %.{partition}P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E",
            node + 1
        ),
        (None, true) => format!("%{partition}P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N"),
        (None, false) => own_variable("SINFO_FORMAT")
            .unwrap_or_else(|| format!("%{partition}P %.5a %.10l %.6D %.6t %N")),
    };
    Format::short(options.get("format").unwrap_or(&preset), FIELDS)
}

fn has_state(node: &ClusterNode, name: &str) -> bool {
    let (name, (long, short)) = (name.to_ascii_lowercase(), node.state.names());
    [long, short]
        .iter()
        .any(|it| it.trim_end_matches(['*', '~']) == name)
        || name == "all"
        || (name == "drain" && node.state == NodeState::Draining)
        || (name.starts_with("alloc") && node.state == NodeState::Mixed)
}

fn select(
    mut nodes: Vec<Rc<ClusterNode>>,
    options: &Options,
) -> Result<Vec<Rc<ClusterNode>>, SlurmError> {
    let hosts = options.value("nodes", "a list such as n[1-3],m", hostlist::expand)?;
    let states = options.list(&["states"]);
    nodes.retain(|node| {
        let is_down = node.state == NodeState::Down;
        hosts
            .as_ref()
            .is_none_or(|all| all.iter().any(|it| hostlist::is_same_host(it, &node.name)))
            && (states.is_empty() || states.iter().any(|state| has_state(node, state)))
            && !options.has(if is_down { "responding" } else { "dead" })
            && (!options.has("list-reasons") || node.reason.is_some())
    });
    Ok(nodes)
}

/// Puts the nodes that would have equal lines into one.
fn merge(groups: Vec<NodeGroup>, format: &Format<NodeGroup>) -> Vec<NodeGroup> {
    let (mut merged, mut positions) = (Vec::<NodeGroup>::new(), BTreeMap::new());
    for group in groups {
        let columns = format
            .columns
            .iter()
            .filter(|it| !SUMS.contains(it.field.0));
        let key = Vec::from_iter(columns.map(|it| (it.field.3)(&group)));
        let position = *positions.entry(key).or_insert(merged.len());
        match merged.get_mut(position) {
            Some(line) => line.nodes.extend(group.nodes),
            None => merged.push(group),
        }
    }
    for line in &mut merged {
        line.nodes
            .sort_by_cached_key(|node| (hostlist::sort_key(&node.name), Rc::as_ptr(node)));
        line.nodes.dedup_by(|a, b| Rc::ptr_eq(a, b));
    }
    merged
}

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let mut options = Options::parse(arguments, &[OPTIONS], OptionsEnd::Dashes)?;
    if invocation.answers_itself(&options, &[OPTIONS])? {
        return Ok(0);
    }
    options.add_defaults(VARIABLES, own_variable);
    options.check_cluster()?;
    let (mut partitions, all) = nodes::list(&*invocation.pool()?).await?;
    let wanted = options.list(&["partition"]);
    partitions.retain(|name| wanted.is_empty() || wanted.contains(name));
    let widths = (
        partitions
            .iter()
            .map(|name| name.len() + 1)
            .max()
            .unwrap_or(0),
        all.iter().map(|node| node.name.len()).max().unwrap_or(0),
    );
    let (format, nodes) = (read_format(&options, widths)?, select(all, &options)?);
    if options.has("json") {
        let nodes = Vec::from_iter(nodes.iter().map(|node| {
            serde_json::json!({
                "name": node.name,
                "state": node.state.names().0,
                "partitions": node.partitions,
                "cpus": node.kind.amount("cpus"),
                "alloc_cpus": node.allocated("cpus"),
                "real_memory": node.kind.amount("mem"),
                "alloc_memory": node.allocated("mem"),
                "features": node.features(),
                "gres": node.gres(|name| node.kind.amount(name)),
            })
        }));
        return invocation
            .output
            .line(&serde_json::json!({ "nodes": nodes }).to_string())
            .map(|()| 0);
    }
    let mut groups = Vec::new();
    for partition in &partitions {
        let mut own = Vec::from_iter(
            nodes
                .iter()
                .filter(|node| node.partitions.contains(partition)),
        );
        own.sort_by_key(|node| node.state);
        let is_listed = own.is_empty() && options.last_of(&["Node", "list-reasons"]).is_none();
        let lines = own
            .into_iter()
            .map(|node| vec![node.clone()])
            .chain(is_listed.then(Vec::new));
        groups.extend(lines.map(|nodes| NodeGroup {
            partition: partition.clone(),
            nodes,
        }));
    }
    match options.has("Node") {
        true => format::sort(&mut groups, "N", FIELDS)?,
        false => groups = merge(groups, &format),
    }
    format::sort(&mut groups, options.get("sort").unwrap_or_default(), FIELDS)?;
    let mut start = String::new();
    if !options.has("noheader") {
        start.extend(options.has("long").then(times::heading));
        start += &format.header();
    }
    format.print(invocation.output, start, &groups).map(|()| 0)
}
