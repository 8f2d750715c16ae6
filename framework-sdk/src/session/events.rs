//! Converts the master's wire messages to [`Event`]s.

use std::sync::Arc;

use std::time::Duration;

use allotment_proto::mesos::TaskState;
use allotment_proto::{mesos, scheduler};
use allotment_types::{AgentId, FrameworkId, OfferId, TaskId, Timestamp};

use super::connection::SessionLink;
use super::{Effect, HEARTBEATS_MISSED_MAX, Session};
use crate::api::{Call, Event};
use crate::wire;

impl Session {
    /// Handles a message from the master: renews the heartbeat deadline, validates the message, and
    /// delivers its event.
    pub(super) fn on_event(
        &mut self,
        now: Timestamp,
        connection: u64,
        mut event: scheduler::Event,
        out: &mut Vec<Effect>,
    ) {
        use scheduler::event::Type;
        if let SessionLink::Subscribed {
            heartbeat,
            silent_at,
            ..
        } = &mut self.link
        {
            *silent_at = now + *heartbeat * HEARTBEATS_MISSED_MAX;
        }
        let kind = event.r#type();
        let subscribed = self.is_subscribed();
        let before_subscribed = matches!(kind, Type::Subscribed | Type::Error | Type::CallRejected);
        if !subscribed && !before_subscribed && kind != Type::Heartbeat {
            let text = format!("a {} event arrived before SUBSCRIBED", kind.as_str_name());
            out.push(Effect::Refused(text));
            return;
        }
        match kind {
            Type::Subscribed => {
                self.on_subscribed(now, connection, event.subscribed.take().map(|s| *s), out);
                if !subscribed {
                    let mut fresh = crate::Plan::default();
                    fresh.is_supported = event.plan.is_some();
                    *self.plan.lock() = fresh;
                    self.suspects.send_replace(Arc::default());
                    self.on_plan(&mut event, out);
                }
            }
            Type::Offers => {
                let has_plan = self.on_plan(&mut event, out);
                self.on_offers(now, event.offers, has_plan, out);
            }
            Type::Rescind => match event
                .rescind
                .as_ref()
                .map(|r| OfferId::try_from(&r.offer_id))
            {
                Some(Ok(offer)) => {
                    self.offers.remove(&offer);
                    self.plan.lock().forget(&offer);
                    out.push(Effect::Deliver(Event::Rescinded(offer)));
                }
                Some(Err(error)) => out.push(Effect::Refused(format!("RESCIND: {error}"))),
                None => out.push(no_body(kind)),
            },
            Type::Update => match event.update {
                Some(update) => self.on_update(update.status, out),
                None => out.push(no_body(kind)),
            },
            Type::Failure => match event.failure {
                Some(failure) => match wire::executors::failure(&failure) {
                    Ok(event) => out.push(Effect::Deliver(event)),
                    Err(error) => out.push(Effect::Refused(format!("FAILURE: {error}"))),
                },
                None => out.push(no_body(kind)),
            },
            Type::Error => {
                let message = event.error.map_or_else(
                    || "the master ended the subscription without a reason".to_owned(),
                    |error| error.message,
                );
                // A repeated teardown finds the framework already removed, which is the intended
                // result.
                if !self.tearing_down {
                    out.push(Effect::Deliver(Event::Error(message)));
                }
                self.end(out);
            }
            Type::CallRejected => match event.call_rejected {
                Some(rejected) => self.on_rejected(now, &rejected, out),
                None => out.push(no_body(kind)),
            },
            Type::Heartbeat => {
                if let Some(suspects) = event.suspect_agents {
                    let ids = suspects
                        .agent_ids
                        .iter()
                        .filter_map(|id| id.try_into().ok());
                    self.suspects.send_replace(Arc::new(ids.collect()));
                }
            }
            Type::InverseOffers => match event.inverse_offers {
                Some(inverse) => self.on_inverse_offers(&inverse.inverse_offers, out),
                None => out.push(no_body(kind)),
            },
            Type::RescindInverseOffer => match event
                .rescind_inverse_offer
                .as_ref()
                .map(|r| OfferId::try_from(&r.inverse_offer_id))
            {
                Some(Ok(id)) => out.push(Effect::Deliver(Event::InverseRescinded(id))),
                Some(Err(error)) => {
                    out.push(Effect::Refused(format!("RESCIND_INVERSE_OFFER: {error}")));
                }
                None => out.push(no_body(kind)),
            },
            Type::Message => match event.message.map(|m| wire::executors::message(*m)) {
                Some(Ok(event)) => out.push(Effect::Deliver(event)),
                Some(Err(error)) => out.push(Effect::Refused(format!("MESSAGE: {error}"))),
                None => out.push(no_body(kind)),
            },
            Type::Unknown | Type::UpdateOperationStatus => {
                let text = format!(
                    "an event of type {} is not supported; it was ignored",
                    event.r#type.unwrap_or_default()
                );
                out.push(Effect::Refused(text));
            }
        }
    }

    fn on_subscribed(
        &mut self,
        now: Timestamp,
        connection: u64,
        subscribed: Option<scheduler::event::Subscribed>,
        out: &mut Vec<Effect>,
    ) {
        if self.is_subscribed() {
            out.push(Effect::Refused("received SUBSCRIBED twice".to_owned()));
            return;
        }
        let assigned_id = subscribed
            .as_ref()
            .map(|s| FrameworkId::try_from(&s.framework_id).map_err(|e| e.to_string()))
            .unwrap_or_else(|| Err("SUBSCRIBED has no body".to_owned()));
        let framework = match (assigned_id, &self.framework) {
            (Ok(assigned_id), Some(known_id)) if assigned_id != *known_id => Err(format!(
                "it returned framework ID {assigned_id}, but this framework is {known_id}"
            )),
            (Ok(assigned_id), _) => Ok(assigned_id),
            (Err(problem), _) => Err(problem),
        };
        let framework = match framework {
            Ok(framework) => framework,
            Err(problem) => {
                out.push(Effect::Disconnect);
                let reason = format!(
                    "master {} cannot be trusted: {problem}; check which cluster it belongs to",
                    self.master_name()
                );
                return self.on_connection_lost(now, reason, out);
            }
        };
        let domain = subscribed
            .as_ref()
            .and_then(|s| s.master_info.as_ref()?.domain.as_ref());
        self.master_domain = domain.and_then(allotment_proto::convert::domain_from_wire);
        let heartbeat = subscribed
            .and_then(|s| s.heartbeat_interval_seconds)
            .filter(|seconds| seconds.is_finite() && *seconds > 0.0)
            .map_or(Duration::from_secs(15), |seconds| {
                Duration::from_secs_f64(seconds.clamp(0.1, 3600.0))
            });
        self.framework = Some(framework.clone());
        self.failures = 0;
        self.link = SessionLink::Subscribed {
            connection,
            since: now,
            heartbeat,
            silent_at: now + heartbeat * HEARTBEATS_MISSED_MAX,
        };
        self.reported_reasons.clear();
        out.push(Effect::Deliver(Event::Subscribed { framework }));
        if self.tearing_down {
            self.send(&Call::Teardown, out);
            return;
        }
        if self.suppressed != self.subscribed_suppressed {
            let mode = if self.suppressed {
                Call::Suppress
            } else {
                Call::Revive
            };
            self.send(&mode, out);
        }
        self.repeat_readiness(out);
        self.reconcile_launched(now, out);
    }

    /// Reconciles every task whose launch may have been lost.
    fn reconcile_launched(&mut self, now: Timestamp, out: &mut Vec<Effect>) {
        let unconfirmed = self.unconfirmed.reconcile_all(now);
        self.reconcile(unconfirmed, out);
    }

    pub(super) fn reconcile(&self, tasks: Vec<(TaskId, Option<AgentId>)>, out: &mut Vec<Effect>) {
        // An empty list would reconcile all tasks.
        if !tasks.is_empty() {
            self.send(&Call::Reconcile(tasks), out);
        }
    }

    /// Applies an update of the master's plan. Returns whether there was one.
    fn on_plan(&self, event: &mut scheduler::Event, out: &mut Vec<Effect>) -> bool {
        let has_plan = event.plan.is_some() || event.message.is_some();
        let Some(framework) = self.framework.as_ref().filter(|_| has_plan) else {
            return false;
        };
        let problems = self.plan.lock().apply(framework, event);
        out.extend(problems.into_iter().map(Effect::Refused));
        true
    }

    /// Validates the offers of an OFFERS event and delivers them to the framework.
    fn on_offers(
        &mut self,
        now: Timestamp,
        offers: Option<scheduler::event::Offers>,
        has_plan: bool,
        out: &mut Vec<Effect>,
    ) {
        let (Some(offers), Some(framework)) = (offers, self.framework.clone()) else {
            out.push(no_body(scheduler::event::Type::Offers));
            return;
        };
        let mut valid = Vec::with_capacity(offers.offers.len());
        for mut offer in offers.offers {
            match wire::offer(&framework, &self.roles, &mut offer) {
                Ok(offer) => {
                    self.offers.add(now, &offer);
                    valid.push(offer);
                }
                Err(problem) => {
                    out.push(Effect::Refused(format!("{problem}; it was declined")));
                    // If it were held, no framework could use its resources.
                    if let Ok(id) = OfferId::try_from(&offer.id) {
                        let decline = Call::Decline {
                            offers: vec![id],
                            refuse_for: Some(Duration::from_secs(60)),
                        };
                        self.send(&decline, out);
                    }
                }
            }
        }
        if !valid.is_empty() || has_plan {
            out.push(Effect::Deliver(Event::Offers(valid)));
        }
    }

    fn on_inverse_offers(&self, inverse: &[mesos::InverseOffer], out: &mut Vec<Effect>) {
        let mut valid = Vec::with_capacity(inverse.len());
        for wire in inverse {
            match wire::requirements::inverse_offer(wire) {
                Ok(offer) => valid.push(offer),
                Err(problem) => out.push(Effect::Refused(problem.to_string())),
            }
        }
        if !valid.is_empty() {
            out.push(Effect::Deliver(Event::InverseOffers(valid)));
        }
    }

    /// Delivers a status update to the framework, unless it is already acknowledged.
    fn on_update(&mut self, mut status: mesos::TaskStatus, out: &mut Vec<Effect>) {
        let data = status.data.take();
        let check = status.check_status.take();
        let lifecycle = status.lifecycle.take().map(|status| *status);
        let failed_step = status.failed_step.map(|_| status.failed_step());
        let addresses = wire::addresses(&status);
        let update = match wire::update(status) {
            Ok(update) => update,
            Err(problem) => {
                out.push(Effect::Refused(problem.to_string()));
                return;
            }
        };
        // An unreachable task stays unconfirmed: its agent may return without it, and only
        // reconciliation would reveal that.
        if update.state != TaskState::TaskUnreachable {
            self.unconfirmed.on_update(&update.task);
        }
        if let Some(uuid) = &update.uuid
            && self.acknowledged.contains(&update.task, uuid)
        {
            if let Some(acknowledgement) = update.acknowledgement() {
                self.send(&acknowledgement, out);
            }
            return;
        }
        self.track_readiness(&update, out);
        self.data
            .track(&update, lifecycle, addresses.first().copied());
        self.data
            .insert(&update, data, addresses, check, failed_step);
        out.push(Effect::Deliver(Event::Update(update)));
    }

    fn on_rejected(
        &mut self,
        now: Timestamp,
        rejected: &scheduler::event::CallRejected,
        out: &mut Vec<Effect>,
    ) {
        use scheduler::call::Type;
        let kind = rejected.call();
        if kind == Type::Subscribe {
            // Every master would reject the same SUBSCRIBE again.
            out.push(Effect::Deliver(Event::Error(rejected.message.clone())));
            return self.end(out);
        }
        out.push(Effect::Deliver(Event::Rejected {
            call: kind.as_str_name().to_owned(),
            message: rejected.message.clone(),
        }));
        if kind == Type::Accept && self.is_subscribed() {
            // The rejection does not identify the launch, but reconciliation does.
            self.reconcile_launched(now, out);
        }
    }
}

fn no_body(kind: scheduler::event::Type) -> Effect {
    Effect::Refused(format!("a {} event has no body", kind.as_str_name()))
}
