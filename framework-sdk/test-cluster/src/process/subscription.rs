//! Connects the session to the network, and turns its events into inputs as the runtime does.

use std::sync::Arc;

use allotment_framework_sdk::runtime::Input;
use allotment_framework_sdk::session::{self, Effect, Session, Step};
use allotment_framework_sdk::{Call, Config, Event, Extras, FrameworkId, SubscriptionEnd};
use allotment_master::internal::core::MasterInput;
use allotment_proto::scheduler;

use super::{AnyProcess as _, ProcessEnvironment, VirtualProcess};
use crate::TestEdge;
use crate::network::{VirtualConnection, VirtualPacket};

impl<E: TestEdge> VirtualProcess<E> {
    pub(super) fn new_session(
        &self,
        id: Option<FrameworkId>,
        world: &mut ProcessEnvironment<'_>,
    ) -> Session {
        let config = Config {
            framework_id: id,
            ..self.config.clone()
        };
        Session::new(&config, world.network.random.next_u64())
            .unwrap_or_else(|error| panic!("{} cannot subscribe: {error}", self.name()))
            .with_labels(E::LABELS)
    }

    pub(super) fn tick_session(&mut self, world: &mut ProcessEnvironment<'_>) {
        let deadline = (self.running.as_ref()).and_then(|it| it.session.next_deadline());
        if deadline.is_some_and(|at| at <= world.network.now) {
            self.step_session(session::Input::Tick, world);
        }
    }

    pub(super) fn receive(
        &mut self,
        from: VirtualConnection,
        packet: VirtualPacket,
        world: &mut ProcessEnvironment<'_>,
    ) {
        let current = self.running.as_ref().and_then(|it| it.connection);
        let Some((_, connection)) = current.filter(|(current, _)| *current == from) else {
            return;
        };
        let input = match packet {
            VirtualPacket::Opened => return,
            VirtualPacket::Event(event) => session::Input::Received { connection, event },
            VirtualPacket::Closed { reason, clean } => session::Input::Closed {
                connection,
                reason,
                clean,
            },
            VirtualPacket::ToMaster(_) | VirtualPacket::Message(_) => {
                unreachable!("not for a framework")
            }
        };
        self.step_session(input, world);
    }

    pub(super) fn call(&mut self, call: Call, extras: Extras, world: &mut ProcessEnvironment<'_>) {
        if let Some(running) = &mut self.running {
            let step = (running.session).call_with(world.network.now, call.clone(), &extras);
            self.calls.push((call, extras));
            self.on_session_step(step, world);
        }
    }

    pub(super) fn disconnect(&mut self, world: &mut ProcessEnvironment<'_>) {
        if let Some((connection, _)) = self.running.as_mut().and_then(|it| it.connection.take()) {
            world.network.close(connection);
        }
    }

    fn step_session(&mut self, input: session::Input, world: &mut ProcessEnvironment<'_>) {
        if let Some(running) = &mut self.running {
            let step = running.session.step(world.network.now, input);
            self.on_session_step(step, world);
        }
    }

    fn on_session_step(&mut self, step: Step, world: &mut ProcessEnvironment<'_>) {
        for effect in step.then {
            match effect {
                Effect::Connect {
                    connection,
                    subscribe,
                    ..
                } => {
                    self.disconnect(world);
                    if let Some(running) = &mut self.running {
                        running.connection = Some((world.network.connect(self.peer), connection));
                    }
                    self.send_call(*subscribe, world);
                }
                Effect::Disconnect => self.disconnect(world),
                Effect::Send(call) => self.send_call(*call, world),
                Effect::Deliver(event @ Event::Error(_)) => return self.on_error(event, world),
                Effect::Deliver(event) => self.on_event(event, world),
                Effect::Refused(reason) => panic!("the master sent a malformed event: {reason}"),
                Effect::End => return self.exit("the framework was torn down", world),
            }
        }
        if let Some(running) = &mut self.running {
            let suspects = running.session.suspect_agents();
            if !Arc::ptr_eq(&suspects, &running.suspects) {
                running.suspects = Arc::clone(&suspects);
                self.push(Input::Suspects(suspects), world);
            }
        }
    }

    fn send_call(&self, call: scheduler::Call, world: &mut ProcessEnvironment<'_>) {
        if let Some((connection, _)) = self.running.as_ref().and_then(|it| it.connection) {
            let conn = connection.id;
            (world.network).send_up(connection, MasterInput::FrameworkCall { conn, call });
        }
    }

    fn on_event(&mut self, event: Event, world: &mut ProcessEnvironment<'_>) {
        let Some(running) = &mut self.running else {
            return;
        };
        match &event {
            Event::Subscribed { framework } => {
                (running.is_subscribed, running.is_serving) = (true, true);
                self.id = Some(framework.clone());
            }
            Event::Disconnected { .. } => running.is_subscribed = false,
            _ => {}
        }
        if matches!(event, Event::Subscribed { .. } | Event::Offers(_)) {
            let plan = running.session.plan();
            self.push(Input::Plan(plan), world);
        }
        self.events.push(event.clone());
        self.push(Input::Event(event), world);
    }

    fn on_error(&mut self, event: Event, world: &mut ProcessEnvironment<'_>) {
        self.events.push(event.clone());
        let is_removed = event.ending() == Some(SubscriptionEnd::Removed);
        let Event::Error(reason) = event else {
            return;
        };
        // A removal while subscribed is an operator's decision, and stops the process.
        if !is_removed || self.running.as_ref().is_none_or(|it| it.is_subscribed) {
            return self.exit(&reason, world);
        }
        self.push(Input::Removed(reason), world);
        self.disconnect(world);
        let session = self.new_session(None, world);
        if let Some(running) = &mut self.running {
            running.session = session;
        }
    }

    fn exit(&mut self, reason: &str, world: &mut ProcessEnvironment<'_>) {
        self.stop(None, world);
        self.exit_reason = Some(reason.to_owned());
    }
}
