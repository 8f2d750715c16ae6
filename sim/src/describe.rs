//! Short descriptions of messages, for the trace.

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::{agent_message, master_message};
use allotment_proto::scheduler;

use super::network::streams::{DownstreamMessage, SimPeer, UpstreamMessage};

pub(crate) fn stream(number: u64, peer: Option<SimPeer>) -> String {
    match peer {
        Some(SimPeer::Agent(i)) => format!("machine {i} ({number})"),
        Some(SimPeer::Framework(i)) => format!("framework {i} ({number})"),
        None => format!("gone ({number})"),
    }
}

pub(crate) fn up(up: &UpstreamMessage) -> String {
    match up {
        UpstreamMessage::Opened => "opened".to_owned(),
        UpstreamMessage::Call(call) => self::call(call),
        UpstreamMessage::Message(message) => self::message(message),
        UpstreamMessage::Closed => "closed".to_owned(),
    }
}

pub(crate) fn down(down: &DownstreamMessage) -> String {
    match down {
        DownstreamMessage::Event(event) => self::event(event),
        DownstreamMessage::Message(message) => master_message_text(message),
        DownstreamMessage::Closed { reason, .. } => format!("closed: {reason}"),
    }
}

fn call(call: &scheduler::Call) -> String {
    let kind = call.r#type().as_str_name();
    if let Some(accept) = &call.accept {
        let offers: Vec<_> = accept.offer_ids.iter().map(|o| o.value.as_str()).collect();
        let tasks: Vec<_> = accept
            .operations
            .iter()
            .flat_map(|o| o.launch.iter().flat_map(|l| &l.task_infos))
            .map(|t| t.task_id.value.as_str())
            .collect();
        return format!("{kind} {} -> {}", offers.join(","), tasks.join(","));
    }
    if let Some(decline) = &call.decline {
        let offers: Vec<_> = decline.offer_ids.iter().map(|o| o.value.as_str()).collect();
        return format!("{kind} {}", offers.join(","));
    }
    if let Some(kill) = &call.kill {
        return format!("{kind} {}", kill.task_id.value);
    }
    if let Some(ack) = &call.acknowledge {
        return format!("{kind} {}", ack.task_id.value);
    }
    if let Some(reconcile) = &call.reconcile {
        return format!("{kind} {} tasks", reconcile.tasks.len());
    }
    kind.to_owned()
}

fn event(event: &scheduler::Event) -> String {
    let kind = event.r#type().as_str_name();
    if let Some(offers) = &event.offers {
        let offers: Vec<_> = offers
            .offers
            .iter()
            .map(|o| format!("{}@{}", o.id.value, o.agent_id.value))
            .collect();
        return format!("{kind} {}", offers.join(","));
    }
    if let Some(update) = &event.update {
        let status = &update.status;
        let source = if status.uuid.is_some() {
            ""
        } else {
            " (master)"
        };
        let state = status.state().as_str_name();
        return format!("{kind} {} {state}{source}", status.task_id.value);
    }
    if let Some(rescind) = &event.rescind {
        return format!("{kind} {}", rescind.offer_id.value);
    }
    if let Some(rejected) = &event.call_rejected {
        return format!("{kind} {}", rejected.message);
    }
    kind.to_owned()
}

fn message(message: &allot::AgentMessage) -> String {
    match &message.message {
        Some(agent_message::Message::Register(register)) => format!(
            "register {} with {} tasks",
            register.agent.id.as_ref().map_or("new", |id| &id.value),
            register.tasks.len()
        ),
        Some(agent_message::Message::Update(update)) => format!(
            "update {} {} (latest {})",
            update.status.task_id.value,
            update.status.state().as_str_name(),
            update.latest_state().as_str_name()
        ),
        Some(agent_message::Message::Pong(_)) => "pong".to_owned(),
        Some(agent_message::Message::Usage(_)) => "usage".to_owned(),
        Some(agent_message::Message::Unregister(_)) => "unregister".to_owned(),
        Some(agent_message::Message::RevocableEstimate(_)) => "revocable estimate".to_owned(),
        Some(agent_message::Message::Host(_)) => "host report".to_owned(),
        Some(agent_message::Message::Network(_)) => "network report".to_owned(),
        Some(agent_message::Message::NetworkInterest(_)) => "network interest".to_owned(),
        Some(agent_message::Message::NetworkApplied(applied)) => {
            format!("network revision {} applied", applied.revision)
        }
        Some(agent_message::Message::LatestStatus(latest)) => {
            format!("latest status of {}", latest.status.task_id.value)
        }
        Some(agent_message::Message::ExecutorEnded(ended)) => {
            format!("executor {} exited", ended.executor_id.value)
        }
        Some(agent_message::Message::ExecutorMessage(message)) => {
            format!("message from executor {}", message.executor_id.value)
        }
        None => "nothing".to_owned(),
    }
}

fn master_message_text(message: &allot::MasterMessage) -> String {
    match &message.message {
        Some(master_message::Message::Registered(r)) => format!("registered {}", r.agent_id.value),
        Some(master_message::Message::Rejected(r)) => format!("rejected: {}", r.message),
        Some(master_message::Message::Launch(launch)) => {
            let tasks: Vec<_> = launch
                .tasks
                .iter()
                .map(|t| t.task_id.value.as_str())
                .collect();
            format!("launch {}", tasks.join(","))
        }
        Some(master_message::Message::Kill(kill)) => format!("kill {}", kill.task_id.value),
        Some(master_message::Message::Acknowledge(ack)) => {
            format!("acknowledge {}", ack.task_id.value)
        }
        Some(master_message::Message::ShutdownFramework(s)) => {
            format!("shutdown {}", s.framework_id.value)
        }
        Some(master_message::Message::ApplyResources(_)) => "apply resources".to_owned(),
        Some(master_message::Message::Ping(_)) => "ping".to_owned(),
        Some(master_message::Message::UsageRecorded(_)) => "usage recorded".to_owned(),
        Some(master_message::Message::Network(update)) => {
            format!("network revision {}", update.revision)
        }
        Some(master_message::Message::ExecutorMessage(message)) => {
            format!("message to executor {}", message.executor_id.value)
        }
        Some(master_message::Message::ShutdownExecutor(shutdown)) => {
            format!("shutdown of executor {}", shutdown.executor_id.value)
        }
        None => "nothing".to_owned(),
    }
}
