//! The map of agents: each team's part of one resource, and the held and stranded room.

use std::collections::BTreeMap;

use allotment_master::internal::core::rows::{AgentOccupancy, CpuMemSize};
use allotment_security::Caller;
use allotment_types::Fixed;
use serde::Serialize;
use serde_json::{Value, json};

use super::agents::{self, CELLS_MAX};
use super::can_view_role;
use super::listing::ListFilter;

/// The resources that a map can show, in the order of the master's amounts.
pub(crate) const RESOURCES: [&str; 3] = ["cpus", "mem", "gpus"];
/// The number of colours.
const TEAMS_MAX: usize = 6;

/// The parts of one resource on some agents. They add up to `total`, with the free part.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
struct RoomParts {
    total: f64,
    /// In the order of the map's teams.
    teams: [f64; TEAMS_MAX],
    /// Of smaller teams, of those that the caller may not view, and of executors.
    others: f64,
    held: f64,
    stranded: f64,
}

impl RoomParts {
    fn add(
        &mut self,
        room: &AgentOccupancy,
        at: usize,
        smallest: Option<CpuMemSize>,
        place: impl Fn(&str) -> Option<usize>,
    ) {
        let mut others = room.allocated[at];
        for (role, amounts) in &room.roles {
            if let Some(team) = place(role.as_str()) {
                self.teams[team] += amounts[at].as_f64();
                others = others.saturating_sub(amounts[at]);
            }
        }
        let unallocated = |at: usize| room.total[at].saturating_sub(room.allocated[at]);
        let free = |at: usize| unallocated(at).saturating_sub(room.held[at]);
        self.total += room.total[at].as_f64();
        self.others += others.as_f64();
        self.held += unallocated(at).min(room.held[at]).as_f64();
        if smallest.is_some_and(|size| unallocated(0) < size.cpus || unallocated(1) < size.mem) {
            self.stranded += free(at).as_f64();
        }
    }
}

fn team_of(role: &str) -> &str {
    role.split('/').next().unwrap_or(role)
}

/// The largest teams that the caller may view, by name, so that their colours stay.
fn largest_teams<'a>(rooms: &'a [AgentOccupancy], at: usize, caller: &Caller) -> Vec<&'a str> {
    let mut sums: BTreeMap<&str, Fixed> = BTreeMap::new();
    for (role, amounts) in rooms.iter().flat_map(|room| &room.roles) {
        if can_view_role(caller, role.as_str()) {
            let sum = sums.entry(team_of(role.as_str())).or_default();
            *sum = sum.saturating_add(amounts[at]);
        }
    }
    let mut teams = Vec::from_iter(sums.keys().copied());
    teams.sort_by_key(|team| std::cmp::Reverse(sums[team]));
    teams.truncate(TEAMS_MAX);
    teams.sort_unstable();
    teams
}

/// The map of `RESOURCES[at]`. Free room is stranded if the rest of its agent fits neither the
/// smallest running task nor any of the `waiting` ones.
pub(crate) fn map(
    rooms: &[AgentOccupancy],
    at: usize,
    waiting: impl Iterator<Item = CpuMemSize>,
    (caller, filter): (&Caller, &ListFilter),
) -> Value {
    let sizes = rooms
        .iter()
        .filter_map(|room| room.smallest_task)
        .chain(waiting);
    let (smallest, teams) = (
        sizes.reduce(CpuMemSize::least),
        largest_teams(rooms, at, caller),
    );
    let place = |role: &str| {
        teams
            .binary_search(&team_of(role))
            .ok()
            .filter(|_| can_view_role(caller, role))
    };
    let parts = |rooms: &[&AgentOccupancy]| {
        let mut parts = RoomParts::default();
        rooms
            .iter()
            .for_each(|room| parts.add(room, at, smallest, place));
        parts
    };
    let mut shown = Vec::from_iter(
        rooms
            .iter()
            .filter(|room| !room.total[at].is_zero() && agents::matches(&room.agent, filter)),
    );
    shown.sort_unstable_by(|a, b| agents::by_name(&a.agent, &b.agent));
    let each = shown.len().div_ceil(CELLS_MAX).max(1);
    let cells = shown.chunks(each).filter_map(|cell| {
        let worst = agents::least_healthy(cell.iter().map(|room| &room.agent))?;
        Some(json!({
            "id": worst.id.as_str(),
            "host": &*worst.hostname,
            "state": agents::state(worst),
            "parts": parts(cell),
        }))
    });
    json!({ "each": each, "agents": shown.len(), "teams": teams, "all": parts(&shown), "cells": Vec::from_iter(cells) })
}
