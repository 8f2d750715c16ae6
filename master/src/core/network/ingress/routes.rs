//! Stores a definition's routes, and decides which of them are published.

use std::collections::BTreeMap;

use allotment_routes::internal::wire::{Route, ServiceDefinition};
use allotment_routes::route::{ANY_HOST, ROUTES_MAX, RouteError, TIMEOUT_MAX};
use allotment_routes::team_of;
use allotment_types::FrameworkId;
use prost::Message as _;

use super::super::super::tables::ClusterTables;
use super::super::super::text::truncated;
use super::super::error::PortClashError;
use super::super::labels::FrontendPort;
use super::super::{MasterNetworkState, NetworkAction};
use super::claims::{self, Claimant};
use super::stored::StoredRoutes;
use super::{DefinitionError, definition_id, split_id};

/// The largest definition, and the most bytes of all, which share a namespace of the store.
const DEFINITION_LEN_MAX: usize = 512 * 1024;
const ALL_LEN_MAX: usize = 10 << 20;

/// Why the master does not publish a route.
#[derive(Debug, thiserror::Error)]
enum RouteRejection {
    #[error(transparent)]
    Invalid(#[from] RouteError),
    #[error(
        "its response timeout is {seconds} s, and the limit is {} s; shorten it",
        TIMEOUT_MAX.as_secs()
    )]
    Timeout { seconds: u32 },
    #[error("its service {service} is not one of its framework's; name one in its own domain")]
    ForeignService { service: String },
    #[error(
        "the host {host} belongs to team {team}; choose another name, or have an operator run \
         `allot ingress assign {host} TEAM`"
    )]
    HostTaken { host: String, team: String },
    #[error("routes without a host belong to team {team}; give this one a host")]
    AnyHostTaken { team: String },
    #[error("{holder} has had the same route for longer; change or remove one of the two")]
    Duplicate { holder: String },
    #[error("port {port} is used by {user}; choose another port")]
    PortTaken { port: u32, user: String },
    #[error(transparent)]
    PortClash(PortClashError),
}

pub(super) fn claimants<'a>(
    id: &'a str,
    stored: &'a StoredRoutes,
) -> impl Iterator<Item = (&'a Route, Claimant)> {
    let team = team_of(&stored.definition.role);
    let routes = stored.definition.routes.iter().zip(&stored.declared_at);
    let valid = routes.filter(|(route, _)| route.validate(&stored.definition).is_ok());
    valid.map(move |(route, &declared_at)| {
        (
            route,
            Claimant {
                declared_at,
                id: id.to_owned(),
                team: team.to_owned(),
            },
        )
    })
}

fn check_timeout(route: &Route) -> Result<(), RouteRejection> {
    let seconds = route.response_timeout_seconds;
    match u64::from(seconds) <= TIMEOUT_MAX.as_secs() {
        true => Ok(()),
        false => Err(RouteRejection::Timeout { seconds }),
    }
}

impl MasterNetworkState {
    /// Replaces or removes the routes of a definition.
    pub(super) fn set_routes(
        &mut self,
        cluster: ClusterTables<'_>,
        framework: &FrameworkId,
        key: &str,
        definition: Option<ServiceDefinition>,
    ) -> Result<(), DefinitionError> {
        let id = definition_id(framework, key);
        let ingress = &mut self.ingress;
        let current = ingress.routes.get(&id).map(|stored| &stored.definition);
        if current == definition.as_ref() {
            return Ok(());
        }
        let len_of =
            |definition: Option<&ServiceDefinition>| definition.map_or(0, |it| it.encoded_len());
        let (len, n_routes) = (
            len_of(definition.as_ref()),
            definition.as_ref().map_or(0, |it| it.routes.len()),
        );
        if len > DEFINITION_LEN_MAX || n_routes > ROUTES_MAX {
            return Err(DefinitionError::TooLarge {
                len,
                len_max: DEFINITION_LEN_MAX,
                n_routes,
            });
        }
        let n_bytes = ingress.n_bytes - len_of(current) + len;
        if n_bytes > ALL_LEN_MAX && n_bytes > ingress.n_bytes {
            return Err(DefinitionError::StoreFull {
                len_max: ALL_LEN_MAX,
            });
        }
        ingress.n_bytes = n_bytes;
        ingress.waiting.remove(&id);
        let previous = ingress.routes.remove(&id).unwrap_or_default();
        let mut affected = Vec::new();
        for (route, claimant) in claimants(&id, &previous) {
            affected.extend(ingress.claims.remove(route, &claimant));
        }
        if let Some(definition) = definition {
            // A route that stays keeps its place before later ones.
            let is_same_team = team_of(&previous.definition.role) == team_of(&definition.role);
            let declared_at = definition.routes.iter().map(|route| {
                let mut earlier = previous.definition.routes.iter().zip(&previous.declared_at);
                let kept = earlier.find(|(old, _)| is_same_team && claims::overlap(old, route));
                ingress.latest_declaration =
                    cluster.now.as_nanos().max(ingress.latest_declaration + 1);
                kept.map_or(ingress.latest_declaration, |(_, at)| *at)
            });
            let declared_at = declared_at.collect();
            let stored = StoredRoutes {
                definition,
                declared_at,
                problems: previous.problems.clone(),
            };
            for (route, claimant) in claimants(&id, &stored) {
                ingress.claims.add(route, &claimant);
            }
            ingress.routes.insert(id.clone(), stored);
            self.review_routes(cluster, &id, Some(&previous));
        } else if !previous.problems.is_empty() {
            ingress.report_problems(framework, key, Vec::new());
        }
        self.writes.put(&id, self.ingress.routes.get(&id));
        for route in &previous.definition.routes {
            self.ingress
                .claims
                .review(cluster.now, &route.host, &mut self.writes);
        }
        affected.sort_unstable();
        affected.dedup();
        for other in affected.iter().filter(|other| **other != id) {
            self.review_routes(cluster, other, None);
        }
        Ok(())
    }

    /// Decides again about these definitions, the earliest first.
    pub(super) fn review_all(&mut self, cluster: ClusterTables<'_>, mut ids: Vec<String>) {
        let routes = &self.ingress.routes;
        ids.sort_by_cached_key(|id| {
            routes
                .get(id)
                .and_then(|it| it.declared_at.iter().min().copied())
        });
        for id in ids {
            self.review_routes(cluster, &id, None);
        }
    }

    /// Decides about each route of a definition. `previous` is its state before a change.
    fn review_routes(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &str,
        previous: Option<&StoredRoutes>,
    ) {
        let (Some(stored), Some((framework, key))) =
            (self.ingress.routes.get(id).cloned(), split_id(id))
        else {
            return;
        };
        let definition = &stored.definition;
        let team = team_of(&definition.role);
        let mut problems = BTreeMap::new();
        for ((index, route), &declared_at) in (0..).zip(&definition.routes).zip(&stored.declared_at)
        {
            let claimant = Claimant {
                declared_at,
                id: id.to_owned(),
                team: team.to_owned(),
            };
            let before = previous.or(Some(&stored));
            let checked = route.validate(definition).map_err(RouteRejection::from);
            let checked = checked
                .and_then(|()| check_timeout(route))
                .and_then(|()| self.check_service(&framework, route))
                .and_then(|()| self.check_claims(cluster, (route, &claimant), before));
            match checked {
                Ok(()) if route.listen_port == 0 => {
                    self.ingress
                        .claims
                        .claim(&route.host, team, &mut self.writes)
                }
                Ok(()) => {}
                Err(rejection) => drop(problems.insert(index, rejection.to_string())),
            }
        }
        match problems.is_empty() {
            true => self.ingress.waiting.remove(id),
            false => self.ingress.waiting.insert(id.to_owned()),
        };
        let before = previous.unwrap_or(&stored).messages();
        let Some(current) = self.ingress.routes.get_mut(id) else {
            return;
        };
        if current.problems != problems {
            current.problems = problems;
            self.writes.put(id, Some(&*current));
        }
        let messages = current.messages();
        for message in messages.iter().filter(|message| !before.contains(message)) {
            let message = format!(
                "{} {}: {message}",
                truncated(&definition.kind),
                truncated(key)
            );
            self.actions.push_back(NetworkAction::PublishProblem {
                agent: None,
                task: None,
                message,
            });
        }
        if messages != before {
            self.ingress.report_problems(&framework, key, messages);
        }
    }

    /// The names of the routes that other routes or ports would keep from being published, each with
    /// the cause. The definition counts as a new version of the one with its kind and key.
    pub(in crate::internal::core) fn preview_routes(
        &self,
        cluster: ClusterTables<'_>,
        definition: &ServiceDefinition,
    ) -> Vec<(String, String)> {
        let current = self.ingress.routes.iter().find(|(_, it)| {
            (&it.definition.kind, &it.definition.key) == (&definition.kind, &definition.key)
        });
        let claimant = Claimant {
            declared_at: u64::MAX,
            id: current.map(|(id, _)| id.clone()).unwrap_or_default(),
            team: team_of(&definition.role).to_owned(),
        };
        let rejected = definition.routes.iter().filter_map(|route| {
            let checked = self.check_claims(cluster, (route, &claimant), current.map(|it| it.1));
            Some((truncated(&route.name()), checked.err()?.to_string()))
        });
        rejected.collect()
    }

    /// Checks a route's host, path and port. A port that it had `before` stays its own.
    fn check_claims(
        &self,
        cluster: ClusterTables<'_>,
        (route, claimant): (&Route, &Claimant),
        before: Option<&StoredRoutes>,
    ) -> Result<(), RouteRejection> {
        self.check_claim(route, claimant)?;
        let mut earlier = before.into_iter().flat_map(StoredRoutes::routes);
        match earlier
            .any(|(old, problem)| old.listen_port == route.listen_port && problem.is_none())
        {
            true => Ok(()),
            false => self.check_port(cluster, route.listen_port),
        }
    }

    fn check_service(&self, framework: &FrameworkId, route: &Route) -> Result<(), RouteRejection> {
        let domain = self.domains.primary_domain(framework).ok();
        let domain = domain.map(|domain| format!("{domain}.{}", allotment_proto::network::DOMAIN));
        let mut zones = domain
            .as_deref()
            .into_iter()
            .chain(self.declared.zone_of(framework));
        let is_own = |zone: &str| {
            route
                .service
                .strip_suffix(zone)
                .is_some_and(|rest| rest.ends_with('.'))
        };
        match route.service.is_empty() || zones.any(is_own) {
            true => Ok(()),
            false => Err(RouteRejection::ForeignService {
                service: truncated(&route.service),
            }),
        }
    }

    fn check_claim(&self, route: &Route, claimant: &Claimant) -> Result<(), RouteRejection> {
        let ingress = &self.ingress;
        let owner = ingress
            .claims
            .owner(&route.host, &ingress.settings)
            .filter(|_| route.listen_port == 0);
        if let Some(team) = owner
            .filter(|owner| *owner != claimant.team)
            .map(str::to_owned)
        {
            return Err(match route.host == ANY_HOST {
                true => RouteRejection::AnyHostTaken { team },
                false => RouteRejection::HostTaken {
                    host: route.host.clone(),
                    team,
                },
            });
        }
        let Some(holder) = ingress.claims.holder(route, claimant) else {
            return Ok(());
        };
        let holder = match ingress
            .routes
            .get(&holder.id)
            .map(|stored| &stored.definition)
        {
            Some(other) if holder.team == claimant.team => {
                format!("{} {}", truncated(&other.kind), truncated(&other.key))
            }
            Some(_) | None => format!("team {}", holder.team),
        };
        Err(match route.listen_port {
            0 => RouteRejection::Duplicate { holder },
            port => RouteRejection::PortTaken { port, user: holder },
        })
    }

    fn check_port(&self, cluster: ClusterTables<'_>, port: u32) -> Result<(), RouteRejection> {
        if port == 0 {
            return Ok(());
        }
        let settings = &self.ingress.settings;
        let frontend = published(port);
        let user = if [settings.http_port, settings.https_port].contains(&port) {
            "the ingress itself"
        } else if self.services.is_published(frontend) {
            "a service that publishes it"
        } else {
            return self
                .host_port_clash(cluster, frontend)
                .map(RouteRejection::PortClash)
                .map_or(Ok(()), Err);
        };
        Err(RouteRejection::PortTaken {
            port,
            user: user.to_owned(),
        })
    }
}

/// A TCP port on all addresses of an agent.
pub(super) const fn published(port: u32) -> FrontendPort {
    FrontendPort {
        is_published: true,
        ..FrontendPort::on_vip(port, false)
    }
}

impl StoredRoutes {
    /// Its problems, for its framework.
    pub(super) fn messages(&self) -> Vec<String> {
        let mut messages = Vec::from_iter(self.routes().filter_map(|(route, problem)| {
            Some(format!(
                "the route {} is not published: {}",
                truncated(&route.name()),
                problem?
            ))
        }));
        messages.dedup();
        messages
    }
}
