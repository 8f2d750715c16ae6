//! Agents as a list and as a map.

use std::cmp::Ordering;

use allotment_master::internal::core::rows::UiAgentRow;
use allotment_types::Fixed;
use serde_json::{Value, json};

use super::listing::{ListFilter, passes};

/// The maximum number of cells in the map. Beyond it, a cell represents several agents.
pub(super) const CELLS_MAX: usize = 600;

/// An agent's state in one word: its problem if it has one, otherwise the activity that operators
/// set.
pub(crate) fn state(agent: &UiAgentRow) -> &'static str {
    match (agent.state, agent.condition) {
        ("unreachable", _) => agent.state,
        (_, Some(condition)) => condition,
        ("registered", None) => agent.activity,
        (other, None) => other,
    }
}

/// The used fraction of the agent's most used resource.
fn load(agent: &UiAgentRow) -> f64 {
    let part = |used: Fixed, all: Fixed| used.as_f64() / all.as_f64().max(f64::EPSILON);
    let (used, all) = (agent.allocated, agent.total);
    part(used.cpus, all.cpus).max(part(used.mem, all.mem))
}

pub(super) fn by_name(a: &UiAgentRow, b: &UiAgentRow) -> Ordering {
    (&a.hostname, &a.id).cmp(&(&b.hostname, &b.id))
}

pub(super) fn matches(agent: &UiAgentRow, filter: &ListFilter) -> bool {
    let attributes = agent.attributes.join(" ");
    let fields = [
        agent.id.as_str(),
        &agent.hostname,
        state(agent),
        &attributes,
    ];
    passes(&filter.state, state(agent)) && filter.text.are_in(&fields)
}

pub(super) fn least_healthy<'a>(
    agents: impl Iterator<Item = &'a UiAgentRow>,
) -> Option<&'a UiAgentRow> {
    agents.min_by_key(|a| (a.state == "registered", a.activity == "active"))
}

pub(crate) fn list(agents: &[UiAgentRow], filter: &ListFilter) -> Value {
    let mut matched = Vec::from_iter(agents.iter().filter(|agent| matches(agent, filter)));
    filter.order(&mut matched, &|a, b| {
        let first = match filter.sort.as_str() {
            "fullest" => load(b).total_cmp(&load(a)),
            "emptiest" => load(a).total_cmp(&load(b)),
            _ => Ordering::Equal,
        };
        first.then_with(|| by_name(a, b))
    });
    filter.page(&matched, |agent| {
        json!({
            "id": agent.id.as_str(),
            "host": &*agent.hostname,
            "state": state(agent),
            "attributes": agent.attributes,
            "cpus": [agent.allocated.cpus.as_f64(), agent.total.cpus.as_f64()],
            "mem": [agent.allocated.mem.as_f64(), agent.total.mem.as_f64()],
            "tasks": agent.n_tasks,
        })
    })
}

/// All agents, sorted by name. A cell names the least healthy of the agents that it represents.
pub(crate) fn map(agents: &[UiAgentRow]) -> Value {
    let mut sorted: Vec<&UiAgentRow> = agents.iter().collect();
    sorted.sort_unstable_by(|a, b| by_name(a, b));
    let each = agents.len().div_ceil(CELLS_MAX).max(1);
    let cells = sorted.chunks(each).filter_map(|cell| {
        let worst = least_healthy(cell.iter().copied())?;
        let load = cell.iter().map(|agent| load(agent)).sum::<f64>() / cell.len() as f64;
        Some(json!({
            "id": worst.id.as_str(),
            "host": &*worst.hostname,
            "state": state(worst),
            "load": (load * 100.0).round() / 100.0,
        }))
    });
    json!({ "each": each, "cells": cells.collect::<Vec<_>>() })
}
