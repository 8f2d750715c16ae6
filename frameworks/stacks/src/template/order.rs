//! The order of resources: each gets a level above those that it depends on.

use std::collections::BTreeMap;

use super::context::TemplateContext;
use crate::StackResourceKind;

/// Workloads need their team, quota, pools and buckets without saying so.
const fn floor(kind: StackResourceKind) -> u32 {
    match kind {
        StackResourceKind::Team | StackResourceKind::Quota => 0,
        StackResourceKind::Pool | StackResourceKind::Bucket => 1,
        StackResourceKind::App
        | StackResourceKind::Function
        | StackResourceKind::Job
        | StackResourceKind::Schedule => 2,
    }
}

#[derive(Default, Clone)]
struct Vertex {
    needs: Vec<usize>,
    needed_by: Vec<usize>,
    n_waiting: usize,
    level: u32,
    is_created: bool,
}

/// Sets the levels, and refuses cycles. What is not created only passes its dependencies on.
pub(super) fn assign(cx: &TemplateContext) {
    let (lines, mut resources) = (cx.lines.borrow(), cx.resources.borrow_mut());
    let ids: Vec<&str> = lines.keys().map(String::as_str).collect();
    let index = |id: &str| ids.binary_search(&id).ok();
    let mut graph = vec![Vertex::default(); ids.len()];
    for (from, to) in cx
        .edges
        .borrow()
        .iter()
        .filter_map(|(from, to)| index(from).zip(index(to)))
    {
        graph[from].needs.push(to);
        graph[from].n_waiting += 1;
        graph[to].needed_by.push(from);
    }
    for resource in resources.iter() {
        if let Some(at) = index(&resource.id) {
            (graph[at].level, graph[at].is_created) = (floor(resource.kind), true);
        }
    }
    let mut ready: Vec<usize> = (0..graph.len())
        .filter(|at| graph[*at].n_waiting == 0)
        .collect();
    while let Some(at) = ready.pop() {
        let above = graph[at].level + u32::from(graph[at].is_created);
        for next in std::mem::take(&mut graph[at].needed_by) {
            let vertex = &mut graph[next];
            (vertex.level, vertex.n_waiting) = (vertex.level.max(above), vertex.n_waiting - 1);
            ready.extend((vertex.n_waiting == 0).then_some(next));
        }
    }
    for resource in resources.iter_mut() {
        resource.level = index(&resource.id).map_or(0, |at| graph[at].level);
    }
    // Whatever still waits needs another that waits, so following those ends in a cycle.
    let mut seen = BTreeMap::new();
    for start in (0..graph.len()).filter(|at| graph[*at].n_waiting > 0) {
        let (mut at, mut path) = (start, Vec::new());
        while let std::collections::btree_map::Entry::Vacant(entry) = seen.entry(at) {
            entry.insert((start, path.len()));
            path.push(ids[at]);
            at = graph[at]
                .needs
                .iter()
                .copied()
                .find(|it| graph[*it].n_waiting > 0)
                .unwrap_or(at);
        }
        if let Some((_, from)) = seen.get(&at).filter(|(walk, _)| *walk == start) {
            cx.enter(ids[at]);
            let path = path[*from..].join(" -> ");
            cx.refuse(
                lines[ids[at]],
                format!(
                    "dependency cycle: {path:.800} -> {}; remove one reference",
                    ids[at]
                ),
            );
        }
    }
}
