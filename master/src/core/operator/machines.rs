//! Mesos' maintenance schedule, which names machines instead of agents.
//!
//! A machine's window becomes the maintenance window of its agents, and a machine that is down has
//! its agents drained. Unlike in Mesos the agents stay connected, so they keep their ids and volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use allotment_allocator::Unavailability;
use allotment_proto::mesos::maintenance::cluster_status::DrainingMachine;
use allotment_proto::mesos::maintenance::{ClusterStatus, Schedule, Window};
use allotment_proto::mesos::{self, MachineId};
use allotment_types::{AgentId, Timestamp};
use prost::Message as _;

use super::super::MasterCore;
use super::super::agents::agent::MasterAgent;
use super::super::io::{MasterReply, MasterRequestError};
use super::super::offers::inverse::unavailability_to_wire;
use super::super::registry::{MachinesRecord, RegistryRecord};
use super::super::text::truncated;
use super::maintenance::{Activity, DURATION_MAX, DrainOptions};

/// The largest schedule, which is one record of the registry: about 20,000 machines.
const SCHEDULE_LEN_MAX: usize = 1024 * 1024;
/// The time between SIGTERM and SIGKILL for tasks whose machine goes down, as in Mesos.
const DOWN_GRACE: Duration = Duration::from_secs(5);

/// A host name in lower case and an IP address. One may be empty.
type MaintenanceMachineKey = (String, String);

#[derive(Debug, Default)]
pub(in super::super) struct MachineMaintenanceSchedule {
    record: MachinesRecord,
    windows: BTreeMap<MaintenanceMachineKey, mesos::Unavailability>,
    down: BTreeSet<MaintenanceMachineKey>,
}

fn key(machine: &MachineId) -> MaintenanceMachineKey {
    (machine.hostname().to_lowercase(), machine.ip().to_owned())
}

fn display_key((hostname, ip): &MaintenanceMachineKey) -> String {
    truncated(format!("{hostname} {ip}").trim())
}

fn agent_machine_id(agent: &MasterAgent) -> MachineId {
    // The URL of a relayed agent has the master's address.
    let mut attributes = agent.info.attributes.iter();
    let is_relayed = attributes.any(|attribute| attribute.name == allotment_proto::pools::RELAY);
    let url = agent.wire_url.as_ref().filter(|_| !is_relayed);
    MachineId {
        hostname: Some(agent.hostname.to_lowercase()),
        ip: url.and_then(|url| url.address.ip.clone()),
    }
}

impl MachineMaintenanceSchedule {
    pub(in super::super) fn new(record: MachinesRecord) -> Self {
        let windows = record.windows.iter().flat_map(|window| {
            let machines = window.machine_ids.iter();
            machines.map(|machine| (key(machine), window.unavailability))
        });
        Self {
            windows: windows.collect(),
            down: record.down.iter().map(key).collect(),
            record,
        }
    }

    /// The scheduled machine that an agent runs on. A field that is empty on either side is not
    /// compared.
    fn find(
        &self,
        agent: &MasterAgent,
    ) -> Option<(&MaintenanceMachineKey, &mesos::Unavailability)> {
        if self.windows.is_empty() {
            return None;
        }
        let (hostname, ip) = key(&agent_machine_id(agent));
        let named = self.windows.range((hostname.clone(), String::new())..);
        let mut named = named.take_while(|((name, _), _)| *name == hostname);
        let found = named.find(|((_, other), _)| ip.is_empty() || other.is_empty() || *other == ip);
        found.or_else(|| self.windows.get_key_value(&(String::new(), ip)))
    }

    pub(super) fn window_of(&self, agent: &MasterAgent) -> Option<Unavailability> {
        let (_, window) = self.find(agent)?;
        let nanos = |nanos: i64| u64::try_from(nanos).unwrap_or_default();
        let length = |length: mesos::DurationInfo| Duration::from_nanos(nanos(length.nanoseconds));
        Some(Unavailability {
            start: Timestamp::from_nanos(nanos(window.start.nanoseconds)),
            duration: window.duration.map(|d| length(d).min(DURATION_MAX)),
        })
    }

    pub(super) fn is_down(&self, agent: &MasterAgent) -> bool {
        self.find(agent)
            .is_some_and(|(key, _)| self.down.contains(key))
    }
}

/// Checks a list of machines, and adds them to `seen`.
fn check_machines(
    machines: &[MachineId],
    field: &str,
    seen: &mut BTreeSet<MaintenanceMachineKey>,
) -> Result<(), MasterRequestError> {
    let invalid = |problem: String| {
        Err(MasterRequestError::Invalid(format!(
            "field `{field}` {problem}"
        )))
    };
    if machines.is_empty() {
        return invalid("is empty; list at least one machine".to_owned());
    }
    for machine in machines {
        let (hostname, ip) = key(machine);
        if hostname.is_empty() && ip.is_empty() {
            return invalid("has a machine without `hostname` and `ip`; set one".to_owned());
        }
        if !ip.is_empty() && ip.parse::<IpAddr>().is_err() {
            return invalid(format!(
                "has the `ip` {:?}, which is not an IP address",
                truncated(&ip)
            ));
        }
        if let Some(duplicate) = seen.replace((hostname, ip)) {
            return invalid(format!(
                "repeats machine {}; list it once",
                display_key(&duplicate)
            ));
        }
    }
    Ok(())
}

impl MasterCore {
    /// The stored windows, and one for each agent whose window was set by id.
    fn whole_schedule(&self) -> Vec<Window> {
        let mut windows = self.machines.record.windows.clone();
        let mut listed = BTreeSet::new();
        for agent in self.agents.values() {
            if let Some(window) = agent.maintenance.window
                && self.machines.find(agent).is_none()
                && listed.insert(key(&agent_machine_id(agent)))
            {
                windows.push(Window {
                    machine_ids: vec![agent_machine_id(agent)],
                    unavailability: unavailability_to_wire(window),
                });
            }
        }
        windows
    }

    pub(in super::super) fn get_maintenance(&self) -> MasterReply {
        let windows = self.whole_schedule();
        let mut answers: BTreeMap<MaintenanceMachineKey, Vec<_>> = BTreeMap::new();
        for agent in self
            .agents
            .values()
            .filter(|a| !a.inverse_responses.is_empty())
        {
            let scheduled = self.machines.find(agent).map(|(key, _)| key.clone());
            let machine = scheduled.unwrap_or_else(|| key(&agent_machine_id(agent)));
            let statuses = agent
                .inverse_responses
                .iter()
                .map(|(id, answer)| answer.status(id));
            answers.entry(machine).or_default().extend(statuses);
        }
        let scheduled = windows.iter().flat_map(|window| &window.machine_ids);
        let draining = scheduled.filter(|machine| !self.machines.down.contains(&key(machine)));
        let draining = draining.map(|machine| DrainingMachine {
            id: machine.clone(),
            statuses: answers.remove(&key(machine)).unwrap_or_default(),
        });
        let status = ClusterStatus {
            draining_machines: draining.collect(),
            down_machines: self.machines.record.down.clone(),
        };
        MasterReply::Maintenance(Schedule { windows }, status)
    }

    pub(super) fn set_schedule(&mut self, windows: Vec<Window>) -> Result<(), MasterRequestError> {
        let mut scheduled = BTreeSet::new();
        for window in &windows {
            check_machines(&window.machine_ids, "windows.machine_ids", &mut scheduled)?;
            if window
                .unavailability
                .duration
                .is_some_and(|d| d.nanoseconds < 0)
            {
                let message = "field `windows.unavailability.duration` must not be negative";
                return Err(MasterRequestError::Invalid(message.to_owned()));
            }
        }
        if let Some(missing) = self.machines.down.difference(&scheduled).next() {
            return Err(MasterRequestError::Invalid(format!(
                "machine {} is down and must stay in the schedule; use STOP_MAINTENANCE first",
                display_key(missing)
            )));
        }
        let down = self.machines.record.down.clone();
        self.change_machines(MachinesRecord { windows, down })
    }

    pub(super) fn start_maintenance(
        &mut self,
        machines: Vec<MachineId>,
    ) -> Result<(), MasterRequestError> {
        let mut requested = BTreeSet::new();
        check_machines(&machines, "machines", &mut requested)?;
        let windows = self.whole_schedule();
        let scheduled = windows.iter().flat_map(|window| &window.machine_ids);
        let scheduled: BTreeSet<MaintenanceMachineKey> = scheduled.map(key).collect();
        if let Some(unscheduled) = requested.difference(&scheduled).next() {
            return Err(MasterRequestError::Invalid(format!(
                "machine {} is not in the maintenance schedule; add it first",
                display_key(unscheduled)
            )));
        }
        if let Some(down) = requested.intersection(&self.machines.down).next() {
            let message = format!("machine {} is already down", display_key(down));
            return Err(MasterRequestError::Invalid(message));
        }
        let down = [self.machines.record.down.clone(), machines].concat();
        self.change_machines(MachinesRecord { windows, down })
    }

    pub(super) fn stop_maintenance(
        &mut self,
        machines: Vec<MachineId>,
    ) -> Result<(), MasterRequestError> {
        let mut requested = BTreeSet::new();
        check_machines(&machines, "machines", &mut requested)?;
        if let Some(up) = requested.difference(&self.machines.down).next() {
            return Err(MasterRequestError::Invalid(format!(
                "machine {} is not down; see GET_MAINTENANCE_STATUS",
                display_key(up)
            )));
        }
        let stays = |machine: &MachineId| !requested.contains(&key(machine));
        let mut windows = self.whole_schedule();
        windows.retain_mut(|window| {
            window.machine_ids.retain(stays);
            !window.machine_ids.is_empty()
        });
        let mut down = self.machines.record.down.clone();
        down.retain(stays);
        self.change_machines(MachinesRecord { windows, down })
    }

    fn change_machines(&mut self, record: MachinesRecord) -> Result<(), MasterRequestError> {
        let len: usize = record.windows.iter().map(Window::encoded_len).sum();
        if len > SCHEDULE_LEN_MAX {
            return Err(MasterRequestError::Invalid(format!(
                "field `schedule` has {len} bytes, and the limit is {SCHEDULE_LEN_MAX}; schedule \
                 fewer machines at once"
            )));
        }
        self.out.persist(RegistryRecord::Machines(record.clone()));
        let before = std::mem::replace(&mut self.machines, MachineMaintenanceSchedule::new(record));
        let modes = self.agents.values().map(|agent| {
            let mode = (before.is_down(agent), self.machines.is_down(agent));
            (agent.id.clone(), mode)
        });
        for (id, mode) in Vec::from_iter(modes) {
            self.apply_window(&id);
            match mode {
                (false, true) => {
                    self.take_down(&id);
                    self.send_agent_failure(&id);
                }
                (true, false) => self.set_activity(&id, Activity::Active, DrainOptions::default()),
                (false, false) | (true, true) => {}
            }
        }
        Ok(())
    }

    /// Applies the schedule to a registering agent, which may be new or have a new host name.
    pub(in super::super) fn apply_schedule_at_registration(&mut self, id: &AgentId) {
        let agent = self.agents.get(id);
        let Some(agent) = agent.filter(|agent| self.machines.find(agent).is_some()) else {
            return;
        };
        let is_draining = matches!(agent.maintenance.activity, Activity::Draining { .. });
        if self.machines.is_down(agent) && !is_draining {
            self.take_down(id);
        }
        self.apply_window(id);
    }

    fn apply_window(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get(id) else {
            return;
        };
        let is_ahead = |window: &Unavailability| {
            window
                .duration
                .is_none_or(|duration| window.start + duration > self.out.now)
        };
        let window = self.machines.window_of(agent).filter(is_ahead);
        if window != agent.maintenance.window {
            self.set_maintenance_window(id, window);
        }
    }

    fn take_down(&mut self, id: &AgentId) {
        let grace = Some(DOWN_GRACE);
        let options = DrainOptions {
            is_grace_a_limit: true,
            ..DrainOptions::default()
        };
        self.set_activity(id, Activity::Draining { grace }, options);
    }

    pub(super) fn check_machine_is_up(&self, id: &AgentId) -> Result<(), MasterRequestError> {
        match self.agents.get(id) {
            Some(agent) if self.machines.is_down(agent) => {
                Err(MasterRequestError::Precondition(format!(
                    "the machine of agent {} is down for maintenance; bring it up with \
                 STOP_MAINTENANCE or POST /machine/up",
                    agent.hostname
                )))
            }
            Some(_) | None => Ok(()),
        }
    }
}
