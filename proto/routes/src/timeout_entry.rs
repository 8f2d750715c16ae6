//! Translates between a route's timeout and the form that 0.3.0 has for it.
//!
//! Masters, proxies and frameworks of 0.3.0 know only an entry of `task_ports`, and they drop the
//! field `response_timeout_seconds`. Routes are therefore sent and stored with both forms. In
//! memory they have only the field.

use super::wire::node_entry::Value;
use super::wire::{NodeUpdate, Route, ServiceDefinition, ServiceDefinitions};

/// The entry's key. No task's id has a slash.
pub(crate) const KEY: &str = "/timeout";

/// A message that contains routes.
pub trait HasRoutes {
    fn routes_mut(&mut self) -> impl Iterator<Item = &mut Route>;
}

/// Prepares a message for sending or storing: repeats each timeout in the entry.
pub fn outgoing<T: HasRoutes>(mut message: T) -> T {
    for route in (message.routes_mut()).filter(|it| it.response_timeout_seconds > 0) {
        (route.task_ports).insert(KEY.to_owned(), route.response_timeout_seconds);
    }
    message
}

/// Reads a message that was received or loaded: removes each entry, and takes its timeout unless
/// the field has one.
pub fn incoming<T: HasRoutes>(mut message: T) -> T {
    for route in message.routes_mut() {
        if let Some(seconds) = route.task_ports.remove(KEY)
            && route.response_timeout_seconds == 0
        {
            route.response_timeout_seconds = seconds;
        }
    }
    message
}

impl HasRoutes for Route {
    fn routes_mut(&mut self) -> impl Iterator<Item = &mut Route> {
        std::iter::once(self)
    }
}

impl HasRoutes for ServiceDefinition {
    fn routes_mut(&mut self) -> impl Iterator<Item = &mut Route> {
        self.routes.iter_mut()
    }
}

impl HasRoutes for ServiceDefinitions {
    fn routes_mut(&mut self) -> impl Iterator<Item = &mut Route> {
        self.definitions.iter_mut().flat_map(|it| &mut it.routes)
    }
}

impl HasRoutes for NodeUpdate {
    fn routes_mut(&mut self) -> impl Iterator<Item = &mut Route> {
        let published =
            (self.entries.iter_mut()).filter_map(|entry| match entry.value.as_mut()? {
                Value::Routes(published) => Some(published),
                Value::Certificate(_) | Value::HostCertificate(_) | Value::Challenge(_) => None,
            });
        published.flat_map(|it| &mut it.routes)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::super::wire::{NodeEntry, PublishedRoutes};
    use super::*;
    use crate::wire as released;

    fn route(seconds: u32) -> Route {
        Route {
            response_timeout_seconds: seconds,
            task_ports: [("task".to_owned(), 80)].into(),
            ..Route::default()
        }
    }

    fn read_as<T: Message + Default>(message: &impl Message) -> T {
        T::decode(&*message.encode_to_vec()).unwrap()
    }

    #[test]
    fn a_timeout_survives_a_master_of_0_3_0() {
        let definitions = ServiceDefinitions {
            definitions: vec![ServiceDefinition {
                routes: vec![route(300), route(0)],
                ..Default::default()
            }],
            ..Default::default()
        };
        let old: released::ServiceDefinitions = read_as(&outgoing(definitions.clone()));
        let entries = old.definitions[0]
            .routes
            .iter()
            .map(|it| it.task_ports.get("/timeout"));
        assert_eq!(Vec::from_iter(entries), [Some(&300), None]);
        assert_eq!(incoming(read_as::<ServiceDefinitions>(&old)), definitions);
    }

    #[test]
    fn a_node_update_has_its_timeouts_for_either_version() {
        let update = NodeUpdate {
            entries: vec![NodeEntry {
                key: "web".to_owned(),
                value: Some(Value::Routes(PublishedRoutes {
                    routes: vec![route(300)],
                    ..Default::default()
                })),
            }],
            ..Default::default()
        };
        let sent = outgoing(update.clone());
        let old: released::NodeUpdate = read_as(&sent);
        assert_eq!(incoming(read_as::<NodeUpdate>(&old)), update);
        assert_eq!(incoming(sent), update);
    }

    #[test]
    fn the_field_wins_over_the_entry() {
        let mut both = route(300);
        both.task_ports.insert(KEY.to_owned(), 5);
        assert_eq!(incoming(both), route(300));
    }
}
