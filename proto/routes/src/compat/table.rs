//! The table for released routes.

use crate::internal::table as current;
use crate::wire::Route;

/// Routes, each with a value.
#[derive(Debug)]
pub struct RouteTable<T>(current::RouteTable<T>);

impl<T> Default for RouteTable<T> {
    fn default() -> Self {
        Self(current::RouteTable::default())
    }
}

/// The path under which a route is kept. Routes with equal keys and matches are duplicates.
pub fn path_key(route: &Route) -> &str {
    // The key is always a prefix of the path.
    &route.path[..current::path_key(&route.to_current()).len()]
}

impl<T> RouteTable<T> {
    /// Adds a route. `owner` identifies it for [`Self::remove`].
    pub fn insert(&mut self, owner: &str, team: &str, route: &Route, value: T) {
        self.0.insert(owner, team, &route.to_current(), value);
    }

    /// Removes the routes of `owner` that have this route's host and path.
    pub fn remove(&mut self, owner: &str, route: &Route) {
        self.0.remove(owner, &route.to_current());
    }

    /// The route for a host in lower case and a [normalized](crate::path::normalize) path.
    pub fn find(&self, host: &str, path: &[u8], is_https: bool) -> Option<&T> {
        self.0.find(host, path, is_https)
    }
}
