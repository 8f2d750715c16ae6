//! Keeps the master's copy of a framework's definitions current, and remembers their status.
//!
//! A session starts with an empty message. Only a master that answers it gets the definitions, so
//! an older one rejects a single call.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;

use super::timeout_entry;
use super::wire::service_definitions::Keys;
use super::wire::{
    DefinitionStatus, DefinitionTraffic, IngressAddresses, ServiceDefinition, ServiceDefinitions,
};
use crate::{MASTER_AGENT_ID, ROUTES_EXECUTOR_ID};

/// A message ends with the definition that takes it past this size.
const MESSAGE_LEN: usize = 512 * 1024;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum SessionStage {
    #[default]
    Disconnected,
    GreetingDue,
    Greeted,
    /// All definitions must be sent, and all others removed.
    SyncDue,
    Synced,
}

/// A framework's definitions.
#[derive(Debug, Default)]
pub struct RoutePublisher {
    stage: SessionStage,
    definitions: BTreeMap<String, ServiceDefinition>,
    unsent: BTreeSet<String>,
    problems: BTreeMap<String, Vec<String>>,
    addresses: Option<IngressAddresses>,
}

/// What a status has changed.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StatusChanges {
    /// The keys whose problems have changed.
    pub keys: BTreeSet<String>,
    pub has_new_addresses: bool,
    pub traffic: Vec<DefinitionTraffic>,
}

/// Whether a MESSAGE with these ids is from or for the master's table of routes.
pub fn is_for_routes(agent_id: &str, executor_id: &str) -> bool {
    agent_id == MASTER_AGENT_ID && executor_id == ROUTES_EXECUTOR_ID
}

impl RoutePublisher {
    /// Adds, replaces or removes a definition.
    pub fn set(&mut self, key: &str, definition: Option<ServiceDefinition>) {
        if self.definitions.get(key) == definition.as_ref() {
            return;
        }
        match definition {
            Some(definition) => self.definitions.insert(key.to_owned(), definition),
            None => self.definitions.remove(key),
        };
        if self.stage == SessionStage::Synced {
            self.unsent.insert(key.to_owned());
        }
    }

    pub fn get(&self, key: &str) -> Option<&ServiceDefinition> {
        self.definitions.get(key)
    }

    pub const fn on_subscribed(&mut self) {
        self.stage = SessionStage::GreetingDue;
    }

    pub const fn on_disconnected(&mut self) {
        self.stage = SessionStage::Disconnected;
    }

    /// Applies the data of a MESSAGE from the master.
    pub fn on_status(&mut self, data: &[u8]) -> StatusChanges {
        let mut changes = StatusChanges::default();
        let Ok(status) = DefinitionStatus::decode(data) else {
            return changes;
        };
        if status.is_complete {
            changes
                .keys
                .extend(std::mem::take(&mut self.problems).into_keys());
            if self.stage == SessionStage::Greeted {
                self.stage = SessionStage::SyncDue;
            }
        }
        for problems in status.problems {
            changes.keys.insert(problems.key.clone());
            match problems.messages.is_empty() {
                true => self.problems.remove(&problems.key),
                false => self.problems.insert(problems.key, problems.messages),
            };
        }
        if status.addresses.is_some() && status.addresses != self.addresses {
            self.addresses = status.addresses;
            changes.has_new_addresses = true;
        }
        changes.traffic = status.traffic;
        changes
    }

    /// The data of the MESSAGE calls to send. Call it only when all definitions are set, because
    /// the master removes the others.
    pub fn take_messages(&mut self) -> Vec<Bytes> {
        let mut messages = vec![];
        let mut current = ServiceDefinitions::default();
        match self.stage {
            SessionStage::GreetingDue => {
                self.stage = SessionStage::Greeted;
                return vec![Bytes::new()];
            }
            SessionStage::SyncDue => {
                self.stage = SessionStage::Synced;
                self.unsent = self.definitions.keys().cloned().collect();
                let keys = self.definitions.keys().cloned().collect();
                current.only = Some(Keys { keys });
            }
            SessionStage::Synced if !self.unsent.is_empty() => {}
            SessionStage::Synced | SessionStage::Disconnected | SessionStage::Greeted => {
                return messages;
            }
        }
        let mut len = 0;
        for key in std::mem::take(&mut self.unsent) {
            if len > MESSAGE_LEN {
                messages.push(std::mem::take(&mut current).encode_to_vec().into());
                len = 0;
            }
            match self.definitions.get(&key) {
                Some(definition) => {
                    let definition = timeout_entry::outgoing(definition.clone());
                    len += definition.encoded_len();
                    current.definitions.push(definition);
                }
                None => {
                    len += key.len();
                    current.removed.push(key);
                }
            }
        }
        messages.push(current.encode_to_vec().into());
        messages
    }

    /// Why routes of a definition are not published, according to the master.
    pub fn problems(&self, key: &str) -> &[String] {
        self.problems.get(key).map_or(&[], Vec::as_slice)
    }

    /// The ingress' ports and nodes, once the master has sent them.
    pub const fn addresses(&self) -> Option<&IngressAddresses> {
        self.addresses.as_ref()
    }
}

impl IngressAddresses {
    /// The addresses of a group's nodes.
    pub fn of_group<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a str> {
        let nodes = self.nodes.iter();
        let members = nodes.filter(move |node| node.groups.iter().any(|known| known == group));
        members.map(|node| node.address.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(key: &str) -> Option<ServiceDefinition> {
        Some(ServiceDefinition {
            key: key.to_owned(),
            ..Default::default()
        })
    }

    fn sent(publisher: &mut RoutePublisher) -> Vec<ServiceDefinitions> {
        let messages = publisher.take_messages().into_iter();
        messages
            .map(|data| ServiceDefinitions::decode(data).unwrap())
            .collect()
    }

    #[test]
    fn a_session_gets_everything_once_its_master_has_answered_and_then_only_changes() {
        let complete = DefinitionStatus {
            is_complete: true,
            ..Default::default()
        };
        let mut publisher = RoutePublisher::default();
        publisher.set("a", definition("a"));
        for _ in 0..2 {
            publisher.on_subscribed();
            assert_eq!(sent(&mut publisher), [ServiceDefinitions::default()]);
            assert_eq!(sent(&mut publisher), []);
            publisher.on_status(&complete.encode_to_vec());
            let [all] = &sent(&mut publisher)[..] else {
                panic!()
            };
            assert_eq!(all.only.as_ref().unwrap().keys, ["a"]);
            assert_eq!(all.definitions.len(), 1);
        }
        publisher.set("a", definition("a"));
        assert_eq!(sent(&mut publisher), []);
        publisher.set("a", None);
        assert_eq!(sent(&mut publisher)[0].removed, ["a"]);
    }
}
