//! The publisher for released definitions.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::twin::transcode;
use crate::internal::publisher::{self as current, StatusChanges};
use crate::internal::timeout_entry;
use crate::wire::{IngressAddresses, ServiceDefinition};

/// A framework's definitions.
#[derive(Debug, Default)]
pub struct RoutePublisher {
    current: current::RoutePublisher,
    /// The definitions as they were set, because [`Self::get`] returns a reference.
    released: BTreeMap<String, ServiceDefinition>,
}

impl RoutePublisher {
    /// Adds, replaces or removes a definition.
    pub fn set(&mut self, key: &str, definition: Option<ServiceDefinition>) {
        let twin = definition.as_ref().map(transcode);
        self.current.set(key, twin.map(timeout_entry::incoming));
        match definition {
            Some(definition) => self.released.insert(key.to_owned(), definition),
            None => self.released.remove(key),
        };
    }

    pub fn get(&self, key: &str) -> Option<&ServiceDefinition> {
        self.released.get(key)
    }

    pub const fn on_subscribed(&mut self) {
        self.current.on_subscribed();
    }

    pub const fn on_disconnected(&mut self) {
        self.current.on_disconnected();
    }

    /// Applies the data of a MESSAGE from the master.
    pub fn on_status(&mut self, data: &[u8]) -> StatusChanges {
        self.current.on_status(data)
    }

    /// The data of the MESSAGE calls to send. Call it only when all definitions are set, because
    /// the master removes the others.
    pub fn take_messages(&mut self) -> Vec<Bytes> {
        self.current.take_messages()
    }

    /// Why routes of a definition are not published, according to the master.
    pub fn problems(&self, key: &str) -> &[String] {
        self.current.problems(key)
    }

    /// The ingress' ports and nodes, once the master has sent them.
    pub const fn addresses(&self) -> Option<&IngressAddresses> {
        self.current.addresses()
    }
}
