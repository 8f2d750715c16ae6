//! Chooses the route of a request. A change and a lookup take logarithmic time.
//!
//! The host's own routes come first, then those of its wildcard, then those for any host. A request
//! never passes from one team's host to another team's route. Within a host the longest path wins,
//! and an exact match wins over a prefix.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::internal::wire::{PathMatch, Route};
use crate::route::{ANY_HOST, wildcard_of};

/// Routes, each with a value.
#[derive(Debug)]
pub struct RouteTable<T> {
    hosts: BTreeMap<String, HostPaths<T>>,
}

type HostPaths<T> = BTreeMap<Vec<u8>, Vec<TableEntry<T>>>;

#[derive(Debug)]
struct TableEntry<T> {
    owner: String,
    team: String,
    path_match: PathMatch,
    serves_http: bool,
    serves_https: bool,
    value: T,
}

impl<T> Default for RouteTable<T> {
    fn default() -> Self {
        Self {
            hosts: BTreeMap::new(),
        }
    }
}

/// The path under which a route is kept. Routes with equal keys and matches are duplicates.
pub fn path_key(route: &Route) -> &str {
    match route.path_match() {
        PathMatch::Segments => route.path.trim_end_matches('/'),
        PathMatch::Prefix if route.path == "/" => "",
        PathMatch::Prefix | PathMatch::Exact => &route.path,
    }
}

impl<T> RouteTable<T> {
    /// Adds a route. `owner` identifies it for [`Self::remove`].
    pub fn insert(&mut self, owner: &str, team: &str, route: &Route, value: T) {
        let paths = self.hosts.entry(route.host.clone()).or_default();
        let entries = paths.entry(path_key(route).into()).or_default();
        entries.push(TableEntry {
            owner: owner.to_owned(),
            team: team.to_owned(),
            path_match: route.path_match(),
            serves_http: route.serves_http,
            serves_https: route.serves_https,
            value,
        });
        let rank = |entry: &TableEntry<T>| match entry.path_match {
            PathMatch::Exact => 0,
            PathMatch::Segments => 1,
            PathMatch::Prefix => 2,
        };
        entries.sort_by(|a, b| (rank(a), &a.owner).cmp(&(rank(b), &b.owner)));
    }

    /// Removes the routes of `owner` that have this route's host and path.
    pub fn remove(&mut self, owner: &str, route: &Route) {
        let Some(paths) = self.hosts.get_mut(&route.host) else {
            return;
        };
        let key = path_key(route).as_bytes();
        if let Some(entries) = paths.get_mut(key) {
            entries.retain(|entry| entry.owner != owner);
            if entries.is_empty() {
                paths.remove(key);
            }
        }
        if paths.is_empty() {
            self.hosts.remove(&route.host);
        }
    }

    /// The route for a host in lower case and a [normalized](crate::path::normalize) path.
    pub fn find(&self, host: &str, path: &[u8], is_https: bool) -> Option<&T> {
        let mut host_team: Option<&String> = None;
        let own = std::iter::once(self.hosts.get(host));
        let wildcard = std::iter::once_with(|| self.hosts.get(&wildcard_of(host)?));
        let any = std::iter::once_with(|| self.hosts.get(ANY_HOST));
        for paths in own.chain(wildcard).chain(any).flatten() {
            match longest_match(paths, path, is_https) {
                Some(entry) if host_team.is_none_or(|team| *team == entry.team) => {
                    return Some(&entry.value);
                }
                Some(_) => {}
                None => host_team = host_team.or(Some(&paths.values().flatten().next()?.team)),
            }
        }
        None
    }
}

fn longest_match<'a, T>(
    paths: &'a HostPaths<T>,
    path: &[u8],
    is_https: bool,
) -> Option<&'a TableEntry<T>> {
    let mut bound = path;
    loop {
        let before = (Bound::Unbounded, Bound::Included(bound));
        let (key, entries) = paths.range::<[u8], _>(before).next_back()?;
        let n_common = key.iter().zip(bound).take_while(|(a, b)| a == b).count();
        if n_common < key.len() {
            bound = &bound[..n_common];
            continue;
        }
        let applies = |entry: &&TableEntry<T>| {
            let is_served = if is_https {
                entry.serves_https
            } else {
                entry.serves_http
            };
            is_served
                && match (entry.path_match, path.get(key.len())) {
                    (PathMatch::Prefix, _) | (_, None) | (PathMatch::Segments, Some(b'/')) => true,
                    (PathMatch::Segments | PathMatch::Exact, Some(_)) => false,
                }
        };
        if let Some(entry) = entries.iter().find(applies) {
            return Some(entry);
        }
        bound = &bound[..key.len().checked_sub(1)?];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn table(routes: &[(&'static str, &str)]) -> RouteTable<&'static str> {
        let mut table = RouteTable::default();
        for (address, team) in routes {
            table.insert(
                address,
                team,
                &Route::for_address(address).unwrap(),
                *address,
            );
        }
        table
    }

    #[test]
    fn a_host_comes_before_its_wildcard_and_never_falls_to_another_team() {
        let table = table(&[
            ("a.shop.example/api", "shop"),
            ("*.shop.example", "shop"),
            ("blog.example/posts", "blog"),
            ("*", "shop"),
        ]);
        let find = |host, path: &str| table.find(host, path.as_bytes(), false).copied();
        assert_eq!(find("a.shop.example", "/api/x"), Some("a.shop.example/api"));
        assert_eq!(find("a.shop.example", "/apix"), Some("*.shop.example"));
        assert_eq!(find("b.a.shop.example", "/"), Some("*"));
        assert_eq!(find("blog.example", "/"), None);
    }

    #[test]
    fn a_removed_route_leaves_nothing_behind() {
        let mut table = table(&[("a.example/x", "a")]);
        table.remove("a.example/x", &Route::for_address("a.example/x").unwrap());
        assert!(table.hosts.is_empty());
    }

    proptest! {
        #[test]
        fn the_lookup_agrees_with_a_scan(
            routes in prop::collection::vec(("/[ab/]{0,4}", 0..3_i32, any::<bool>()), 0..12),
            path in "/[ab/]{0,6}",
        ) {
            let mut table = RouteTable::default();
            let mut best = None;
            for (prefix, path_match, serves_http) in routes {
                let route = Route { path: prefix, path_match, serves_http, ..Route::for_host("h".into()) };
                let key = path_key(&route);
                table.insert("", "", &route, key.len());
                let matches = match route.path_match() {
                    PathMatch::Exact => path == key,
                    PathMatch::Prefix => path.starts_with(key),
                    PathMatch::Segments => path == key || path.starts_with(&format!("{key}/")),
                };
                best = best.max((matches && serves_http).then_some(key.len()));
            }
            prop_assert_eq!(table.find("h", path.as_bytes(), false).copied(), best);
        }
    }
}
