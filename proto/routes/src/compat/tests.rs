//! The released API, as a program written for 0.3.0 uses it.

#![allow(deprecated, reason = "these are tests of the released API")]

use std::time::Duration;

use prost::Message as _;

use crate::publisher::RoutePublisher;
use crate::route::RouteError;
use crate::table::{RouteTable, path_key};
use crate::wire::{DefinitionStatus, Route, ServiceDefinition, ServiceDefinitions};

fn slow_route() -> Route {
    let mut route = Route::for_address("shop.example/cart/").unwrap();
    route.service = "web.services.allot".to_owned();
    route.set_response_timeout(Duration::from_millis(1500));
    route
}

#[test]
fn a_released_route_has_its_timeout_among_its_ports() {
    let (mut route, definition) = (slow_route(), ServiceDefinition::default());
    assert_eq!(route.task_ports, [("/timeout".to_owned(), 2)].into());
    assert_eq!(route.response_timeout(), Some(Duration::from_secs(2)));
    assert_eq!(route.view().name(), route.name());
    assert_eq!(route.validate(&definition), Ok(()));
    route.task_ports.insert("/timeout".to_owned(), 70_000);
    assert_eq!(
        route.validate(&definition),
        Err(RouteError::Port { port: 70_000 })
    );
}

#[test]
fn a_released_table_finds_its_routes() {
    let (mut table, route) = (RouteTable::default(), slow_route());
    assert_eq!(path_key(&route), "/cart");
    table.insert("web", "shop", &route, 7);
    assert_eq!(table.find("shop.example", b"/cart/1", false), Some(&7));
    table.remove("web", &route);
    assert_eq!(table.find("shop.example", b"/cart/1", false), None);
}

#[test]
fn a_released_publisher_sends_its_definitions_with_their_timeouts() {
    let definition = ServiceDefinition {
        key: "web".to_owned(),
        routes: vec![slow_route()],
        ..Default::default()
    };
    let complete = DefinitionStatus {
        is_complete: true,
        ..Default::default()
    };
    let mut publisher = RoutePublisher::default();
    publisher.set("web", Some(definition.clone()));
    assert_eq!(publisher.get("web"), Some(&definition));
    publisher.on_subscribed();
    publisher.take_messages();
    publisher.on_status(&complete.encode_to_vec());
    let sent = ServiceDefinitions::decode(publisher.take_messages().remove(0)).unwrap();
    assert_eq!(sent.definitions, [definition]);
}
