//! The agents of a scenario, and what operators and the network do to them.

use std::time::Duration;

use allotment_framework_sdk::api::{Event, TaskState};
use allotment_master::internal::core::state::{MasterAgentRow, MasterStateParts, StateQuery};
use allotment_master::internal::core::{MasterReply, MasterRequest, MesosOperatorCommand};
use allotment_proto::convert::resources_to_wire;
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_routes::internal::wire::DefinitionTraffic;
use allotment_services::core::ServicesInput;
use allotment_services::core::constraint::ConstraintFields;
use allotment_services::core::why::AgentCapacity;
use allotment_test_cluster::TestAgentSpec;
use allotment_types::{Lot, Resources};

use super::{RECONNECT_TIMEOUT, ServicesScenario};

const HOUR: Duration = Duration::from_secs(3600);

impl ServicesScenario {
    pub(crate) fn agent(mut self, name: &str, resources: &str) -> Self {
        self.add_agent(name, resources, &[]);
        self
    }

    pub(crate) fn add_agent(&mut self, name: &str, resources: &str, attributes: &[&str]) {
        self.add_agent_with(name, resources, |it| it.attributes(&attributes.join(";")));
    }

    pub(crate) fn add_agent_with(
        &mut self,
        name: &str,
        resources: &str,
        configure: impl FnOnce(TestAgentSpec) -> TestAgentSpec,
    ) {
        let spec = configure(TestAgentSpec::new(&host(name), resources));
        self.agents
            .insert(name.to_owned(), self.cluster.add_agent(spec));
        self.deliver();
    }

    /// Stops offering an agent. Its tasks keep running.
    pub(crate) fn deactivate(&mut self, name: &str) {
        self.cluster.deactivate(&host(name));
        self.deliver();
    }

    /// Offers an agent again, and ends its drain.
    pub(crate) fn activate(&mut self, name: &str) {
        self.cluster.activate(&host(name));
        self.deliver();
    }

    /// Makes an offer while all other agents are deactivated.
    pub(crate) fn offer_only(&mut self, name: &str) {
        let others = Vec::from_iter(
            self.agents
                .keys()
                .filter(|it| *it != name)
                .map(|it| host(it)),
        );
        others.iter().for_each(|it| self.cluster.deactivate(it));
        self.offer();
        others.iter().for_each(|it| self.cluster.activate(it));
    }

    /// Drains an agent, with an hour for replacements.
    pub(crate) fn drain(&mut self, name: &str) {
        self.cluster.drain(&host(name), Some(HOUR));
        self.allocate();
    }

    /// Schedules a one-hour maintenance window for an agent, starting `after` this time.
    pub(crate) fn schedule_maintenance(&mut self, name: &str, after: Duration) {
        let start = self.cluster.now() + after;
        self.cluster
            .schedule_maintenance(&host(name), start, Some(HOUR));
        self.allocate();
    }

    pub(crate) fn cancel_maintenance(&mut self, name: &str) {
        self.cluster.cancel_maintenance(&host(name));
        self.deliver();
    }

    /// Marks an agent as gone.
    pub(crate) fn remove_agent(&mut self, name: &str) {
        self.cluster.power_off_agent(&host(name));
        self.cluster.disconnect_agent(&host(name));
        self.cluster.remove_agent(&host(name));
        self.deliver();
        self.agents.remove(name);
    }

    /// Cuts an agent off, and waits until the master reports its tasks as unreachable.
    pub(crate) fn partition(&mut self, name: &str) {
        self.cluster.partition_agent(&host(name));
        self.cluster.disconnect_agent(&host(name));
        self.cluster.resume_master_timers();
        self.cluster.run_until(RECONNECT_TIMEOUT, |it| {
            let mut events = it.events(self.services)[self.n_events_seen..].iter();
            events
                .any(|it| matches!(it, Event::Update(it) if it.state == TaskState::TaskUnreachable))
        });
        self.cluster.pause_master_timers();
        self.deliver();
    }

    /// Ends a partition, and waits until the agent has registered again.
    pub(crate) fn heal(&mut self, name: &str) {
        self.cluster.heal_agent(&host(name));
        self.cluster
            .run_until(RECONNECT_TIMEOUT, |it| it.is_registered(&host(name)));
        self.deliver();
    }

    /// As [`Self::heal`], but the core gets the agent's offer before the updates of its tasks.
    pub(crate) fn heal_offering_first(&mut self, name: &str) {
        self.scenario_core().held_updates = Some(Vec::new());
        self.heal(name);
        self.offer();
        let updates = self.scenario_core().held_updates.take().unwrap();
        self.step(ServicesInput::Updates(updates));
    }

    /// Reports requests to the master, as an ingress does.
    pub(crate) fn report_traffic(&mut self, mut traffic: DefinitionTraffic) {
        traffic.key = format!("{}/{}", self.core().framework().unwrap(), traffic.key);
        self.cluster
            .operate(MasterRequest::IngressTraffic(vec![traffic]));
        self.deliver();
    }

    /// Reserves resources as an operator.
    pub(crate) fn reserve(&mut self, name: &str, reserved: &Resources) {
        let mut change = Operation::default();
        change.reserve.get_or_insert_default().resources = resources_to_wire(reserved, None);
        self.convert(name, operation::Type::Reserve, change);
    }

    /// Creates a persistent volume as an operator.
    pub(crate) fn create_volume(&mut self, name: &str, volume: &Resources) {
        self.reserve(name, &volume.relotted(Lot::without_volume));
        let mut change = Operation::default();
        change.create.get_or_insert_default().volumes = resources_to_wire(volume, None);
        self.convert(name, operation::Type::Create, change);
    }

    /// Doubles the size of a persistent volume as an operator.
    pub(crate) fn double_volume(&mut self, name: &str, volume: &Resources) {
        let addition = volume.relotted(Lot::without_volume);
        self.reserve(name, &addition);
        let mut change = Operation::default();
        let grow = change.grow_volume.get_or_insert_default();
        grow.volume = resources_to_wire(volume, None).remove(0);
        grow.addition = resources_to_wire(&addition, None).remove(0);
        self.convert(name, operation::Type::GrowVolume, change);
    }

    fn convert(&mut self, name: &str, kind: operation::Type, mut change: Operation) {
        change.set_type(kind);
        let command = MesosOperatorCommand::Convert(self.agents[name].clone(), Box::new(change));
        self.cluster.operate(MasterRequest::Command(command));
        self.deliver();
    }

    /// The master's state of the agents.
    pub(crate) fn agent_rows(&mut self) -> Vec<MasterAgentRow> {
        let query = StateQuery {
            parts: MasterStateParts::AGENTS,
            ..StateQuery::default()
        };
        match self.cluster.operate(MasterRequest::State(query)) {
            MasterReply::State(page) => page.agents,
            other => panic!("{other:?}"),
        }
    }

    /// The number of persistent volumes, whether in use or not.
    pub(crate) fn n_volumes(&mut self) -> usize {
        self.agent_rows()
            .iter()
            .flat_map(|it| it.total.volumes())
            .count()
    }

    /// Whether no task, dynamic reservation or volume is left on any agent.
    pub(crate) fn is_all_returned(&mut self) -> bool {
        self.agent_rows()
            .iter()
            .all(|it| it.used.is_empty() && it.total == it.total.declared())
    }

    /// The agents as the I/O layer fetches them for `allot why`.
    pub(super) fn agent_capacities(&mut self) -> Vec<AgentCapacity> {
        let capacities = self.agent_rows().into_iter().map(|row| {
            let view = self.cluster.agent_view(&row.info.hostname);
            let mut free = row.total.clone();
            free.subtract(&row.used);
            AgentCapacity {
                attributes: ConstraintFields::from_texts(&view.hostname, &view.attributes),
                active: view.state == "registered" && !row.is_deactivated,
                id: view.id,
                hostname: view.hostname,
                total: row.total,
                free,
            }
        });
        capacities.collect()
    }
}

fn host(name: &str) -> String {
    format!("host-{name}")
}
