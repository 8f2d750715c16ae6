//! Which route a URL takes, or why it takes none. It uses the proxies' own table.

use crate::internal::table::RouteTable;
use crate::route::{ANY_HOST, wildcard_of};
use crate::wire::{IngressView, RouteView};

/// A request, as far as it decides the route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestTarget {
    pub is_https: bool,
    /// In lower case.
    pub host: String,
    /// 0 if the URL has none.
    pub port: u32,
    pub path: String,
}

/// What the ingress does with a request.
#[derive(Debug, Clone, PartialEq)]
pub enum RoutingOutcome<'a> {
    Disabled,
    /// The ingress has no port for the request's scheme.
    SchemeOff,
    /// The path has a dot segment, which gets 400.
    InvalidPath,
    Routed(&'a RouteView),
    /// The route's group has no node.
    Unserved(&'a RouteView),
    /// The route's `problem` says why.
    Unpublished(&'a RouteView),
    /// The route would match with the other scheme.
    OtherScheme(&'a RouteView),
    /// The host has only these routes, which may be none.
    NoRoute(Vec<&'a RouteView>),
}

/// Whether a route's host could match a request's.
pub fn covers(route_host: &str, host: &str) -> bool {
    route_host == host || route_host == ANY_HOST || wildcard_of(host).as_deref() == Some(route_host)
}

/// Decides as a node would that is in every group with nodes.
pub fn outcome<'a>(view: &'a IngressView, target: &RequestTarget) -> RoutingOutcome<'a> {
    let Some(settings) = view.settings.as_ref().filter(|it| it.is_enabled()) else {
        return RoutingOutcome::Disabled;
    };
    let is_served =
        |route: &RouteView| view.nodes.iter().any(|it| it.groups.contains(&route.group));
    let is_installed = |route: &RouteView| route.problem.is_empty() || route.is_blocked;
    let judge = |route: &'a RouteView| match route {
        _ if !route.problem.is_empty() => RoutingOutcome::Unpublished(route),
        _ if !is_served(route) => RoutingOutcome::Unserved(route),
        _ => RoutingOutcome::Routed(route),
    };
    let on_port = view.routes.iter();
    let on_port = on_port.filter(|route| target.port != 0 && route.listen_port == target.port);
    if let Some(route) = on_port.min_by_key(|route| (!is_installed(route), !is_served(route))) {
        return judge(route);
    }
    let port = if target.is_https {
        settings.https_port
    } else {
        settings.http_port
    };
    if port == 0 {
        return RoutingOutcome::SchemeOff;
    }
    let Some(path) = crate::path::normalize(&target.path) else {
        return RoutingOutcome::InvalidPath;
    };
    let routes = view.routes.iter();
    let routes = Vec::from_iter(routes.filter(|route| covers(&route.host, &target.host)));
    let find = |is_wanted: &dyn Fn(&RouteView) -> bool, is_https: bool| {
        let mut table = RouteTable::default();
        for route in routes.iter().filter(|route| is_wanted(route)) {
            table.insert(&route.key, &route.team, &route.to_route(), *route);
        }
        table.find(&target.host, &path, is_https).copied()
    };
    let active = |route: &RouteView| is_installed(route) && is_served(route);
    let found = find(&active, target.is_https);
    match found.or_else(|| find(&|route| !active(route), target.is_https)) {
        Some(route) => judge(route),
        None => find(&active, !target.is_https).map_or_else(
            || RoutingOutcome::NoRoute(routes.clone()),
            RoutingOutcome::OtherScheme,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::wire::{IngressGroup, IngressNodeView, IngressSettings, Route};

    #[test]
    fn each_cause_of_a_404_has_its_own_outcome() {
        let route = |address: &str, change: fn(&mut Route)| {
            let mut route = Route::for_address(address).unwrap();
            change(&mut route);
            route.view()
        };
        let mut settings = IngressSettings::initial();
        settings.groups.push(IngressGroup::default());
        let view = IngressView {
            settings: Some(settings),
            nodes: vec![IngressNodeView {
                groups: vec!["external".to_owned()],
                ..Default::default()
            }],
            routes: vec![
                route("a.example/app", |_| {}),
                route("a.example/app/admin", |it| it.blocked = "auth".to_owned()),
                route("a.example/inner", |it| it.group = "internal".to_owned()),
                route("a.example/secure", |it| it.serves_http = false),
            ],
            ..Default::default()
        };
        let at = |path: &str| {
            let (host, path) = ("a.example".to_owned(), path.to_owned());
            outcome(
                &view,
                &RequestTarget {
                    is_https: false,
                    host,
                    port: 0,
                    path,
                },
            )
        };
        assert_eq!(at("/app/x"), RoutingOutcome::Routed(&view.routes[0]));
        assert_eq!(
            at("/app/admin/x"),
            RoutingOutcome::Unpublished(&view.routes[1])
        );
        assert_eq!(at("/inner"), RoutingOutcome::Unserved(&view.routes[2]));
        assert_eq!(at("/secure"), RoutingOutcome::OtherScheme(&view.routes[3]));
        assert_eq!(
            at("/"),
            RoutingOutcome::NoRoute(view.routes.iter().collect())
        );
        assert_eq!(at("/app/../x"), RoutingOutcome::InvalidPath);
    }
}
