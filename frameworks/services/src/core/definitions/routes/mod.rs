//! The routes that an app's labels ask of the ingress.
//!
//! - `own`: Allotment's labels, which are rejected if they are invalid.
//! - `marathon_lb`, `traefik`, `rule`: those of other proxies. An app with such labels is always
//!   accepted, and each label without an effect gets a warning.

mod marathon_lb;
mod own;
mod rule;
#[cfg(test)]
mod tests;
mod traefik;

use allotment_routes::internal::wire::Route;
use allotment_routes::route::ROUTES_MAX;

use crate::core::app::AppDefinition;
use crate::core::options::{EXPOSE, IMAGE_PORT, INGRESS_PREFIX};
use crate::core::ports::{self, InstancePort};

/// The port of a container that declares none, unless its image exposes only others.
pub(in crate::core) const HTTP_PORT: u16 = 80;
const NOTES_MAX: usize = 64;

/// The port of an app that a route leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::core) enum RouteTarget {
    /// Its first TCP port.
    First,
    Index(usize),
    Name(String),
    /// A container port, or on the host's network the `port` of a port definition.
    Number(u16),
}

/// A route without its service and port.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::core) struct AppRoute {
    pub(in crate::core) route: Route,
    pub(in crate::core) target: RouteTarget,
}

/// A label, and what is wrong with it.
pub(in crate::core) type LabelNote = (String, String);

#[derive(Debug, Default)]
pub(in crate::core) struct AppRoutes {
    pub(in crate::core) routes: Vec<AppRoute>,
    pub(in crate::core) warnings: Vec<LabelNote>,
    pub(in crate::core) errors: Vec<LabelNote>,
}

impl AppRoutes {
    fn warn(&mut self, label: &str, message: impl Into<String>) {
        let note = (format!("{label:.200}"), message.into());
        if self.warnings.len() < NOTES_MAX && !self.warnings.contains(&note) {
            self.warnings.push(note);
        }
    }

    fn reject(&mut self, label: &str, message: impl Into<String>) {
        if self.errors.len() < NOTES_MAX {
            self.errors.push((format!("{label:.200}"), message.into()));
        }
    }

    /// Returns `false` once there are too many.
    fn push(&mut self, route: Route, target: &RouteTarget) -> bool {
        self.routes.push(AppRoute {
            route,
            target: target.clone(),
        });
        self.routes.len() <= ROUTES_MAX
    }
}

/// The first TCP port. The default mapping of a container has no number on which an image would
/// listen, so it does not count.
fn first_declared<'a, 'b>(
    app: &AppDefinition,
    all: &'a [InstancePort<'b>],
) -> Option<&'a InstancePort<'b>> {
    let is_declared = |port: &InstancePort<'_>| {
        !app.has_own_network()
            || port.declared != 0
            || port.name != Some("default")
            || app.cmd.is_some()
    };
    (all.iter()).find(|port| port.protocols().any(|it| it == "tcp") && is_declared(port))
}

impl RouteTarget {
    /// A number, or else a name.
    fn parse(text: &str) -> Self {
        text.parse()
            .map_or_else(|_| Self::Name(text.to_owned()), Self::Number)
    }

    /// The port as on the app's virtual IP, for an instance with these host ports. `None` if the app
    /// has no such port.
    pub(in crate::core) fn port(&self, app: &AppDefinition, host_ports: &[u16]) -> Option<u16> {
        let all = ports::instance_ports(app, host_ports);
        let is_tcp = |port: &&InstancePort<'_>| port.protocols().any(|it| it == "tcp");
        let port = match self {
            Self::Number(number) => return Some(*number).filter(|number| *number != 0),
            Self::Index(index) => all.get(*index).filter(is_tcp)?,
            Self::Name(name) => all
                .iter()
                .filter(is_tcp)
                .find(|port| port.name == Some(name))?,
            Self::First => match first_declared(app, &all) {
                Some(port) => port,
                None => {
                    let of_image = app.labels.get(IMAGE_PORT).and_then(|it| it.parse().ok());
                    let guess = app.has_own_network().then(|| of_image.unwrap_or(HTTP_PORT));
                    return app.exposed_ports().next().or(guess);
                }
            },
        };
        Some(if port.declared == 0 {
            port.inside
        } else {
            port.declared
        })
    }

    /// The port of all instances. It is 0 if that depends on their host ports.
    pub(in crate::core) fn common_port(&self, app: &AppDefinition) -> Option<u16> {
        self.port(app, &vec![0; app.n_ports()])
    }
}

impl AppDefinition {
    /// Whether a label may ask for a route. It is quicker than [`Self::routes`].
    pub(in crate::core) fn has_route_labels(&self) -> bool {
        let is_route_label = |key: &String| {
            key.starts_with(INGRESS_PREFIX)
                || key.starts_with(marathon_lb::PREFIX)
                || traefik::is_label(key)
        };
        self.labels.keys().any(is_route_label)
    }

    pub(in crate::core) fn routes(&self) -> AppRoutes {
        let mut routes = AppRoutes::default();
        if !self.has_route_labels() {
            return routes;
        }
        own::read(self, &mut routes);
        marathon_lb::read(self, &mut routes);
        traefik::read(self, &mut routes);
        own::apply_timeout(self, &mut routes);
        let problem = if routes.routes.len() > ROUTES_MAX {
            format!(
                "ask for more than {ROUTES_MAX} routes, so none is published; use fewer hosts and paths"
            )
        } else if self.is_isolated() && !routes.routes.is_empty() {
            "ask for routes, but the app has no network; use container/bridge".to_owned()
        } else {
            return routes;
        };
        routes.routes.clear();
        routes.warn("labels", problem);
        routes
    }

    /// Whether only its image can tell the port of one of its routes.
    pub(in crate::core) fn routes_to_image_port(&self) -> bool {
        self.routes()
            .routes
            .iter()
            .any(|it| it.target == RouteTarget::First)
            && self.has_own_network()
            && self.exposed_ports().next().is_none()
            && first_declared(self, &ports::instance_ports(self, &vec![0; self.n_ports()]))
                .is_none()
    }

    /// The TCP ports of the label [`EXPOSE`].
    pub(in crate::core) fn exposed_ports(&self) -> impl Iterator<Item = u16> {
        self.label_items(EXPOSE)
            .filter_map(|item| item.parse().ok())
            .filter(|port| *port != 0)
    }

    /// The port that its first published route leads to, on its virtual IP. It is 0 if that depends
    /// on the instance.
    pub(in crate::core) fn routed_port(&self) -> Option<u16> {
        let routes = self.routes().routes;
        routes
            .iter()
            .find(|it| it.route.blocked.is_empty())?
            .target
            .common_port(self)
    }
}
