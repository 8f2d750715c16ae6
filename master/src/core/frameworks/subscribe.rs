//! Handles SUBSCRIBE: framework subscription and resubscription.

use allotment_proto::allot::Attempt;
use allotment_proto::session::{FAILED_OVER, REMOVED};
use allotment_proto::{mesos, scheduler};
use allotment_types::FrameworkId;

use super::super::attempts::StaleAttempt;
use super::super::io::ConnId;
use super::super::offers::expiry::OfferExpiryBackoffs;
use super::super::output::{EventSubject, empty_event};
use super::super::state::MasterStateChange;
use super::super::timers::MasterTimer;
use super::super::{HANDSHAKE_TIMEOUT, MasterCore};
use super::error::SchedulerCallError;
use super::framework::{FrameworkState, MasterFramework, ValidatedFrameworkInfo};

/// Agents run standalone containers under this framework id.
const STANDALONE_ID: &str = "allot.standalone";

/// Why a SUBSCRIBE is rejected.
enum SubscribeRejection {
    /// The subscriber receives an ERROR, after which it should not retry.
    Permanent(String),
    /// The attempt is stale: the subscriber no longer waits for a response on this stream.
    Stale(String),
}

impl From<String> for SubscribeRejection {
    fn from(message: String) -> Self {
        Self::Permanent(message)
    }
}

impl MasterCore {
    /// Handles SUBSCRIBE, and closes the stream if the call is rejected.
    pub(super) fn on_subscribe(&mut self, conn: ConnId, call: scheduler::Call) {
        let Err(rejection) = self.subscribe(conn, call) else {
            return;
        };
        self.framework_conns.remove(&conn);
        match rejection {
            SubscribeRejection::Permanent(message) => self.out.fail_framework(conn, message),
            // An ERROR would tell the subscriber to stop, but it is still running on a newer
            // stream.
            SubscribeRejection::Stale(reason) => self.out.close_framework(conn, reason),
        }
    }

    /// Registers a new framework or resubscribes a known one. Sends SUBSCRIBED, followed by the
    /// task and operation statuses that it has not acknowledged.
    fn subscribe(&mut self, conn: ConnId, call: scheduler::Call) -> Result<(), SubscribeRejection> {
        let has_mesos_semantics = call.mesos_semantics();
        let subscribe = call
            .subscribe
            .ok_or_else(|| "the SUBSCRIBE call has no body".to_owned())?;
        let info = subscribe.framework_info;
        let wire_id = info.id.clone().filter(|id| !id.value.is_empty());
        if let (Some(outer), Some(inner)) = (&call.framework_id, &wire_id)
            && outer != inner
        {
            return Err(SubscribeRejection::Permanent(format!(
                "the call specifies framework {}, but its framework_info specifies {}; use the \
                 same id in both",
                super::super::text::truncated(&outer.value),
                super::super::text::truncated(&inner.value)
            )));
        }
        let attempt = subscribe.attempt;
        let id = wire_id.or(call.framework_id);
        let id = id
            .filter(|id| !id.value.is_empty())
            .map(|id| FrameworkId::try_from(&id).map_err(|e| e.to_string()))
            .transpose()?
            .or_else(|| self.previously_assigned_id(attempt.as_ref()?));
        let checked = ValidatedFrameworkInfo::for_call(&info, has_mesos_semantics)
            .map_err(|e| e.to_string())?;
        let suppressed = checked
            .suppressed(&subscribe.suppressed_roles)
            .map_err(|e| e.to_string())?;
        let constraints =
            super::requirements::constraints(&checked.roles, subscribe.offer_constraints.as_ref())
                .map_err(|e| e.to_string())?;
        let since = self.out.now;
        let connected = FrameworkState::Connected { conn, since };
        let is_known = id
            .as_ref()
            .is_some_and(|id| self.frameworks.contains_key(id));
        let id = match id {
            Some(id) if id.as_str() == STANDALONE_ID => {
                return Err(SubscribeRejection::Permanent(format!(
                    "framework id {id} is reserved for standalone containers; subscribe with \
                     another id, or without one"
                )));
            }
            Some(id) if self.barred_frameworks.contains(&id) => {
                return Err(SubscribeRejection::Permanent(format!(
                    "{REMOVED}: {id} was torn down or did not reconnect within its \
                     failover_timeout; subscribe without an id to register as a new framework"
                )));
            }
            Some(id) if self.frameworks.contains_key(&id) => {
                self.resubscribe(conn, &id, info, checked, attempt.as_ref())?;
                id
            }
            requested_id => {
                let id = match requested_id {
                    // The framework predates this registry; its agents will report its tasks.
                    Some(id) => id,
                    None => self.new_framework_id()?,
                };
                let framework = MasterFramework::new(id.clone(), info, checked, connected);
                let name = framework.info.name.clone();
                let roles: Vec<&str> = framework.roles.iter().map(|r| r.as_str()).collect();
                let message = format!("framework {name} subscribed for role {}", roles.join(", "));
                self.out.publish(
                    "framework-subscribed",
                    EventSubject::framework(&id),
                    message,
                );
                self.frameworks.insert(id.clone(), framework);
                id
            }
        };
        self.framework_conns.insert(conn, Some(id.clone()));
        let Some(framework) = self.frameworks.get_mut(&id) else {
            return Ok(());
        };
        framework.suppressed = suppressed;
        framework.constraints = constraints;
        framework.offer_constraints = subscribe.offer_constraints;
        framework.has_mesos_semantics = has_mesos_semantics;
        framework.subscribed_at.get_or_insert(since);
        framework.attempts.accept(attempt);
        framework.registered = true;
        self.allocator.add_framework(&id, framework.spec());
        self.out.persist(framework.record());
        let mut event = empty_event(scheduler::event::Type::Subscribed);
        self.attach_first_report(&mut event);
        event.subscribed = Some(Box::new(scheduler::event::Subscribed {
            framework_id: (&id).into(),
            heartbeat_interval_seconds: Some(self.config.heartbeat_interval.as_secs_f64()),
            master_info: Some(self.config.info.clone()),
        }));
        self.out.send_framework(conn, event);
        let at = self.out.now + self.config.heartbeat_interval;
        self.timers.set(at, MasterTimer::Heartbeat(conn));
        self.resend_unacknowledged(&id);
        self.resend_operation_statuses(&id);
        let change = match is_known {
            true => MasterStateChange::FrameworkUpdated,
            false => MasterStateChange::FrameworkAdded,
        };
        self.update_network(|network, cluster| network.note_framework_names(cluster, &id));
        self.framework_changed(change, &id);
        self.offers.request_round();
        Ok(())
    }

    /// The id already assigned to this process, if it subscribed without an id and is retrying
    /// before it received the assigned one.
    fn previously_assigned_id(&self, attempt: &Attempt) -> Option<FrameworkId> {
        let mut active = self.frameworks.values().filter(|f| !f.is_removed());
        let framework =
            active.find(|framework| framework.attempts.is_from_process(attempt.process))?;
        Some(framework.id.clone())
    }

    /// Resubscribes a known framework on a new stream, and closes its previous stream if that is
    /// still open.
    fn resubscribe(
        &mut self,
        conn: ConnId,
        id: &FrameworkId,
        mut info: mesos::FrameworkInfo,
        checked: ValidatedFrameworkInfo,
        attempt: Option<&Attempt>,
    ) -> Result<(), SubscribeRejection> {
        let framework = self
            .frameworks
            .get_mut(id)
            .ok_or_else(|| format!("framework {id} no longer exists"))?;
        // A framework without a principal predates authentication on this cluster. The first
        // principal to resubscribe becomes its owner.
        let owner = framework.info.principal.as_ref();
        if framework.registered && owner.is_some() && owner != info.principal.as_ref() {
            return Err(SubscribeRejection::Permanent(format!(
                "framework {id} belongs to principal {} and cannot be taken over by {}; subscribe \
                 with its principal",
                principal(framework.info.principal.as_deref()),
                principal(info.principal.as_deref())
            )));
        }
        // A replaced process may resume while no other is connected: that is better than having no
        // scheduler.
        let is_connected = framework.conn().is_some();
        match framework.attempts.check(attempt, is_connected) {
            Ok(()) => {}
            Err(StaleAttempt::Older { newest }) => {
                let number = attempt.map_or(0, |attempt| attempt.number);
                return Err(SubscribeRejection::Stale(format!(
                    "stale SUBSCRIBE: attempt number {number} arrived after attempt number \
                     {newest} from the same process; the newer stream stays in use"
                )));
            }
            Err(StaleAttempt::Replaced) => {
                return Err(SubscribeRejection::Permanent(FAILED_OVER.to_owned()));
            }
        }
        let previous = framework.state;
        if framework.registered {
            // Mesos ignores changes to these two fields, because running tasks depend on them.
            info.user.clone_from(&framework.info.user);
            info.checkpoint = framework.info.checkpoint;
        }
        info.id = Some(id.into());
        framework.info = info;
        framework.roles = checked.roles;
        framework.min_allocatable = checked.min_allocatable;
        framework.capabilities = checked.capabilities;
        framework.failover_timeout = checked.failover_timeout;
        framework.expiry_backoffs = OfferExpiryBackoffs::default();
        framework.state = FrameworkState::Connected {
            conn,
            since: self.out.now,
        };
        let name = framework.info.name.clone();
        self.out.publish(
            "framework-reconnected",
            EventSubject::framework(id),
            format!(
                "framework {name} resubscribed with {} tasks",
                framework.tasks.len()
            ),
        );
        match previous {
            FrameworkState::Connected { conn: old, .. } => {
                self.framework_conns.remove(&old);
                self.out.fail_framework(old, FAILED_OVER.to_owned());
            }
            FrameworkState::Disconnected { until, .. }
            | FrameworkState::Recovered { until, .. } => {
                self.timers.cancel(until, MasterTimer::Failover(id.clone()));
            }
            // Unreachable: the id of a removed framework is barred.
            FrameworkState::Removed { .. } => {}
        }
        // The new instance does not know the offers of the old one.
        self.forget_demand(id);
        self.withdraw_offers_of_framework(id);
        self.withdraw_inverse_offers_of_framework(id);
        Ok(())
    }

    /// Handles UPDATE_FRAMEWORK, which changes the subscription of a connected framework.
    pub(in super::super) fn on_update_framework(
        &mut self,
        id: &FrameworkId,
        update: scheduler::call::UpdateFramework,
    ) -> Result<(), SchedulerCallError> {
        let mut info = update.framework_info;
        let has_mesos_semantics = self
            .frameworks
            .get(id)
            .is_some_and(|f| f.has_mesos_semantics);
        let checked = ValidatedFrameworkInfo::for_call(&info, has_mesos_semantics)?;
        let suppressed = checked.suppressed(&update.suppressed_roles)?;
        let constraints =
            super::requirements::constraints(&checked.roles, update.offer_constraints.as_ref())?;
        let framework = self
            .frameworks
            .get_mut(id)
            .ok_or_else(|| SchedulerCallError::FrameworkGone { id: id.clone() })?;
        if let Some(named) = info.id.as_ref().filter(|named| named.value != id.as_str()) {
            return Err(SchedulerCallError::ForeignFrameworkInfo {
                named: super::super::text::truncated(&named.value),
                id: id.clone(),
            });
        }
        let old = &framework.info;
        for (field, is_unchanged) in [
            ("user", old.user == info.user),
            ("principal", old.principal == info.principal),
            ("checkpoint", old.checkpoint() == info.checkpoint()),
        ] {
            if !is_unchanged {
                return Err(SchedulerCallError::ImmutableField { field });
            }
        }
        info.id = Some(id.into());
        framework.info = info;
        framework.roles = checked.roles;
        framework.min_allocatable = checked.min_allocatable;
        framework.capabilities = checked.capabilities;
        framework.failover_timeout = checked.failover_timeout;
        framework.suppressed = suppressed;
        framework.constraints = constraints;
        framework.offer_constraints = update.offer_constraints;
        self.allocator.add_framework(id, framework.spec());
        self.out.persist(framework.record());
        let name = &framework.info.name;
        let roles: Vec<&str> = framework.roles.iter().map(|r| r.as_str()).collect();
        let message = format!(
            "framework {name} updated its subscription; its roles are {}",
            roles.join(", ")
        );
        self.out
            .publish("framework-updated", EventSubject::framework(id), message);
        let stale_offers: Vec<u64> = framework
            .offers
            .iter()
            .filter(|number| {
                let offer = self.offers.get(**number);
                offer.is_some_and(|offer| !framework.roles.contains(&offer.grant.role))
            })
            .copied()
            .collect();
        for number in stale_offers {
            self.rescind_offer(number);
        }
        self.update_network(|network, cluster| network.note_framework_names(cluster, id));
        self.framework_changed(MasterStateChange::FrameworkUpdated, id);
        self.offers.request_round();
        Ok(())
    }

    fn new_framework_id(&mut self) -> Result<FrameworkId, String> {
        loop {
            let id = format!("{}-{:04}", self.config.info.id, self.next_framework);
            self.next_framework += 1;
            let id = FrameworkId::parse(&id).map_err(|e| e.to_string())?;
            // A framework may have subscribed with its own id in the format that this master
            // generates.
            if !self.frameworks.contains_key(&id) && !self.barred_frameworks.contains(&id) {
                return Ok(id);
            }
        }
    }

    pub(in super::super) fn on_framework_opened(&mut self, conn: ConnId) {
        self.framework_conns.insert(conn, None);
        let at = self.out.now + HANDSHAKE_TIMEOUT;
        self.timers.set(at, MasterTimer::SubscribeTimeout(conn));
    }

    pub(in super::super) fn on_subscribe_timeout(&mut self, conn: ConnId) {
        if self.framework_conns.get(&conn) == Some(&None) {
            self.framework_conns.remove(&conn);
            self.out
                .close_framework(conn, "no SUBSCRIBE was received within 15 s".to_owned());
        }
    }

    pub(in super::super) fn on_heartbeat(&mut self, conn: ConnId) {
        if self.framework_conns.contains_key(&conn) {
            self.out
                .send_framework(conn, empty_event(scheduler::event::Type::Heartbeat));
            let at = self.out.now + self.config.heartbeat_interval;
            self.timers.set(at, MasterTimer::Heartbeat(conn));
        }
    }
}

fn principal(principal: Option<&str>) -> String {
    principal.map_or_else(|| "nobody".to_owned(), super::super::text::truncated)
}
