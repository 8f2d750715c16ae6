//! HTTP requests as API Gateway's events, and results as responses. Pure.
//!
//! This file matches routes. [`event`], [`response`] and [`cors`] have one direction or topic each.

pub(crate) mod cors;
pub(crate) mod event;
pub(crate) mod response;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use http::Method;
use percent_encoding::percent_decode_str;

use crate::trigger::Http;

/// The start of the names of the web UI's cookies. Browsers send them to every port of its host.
const CLUSTER_COOKIES: &str = "__Secure-allot-";
/// The ranks of a path's segments.
const LITERAL: u8 = 3;
const PARAMETER: u8 = 2;
const GREEDY: u8 = 1;

/// A route that matches a request.
#[derive(Debug)]
pub(crate) struct RouteMatch {
    /// The route with the highest rank is used.
    pub(crate) rank: (Vec<u8>, bool),
    pub(crate) route: Http,
    /// The request's path without its stage.
    path: String,
    /// Percent-encoded, as they were sent.
    parameters: BTreeMap<String, String>,
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Matches a route, and any method if there is none. With `has_stage`, the path may start with the
/// route's stage.
pub(crate) fn matches(
    route: &Http,
    method: Option<&Method>,
    path: &str,
    has_stage: bool,
) -> Option<RouteMatch> {
    let named = route.method.as_deref().filter(|name| *name != "ANY");
    if named.zip(method).is_some_and(|(a, b)| a != b.as_str()) {
        return None;
    }
    let stage = route.stage_name().filter(|_| has_stage);
    let below_stage =
        stage.and_then(|stage| match path.strip_prefix('/')?.strip_prefix(stage)? {
            "" => Some("/"),
            rest => rest.starts_with('/').then_some(rest),
        });
    // Of two equal matches, the later one wins.
    let candidates = [Some(path), below_stage].into_iter().flatten();
    let matched = candidates.filter_map(|path| Some((match_path(route, path)?, path)));
    let ((rank, parameters), path) = matched.max_by(|((a, _), _), ((b, _), _)| a.cmp(b))?;
    Some(RouteMatch {
        rank: (rank, named.is_some()),
        route: route.clone(),
        path: path.to_owned(),
        parameters,
    })
}

/// The rank of each segment, and the path parameters.
fn match_path(route: &Http, path: &str) -> Option<(Vec<u8>, BTreeMap<String, String>)> {
    let (mut rank, mut parameters) = (Vec::new(), BTreeMap::new());
    let Some(pattern) = &route.path else {
        return Some((rank, parameters));
    };
    let mut segments = path.split('/').filter(|it| !it.is_empty());
    for wanted in pattern.split('/').filter(|it| !it.is_empty()) {
        let mut value = segments.next()?.to_owned();
        match wanted.strip_prefix('{').and_then(|it| it.strip_suffix('}')) {
            Some(name) => {
                let greedy = name.strip_suffix('+');
                if greedy.is_some() {
                    value.extend(segments.by_ref().flat_map(|it| ["/", it]));
                }
                rank.push(if greedy.is_some() { GREEDY } else { PARAMETER });
                parameters.insert(greedy.unwrap_or(name).to_owned(), value);
            }
            None if decoded(&value) == wanted => rank.push(LITERAL),
            None => return None,
        }
    }
    rank.push(0);
    segments.next().is_none().then_some((rank, parameters))
}
