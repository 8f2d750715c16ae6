//! The operator API's event stream: the state, and then its changes.
//!
//! Changes are collected from the first page of the state on. So in a large cluster the first events
//! may repeat what later pages already show, but none is missing.

use std::future::ready;
use std::sync::Arc;

use allotment_client::mesos::{Codec, Failure, first_record};
use allotment_proto::master::{self, event};
use allotment_proto::recordio;
use allotment_security::Caller;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::IntervalStream;

use super::super::access::gate::AuthenticatedCall;
use super::super::driver::CoreLoopEvent;
use super::super::outbox::{OutboxLimits, outbox};
use super::state::{can_view_framework, can_view_task};
use super::{MesosApi, messages};
use crate::internal::core::state::{MasterStateChange, MasterStateParts};

/// About how many bytes a change keeps in memory while it waits for a subscriber.
pub(in super::super) fn size_of_change(change: &MasterStateChange) -> usize {
    size_of::<MasterStateChange>()
        + match change {
            MasterStateChange::TaskAdded(row) | MasterStateChange::TaskUpdated(row) => row.size(),
            MasterStateChange::AgentAdded(row) => row.info.encoded_len(),
            MasterStateChange::AgentRemoved(_) => 0,
            MasterStateChange::FrameworkAdded(row)
            | MasterStateChange::FrameworkUpdated(row)
            | MasterStateChange::FrameworkRemoved(row) => row.info.encoded_len(),
        }
}

/// Serves SUBSCRIBE: streams the current state, and then its changes and heartbeats.
pub(super) async fn subscribe(
    api: &MesosApi,
    caller: Arc<AuthenticatedCall>,
    codec: Codec,
) -> Result<Response, Failure> {
    let (outbox, changes, _) = outbox(OutboxLimits::PEER);
    let observe = |query| {
        api.core().exchange(|answer| CoreLoopEvent::Observe {
            query,
            outbox,
            answer,
        })
    };
    let interval = api.heartbeat_interval;
    let encode = move |state| {
        let mut subscribed = Vec::new();
        messages::embed(1, &messages::get_state(&state), &mut subscribed);
        let rest = event::Subscribed {
            get_state: None,
            heartbeat_interval_seconds: Some(interval.as_secs_f64()),
        };
        subscribed.extend(rest.encode_to_vec());
        let head = empty_event(event::Type::Subscribed);
        recordio::frame(&messages::encode_with(codec, &head, 2, subscribed))
    };
    let first = first_record(
        api.read_with(&caller, MasterStateParts::ALL, observe, encode)
            .await?,
    )?;

    let changes = changes.filter_map(move |change| {
        ready(
            change
                .ok()
                .and_then(|c| event_for_change(&caller.caller, &c)),
        )
    });
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + interval, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let heartbeats = IntervalStream::new(ticks).map(|_| Some(empty_event(event::Type::Heartbeat)));
    // Heartbeats never end, so `None` marks the end of the changes.
    let events = stream::select(changes.map(Some).chain(stream::iter([None])), heartbeats);
    let events = events
        .take_while(|event| ready(event.is_some()))
        .filter_map(ready);
    let events = stream::iter([empty_event(event::Type::Heartbeat)]).chain(events);
    let records = events.map(move |event| codec.record(&event));
    Ok(codec.stream(stream::iter([first]).chain(records)))
}

fn empty_event(kind: event::Type) -> master::Event {
    master::Event {
        r#type: Some(kind.into()),
        ..Default::default()
    }
}

/// The event for a change, if the caller may see it.
fn event_for_change(caller: &Caller, change: &MasterStateChange) -> Option<master::Event> {
    let mut out = master::Event::default();
    let kind = match change {
        MasterStateChange::TaskAdded(row) | MasterStateChange::TaskUpdated(row)
            if !can_view_task(caller, row) =>
        {
            return None;
        }
        MasterStateChange::FrameworkAdded(row)
        | MasterStateChange::FrameworkUpdated(row)
        | MasterStateChange::FrameworkRemoved(row)
            if !can_view_framework(caller, row) =>
        {
            return None;
        }
        MasterStateChange::TaskAdded(row) => {
            let task = messages::task(row);
            out.task_added = Some(event::TaskAdded { task });
            event::Type::TaskAdded
        }
        MasterStateChange::TaskUpdated(row) => {
            let mut task = row.to_task();
            out.task_updated = Some(event::TaskUpdated {
                status: task.statuses.pop()?,
                framework_id: task.framework_id,
                state: task.state,
            });
            event::Type::TaskUpdated
        }
        MasterStateChange::AgentAdded(row) => {
            let agent = messages::agent(row);
            out.agent_added = Some(event::AgentAdded { agent });
            event::Type::AgentAdded
        }
        MasterStateChange::AgentRemoved(id) => {
            let agent_id = id.into();
            out.agent_removed = Some(event::AgentRemoved { agent_id });
            event::Type::AgentRemoved
        }
        MasterStateChange::FrameworkAdded(row) => {
            let framework = messages::framework(row);
            out.framework_added = Some(event::FrameworkAdded { framework });
            event::Type::FrameworkAdded
        }
        MasterStateChange::FrameworkUpdated(row) => {
            let framework = messages::framework(row);
            out.framework_updated = Some(event::FrameworkUpdated { framework });
            event::Type::FrameworkUpdated
        }
        MasterStateChange::FrameworkRemoved(row) => {
            let framework_info = row.info.clone();
            out.framework_removed = Some(event::FrameworkRemoved { framework_info });
            event::Type::FrameworkRemoved
        }
    };
    out.set_type(kind);
    Some(out)
}
