//! Connects the services core to the test cluster, and logs its writes and effects in order.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use allotment_framework_sdk::runtime::{
    Entries, Explanation, Framework, Input, InputOf, Query, Start, StepOf,
};
use allotment_framework_sdk::store::limits::{Cause, LimitError};
use allotment_framework_sdk::{Call, Command, Event, ExecutorData, Task, Update};
use allotment_proto::mesos::secret;
use allotment_services::core::check::MarathonCheckResult;
use allotment_services::core::response::ServicesResponse;
use allotment_services::core::{
    ServicesCore, ServicesEffect, ServicesInput, ServicesRecord, ServicesRequest, ServicesSettings,
};
use allotment_test_cluster::{TestEdge, TestEdgeContext, TestStorage};
use allotment_types::{AgentId, FrameworkId, Timestamp};

/// The services core, behind a step that can reorder the events from the master.
pub(super) struct ScenarioCore {
    pub(super) core: ServicesCore,
    /// Unless this is empty, each offer is an event of its own, in the order of these agents.
    pub(super) offer_order: Vec<AgentId>,
    /// While this is set, status updates wait here.
    pub(super) held_updates: Option<Vec<Update>>,
}

impl Framework for ScenarioCore {
    type Settings = ServicesSettings;
    type Stored = Entries;
    type Request = ServicesRequest;
    type Response = ServicesResponse;
    type Notice = ServicesInput;
    type Record = ServicesRecord;
    type Effect = ServicesEffect;

    fn load(settings: ServicesSettings, start: Start, stored: Entries) -> anyhow::Result<Self> {
        Ok(Self {
            core: Framework::load(settings, start, stored)?,
            offer_order: Vec::new(),
            held_updates: None,
        })
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.core.framework()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        Framework::step(&mut self.core, now, input)
    }

    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        let order = &self.offer_order;
        let inputs = inputs.into_iter().flat_map(|input| match input {
            Input::Event(Event::Offers(mut offers)) if offers.len() > 1 && !order.is_empty() => {
                offers.sort_by_key(|offer| order.iter().position(|it| *it == offer.agent));
                let events = offers.into_iter().map(|it| Event::Offers(vec![it]));
                events.map(Input::Event).collect()
            }
            Input::Event(Event::Update(update)) if self.held_updates.is_some() => {
                self.held_updates.get_or_insert_default().push(update);
                Vec::new()
            }
            other => vec![other],
        });
        Framework::step_all(&mut self.core, now, inputs.collect())
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.core.next_deadline()
    }

    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        Framework::explain(&mut self.core, now, query)
    }
}

pub(super) enum CoreOutput {
    Record(ServicesRecord),
    Effect(Box<ServicesEffect>),
}

/// A fault between the core and the master.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CallFault {
    /// Calls that use an offer have no effect: the master gets the offer back.
    DropOperations,
    /// Tasks claim more than their offer holds, so that the master rejects them.
    OversizeTasks,
    /// Requests for reconciliation are lost.
    DropReconciliation,
}

impl CallFault {
    fn apply(self, mut call: Call) -> Option<Call> {
        match (self, &mut call) {
            (Self::DropOperations, Call::Accept { offers, .. } | Call::Operate { offers, .. }) => {
                return Some(Call::Decline {
                    offers: std::mem::take(offers),
                    refuse_for: Some(Duration::from_secs(1)),
                });
            }
            (Self::OversizeTasks, Call::Accept { tasks, .. }) => {
                for task in tasks {
                    task.resources.add(&"cpus:1000".parse().unwrap());
                }
            }
            (Self::DropReconciliation, Call::Reconcile(_)) => return None,
            _ => {}
        }
        Some(call)
    }
}

pub(super) struct EdgeState {
    /// The settings and the store of the next start.
    pub(super) settings: ServicesSettings,
    pub(super) stored: Entries,
    pub(super) fault: Option<CallFault>,
    pub(super) outputs: Vec<CoreOutput>,
}

/// Both the edge and the storage of the core.
#[derive(Clone)]
pub(super) struct ScenarioEdge(pub(super) Rc<RefCell<EdgeState>>);

impl TestStorage<ScenarioCore> for ScenarioEdge {
    fn load(&self) -> Entries {
        self.0.borrow().stored.clone()
    }

    fn commit(&mut self, groups: Vec<Vec<ServicesRecord>>, _: Cause) -> Result<(), LimitError> {
        let records = groups.into_iter().flatten().map(CoreOutput::Record);
        self.0.borrow_mut().outputs.extend(records);
        Ok(())
    }
}

impl TestEdge for ScenarioEdge {
    type Framework = ScenarioCore;

    const LABELS: &'static [(&'static str, &'static str)] =
        &[(allotment_proto::network::DRAIN, "migrate")];

    fn annotate(input: &InputOf<ScenarioCore>, data: &ExecutorData) -> Vec<ServicesInput> {
        let Input::Event(Event::Update(update)) = input else {
            return Vec::new();
        };
        Vec::from_iter(data.check(update).map(|status| ServicesInput::Checked {
            task: update.task.clone(),
            found: MarathonCheckResult::from_status(&status),
        }))
    }

    fn start(&mut self, _: &mut TestEdgeContext<'_, ScenarioCore>) -> ServicesSettings {
        self.0.borrow().settings.clone()
    }

    fn perform(&mut self, effect: ServicesEffect, context: &mut TestEdgeContext<'_, ScenarioCore>) {
        let mut state = self.0.borrow_mut();
        let mut send = |call: &Call, extras| {
            let call = match state.fault {
                Some(fault) => fault.apply(call.clone()),
                None => Some(call.clone()),
            };
            if let Some(mut call) = call {
                if let Call::Accept { tasks, .. } = &mut call {
                    tasks.iter_mut().for_each(fill_secrets);
                }
                context.call_with(call, extras);
            }
        };
        match effect {
            ServicesEffect::Respond { id, answer } => return context.respond(id, answer),
            ServicesEffect::Call(ref call) => send(call, Default::default()),
            ServicesEffect::CallWith(ref call, ref extras) => send(call, extras.clone()),
            _ => {}
        }
        state.outputs.push(CoreOutput::Effect(Box::new(effect)));
    }
}

/// Gives a container's secrets a value, as the I/O layer does. Agents reject references.
fn fill_secrets(task: &mut Task) {
    let Command::InContainer { container, .. } = &mut task.command else {
        return;
    };
    let files = container
        .volumes
        .iter_mut()
        .filter_map(|it| it.source.as_mut()?.secret.as_mut());
    let login = container
        .mesos
        .as_mut()
        .and_then(|it| it.image.as_mut()?.docker.as_mut()?.config.as_mut());
    for found in files.chain(login) {
        found.set_type(secret::Type::Value);
        found.reference = None;
        found.value = Some(secret::Value { data: "{}".into() });
    }
}
