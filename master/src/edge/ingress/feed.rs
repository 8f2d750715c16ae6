//! The entries that all nodes get, and each node's stream.

use std::collections::{BTreeMap, BTreeSet};

use allotment_routes::internal::timeout_entry;
use allotment_routes::internal::wire::node_entry::Value;
use allotment_routes::internal::wire::{NodeEntry, NodeReport, NodeSettings, NodeUpdate};
use prost::Message as _;

use super::super::outbox::PeerOutbox;

/// A message ends with the entry that takes it past this size.
const MESSAGE_LEN: usize = 256 * 1024;

#[derive(Debug, Default)]
pub(super) struct NodeFeed {
    entries: BTreeMap<String, Value>,
    unsent: BTreeSet<String>,
    revision: u64,
    pub(super) streams: BTreeMap<u64, NodeStream>,
    next_stream: u64,
}

#[derive(Debug)]
pub(super) struct NodeStream {
    pub(super) agent: String,
    outbox: PeerOutbox<NodeUpdate>,
    settings: NodeSettings,
    /// Its latest, without the counts.
    pub(super) report: NodeReport,
}

impl NodeStream {
    /// An outbox that overflows ends its stream, and the agent opens another.
    pub(super) fn send(&self, update: NodeUpdate) {
        let update = timeout_entry::outgoing(update);
        let len = update.encoded_len();
        let _ = self.outbox.push(update, len);
    }
}

/// Tells an agent that it is not a node.
pub(super) fn dismiss(outbox: &PeerOutbox<NodeUpdate>) {
    let _ = outbox.push(
        NodeUpdate {
            is_dismissed: true,
            ..NodeUpdate::default()
        },
        0,
    );
    outbox.end(Ok(()));
}

impl NodeFeed {
    pub(super) fn set(&mut self, key: &str, value: Option<Value>) {
        if self.entries.get(key) == value.as_ref() {
            return;
        }
        match value {
            Some(value) => self.entries.insert(key.to_owned(), value),
            None => self.entries.remove(key),
        };
        self.unsent.insert(key.to_owned());
    }

    /// Starts a stream with all entries. It replaces an earlier one of the agent.
    pub(super) fn open(
        &mut self,
        agent: String,
        settings: NodeSettings,
        outbox: PeerOutbox<NodeUpdate>,
    ) -> u64 {
        self.streams.retain(|_, stream| stream.agent != agent);
        let mut updates = self.updates(self.entries.keys());
        if let Some(first) = updates.first_mut() {
            (first.is_first, first.settings) = (true, Some(settings.clone()));
        }
        if let Some(last) = updates.last_mut() {
            last.is_last = true;
        }
        let stream = NodeStream {
            agent,
            outbox,
            settings,
            report: NodeReport::default(),
        };
        updates.into_iter().for_each(|update| stream.send(update));
        self.next_stream += 1;
        self.streams.insert(self.next_stream, stream);
        self.next_stream
    }

    pub(super) fn close(&mut self, stream: u64) {
        self.streams.remove(&stream);
    }

    /// Sends each agent its settings if they have changed, or dismisses it if it has none.
    pub(super) fn configure(&mut self, settings_of: impl Fn(&str) -> Option<NodeSettings>) {
        self.revision += 1;
        self.streams.retain(|_, stream| {
            let Some(settings) = settings_of(&stream.agent) else {
                dismiss(&stream.outbox);
                return false;
            };
            let is_changed = stream.settings != settings;
            stream.settings = settings;
            stream.report.is_serving &= !is_changed;
            let settings = is_changed.then(|| stream.settings.clone());
            stream.send(NodeUpdate {
                revision: self.revision,
                settings,
                ..NodeUpdate::default()
            });
            true
        });
    }

    /// Sends the changed entries, and returns the revision that has them.
    pub(super) fn flush(&mut self) -> u64 {
        let unsent = std::mem::take(&mut self.unsent);
        if !unsent.is_empty() && !self.streams.is_empty() {
            self.revision += 1;
            for update in self.updates(unsent.iter()) {
                self.streams
                    .values()
                    .for_each(|stream| stream.send(update.clone()));
            }
        }
        self.revision
    }

    /// Whether a node serves, and all that do have applied a revision.
    pub(super) fn has_reached(&self, revision: u64) -> bool {
        let mut serving = self
            .streams
            .values()
            .filter(|stream| stream.report.is_serving)
            .peekable();
        serving.peek().is_some() && serving.all(|stream| stream.report.applied_revision >= revision)
    }

    /// At least one message. Removals come last, and the keys' order puts a certificate before the
    /// hosts that use it.
    fn updates<'a>(&self, keys: impl Iterator<Item = &'a String>) -> Vec<NodeUpdate> {
        let entry = |key: &String| NodeEntry {
            key: key.clone(),
            value: self.entries.get(key).cloned(),
        };
        let mut entries = Vec::from_iter(keys.map(entry));
        entries.sort_by_key(|entry| entry.value.is_none());
        let (mut updates, mut current, mut len) = (Vec::new(), NodeUpdate::default(), 0);
        for entry in entries {
            if len > MESSAGE_LEN {
                current.revision = self.revision.saturating_sub(1);
                updates.push(std::mem::take(&mut current));
                len = 0;
            }
            len += entry.encoded_len();
            current.entries.push(entry);
        }
        current.revision = self.revision;
        updates.push(current);
        updates
    }
}
