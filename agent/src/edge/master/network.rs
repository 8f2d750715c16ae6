//! The cluster network's part of a session: reports to the master, and the endpoint table from it.

use allotment_containerizer::supervisor::provision::Provisioner;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::{AgentMessage, NetworkApplied, NetworkUpdate};
use tokio::sync::mpsc;

/// Updates that may wait to be applied; with more, the agent stops reading from the master.
pub(super) const UPDATE_QUEUE_LEN: usize = 256;

/// Runs while the agent is registered. The sender is weak, because the stream ends when the link
/// drops its own.
pub(super) async fn follow(
    provisioner: Provisioner,
    mut updates: mpsc::Receiver<NetworkUpdate>,
    outgoing: mpsc::WeakSender<AgentMessage>,
) -> Option<()> {
    let networks = provisioner.opened_networks()?;
    let mut reports = networks.reports()?;
    let mut interest = networks.interest()?;
    reports.mark_changed();
    let mut received = Vec::new();
    loop {
        let outgoing_message = tokio::select! {
            biased;
            // The first one must precede the report, which would get the whole table.
            change = interest.next() => AgentMessageKind::NetworkInterest(change?),
            changed = reports.changed() => {
                changed.ok()?;
                AgentMessageKind::Network(reports.borrow_and_update().clone())
            }
            n = updates.recv_many(&mut received, UPDATE_QUEUE_LEN) => {
                if n == 0 {
                    return None;
                }
                let Some((complete, revision)) = take_complete(&mut received) else { continue };
                provisioner.ingress().follow_table(networks, complete).await;
                AgentMessageKind::NetworkApplied(NetworkApplied { revision })
            }
        };
        let message = Some(outgoing_message);
        let sender = outgoing.upgrade()?;
        sender.send(AgentMessage { message }).await.ok()?;
    }
}

/// Takes the updates whose last part has arrived, each as one message, with the latest revision.
fn take_complete(received: &mut Vec<NetworkUpdate>) -> Option<(Vec<NetworkUpdate>, u64)> {
    let last = received.iter().rposition(|part| !part.more())?;
    let revision = received[last].revision;
    let mut complete: Vec<NetworkUpdate> = Vec::new();
    for part in received.drain(..=last) {
        match complete.last_mut().filter(|update| update.more()) {
            Some(update) => append(update, part),
            None => complete.push(part),
        }
    }
    Some((complete, revision))
}

fn append(update: &mut NetworkUpdate, part: NetworkUpdate) {
    update.more = part.more;
    update.complete = part.complete.or(update.complete);
    update.peers.extend(part.peers);
    update.removed_peers.extend(part.removed_peers);
    update.endpoints.extend(part.endpoints);
    update.removed_endpoints.extend(part.removed_endpoints);
    update.services.extend(part.services);
    update.removed_services.extend(part.removed_services);
    update.records.extend(part.records);
    update.removed_records.extend(part.removed_records);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_an_update_are_applied_together() {
        let part = |revision, more, id: &str| NetworkUpdate {
            revision,
            more: Some(more),
            removed_endpoints: vec![id.to_owned()],
            ..NetworkUpdate::default()
        };
        let mut received = vec![part(1, true, "a"), part(1, false, "b"), part(2, true, "c")];
        let (whole, revision) = take_complete(&mut received).unwrap();
        assert_eq!((whole.len(), revision), (1, 1));
        assert_eq!(whole[0].removed_endpoints, ["a", "b"]);
        assert_eq!(take_complete(&mut received), None);
        assert_eq!(received, [part(2, true, "c")]);
    }
}
