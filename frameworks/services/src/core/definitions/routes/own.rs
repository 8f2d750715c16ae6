//! The labels `ALLOT_INGRESS_…`.

use allotment_routes::internal::wire::{CertificateSource, Route};
use allotment_routes::route::{DEFAULT_GROUP, TIMEOUT_MAX, check_group};

use super::{AppRoutes, RouteTarget};
use crate::core::app::AppDefinition;
use crate::core::options::{
    INGRESS_CERTIFICATE, INGRESS_GROUP, INGRESS_HOSTS, INGRESS_PORT, INGRESS_PREFIX,
    INGRESS_REDIRECT, INGRESS_TIMEOUT, duration,
};

const OPTIONS: [&str; 5] = [
    INGRESS_PORT,
    INGRESS_CERTIFICATE,
    INGRESS_REDIRECT,
    INGRESS_GROUP,
    INGRESS_TIMEOUT,
];

pub(super) fn read(app: &AppDefinition, routes: &mut AppRoutes) {
    let value = |label: &str| app.labels.get(label).map(|text| text.trim());
    let has_hosts = app.label_items(INGRESS_HOSTS).next().is_some();
    for key in app
        .labels
        .keys()
        .filter(|key| key.starts_with(INGRESS_PREFIX) && *key != INGRESS_HOSTS)
    {
        if !OPTIONS.contains(&key.as_str()) {
            routes.reject(
                key,
                format!("is unknown; use {INGRESS_HOSTS}, {}", OPTIONS.join(", ")),
            );
        } else if !has_hosts && key != INGRESS_TIMEOUT {
            routes.warn(key, format!("is ignored without {INGRESS_HOSTS}"));
        }
    }
    if !has_hosts {
        return;
    }
    let target = value(INGRESS_PORT).map_or(RouteTarget::First, RouteTarget::parse);
    if target.common_port(app).is_none() {
        let message =
            "names no TCP port of the app; use a number from 1 to 65535, or a port's name";
        return routes.reject(INGRESS_PORT, message);
    }
    let group = value(INGRESS_GROUP).unwrap_or(DEFAULT_GROUP);
    if let Err(error) = check_group(group) {
        return routes.reject(INGRESS_GROUP, error.to_string());
    }
    let redirect_status = match value(INGRESS_REDIRECT) {
        None | Some("false") => 0,
        Some("true") => 308,
        Some(text) => {
            return routes.reject(
                INGRESS_REDIRECT,
                format!("is \"{text:.100}\"; use true or false"),
            );
        }
    };
    let (source, certificate) = match value(INGRESS_CERTIFICATE) {
        None => (CertificateSource::Automatic, ""),
        Some("acme") => (CertificateSource::Acme, ""),
        Some("cluster") => (CertificateSource::Cluster, ""),
        Some(path) if path.starts_with('/') => (CertificateSource::Secret, path),
        Some(text) => {
            let message = format!(
                "is \"{text:.100}\"; use acme, cluster, or a secret's path such as /shop/tls"
            );
            return routes.reject(INGRESS_CERTIFICATE, message);
        }
    };
    for address in app.label_items(INGRESS_HOSTS) {
        let route = match Route::for_address(address) {
            Ok(route) => route,
            Err(error) => return routes.reject(INGRESS_HOSTS, error.to_string()),
        };
        let route = Route {
            group: group.to_owned(),
            redirect_status,
            certificate_source: source.into(),
            certificate: certificate.to_owned(),
            ..route
        };
        if !routes.push(route, &target) {
            return routes.reject(INGRESS_HOSTS, "has too many hosts; use a wildcard");
        }
    }
}

/// Gives the routes of all dialects the app's timeout.
pub(super) fn apply_timeout(app: &AppDefinition, routes: &mut AppRoutes) {
    let expected = format!(
        "a duration from 1s to {}h, such as 5m",
        TIMEOUT_MAX.as_secs() / 3600
    );
    let parse = |text: &str| duration(text).filter(|it| it.as_secs() > 0 && *it <= TIMEOUT_MAX);
    match app.label_value(INGRESS_TIMEOUT, &expected, parse) {
        Ok(None) => {}
        Err(error) => routes.reject(INGRESS_TIMEOUT, error.to_string()),
        Ok(Some(_)) if routes.routes.is_empty() => {
            routes.warn(INGRESS_TIMEOUT, "is ignored, because the app has no route");
        }
        Ok(Some(timeout)) => {
            for it in &mut routes.routes {
                it.route.set_response_timeout(timeout);
            }
        }
    }
}

impl AppDefinition {
    /// The secret with its certificate, which its author must be allowed to use.
    pub(in crate::core) fn certificate_secret(&self) -> Option<&str> {
        let value = self.labels.get(INGRESS_CERTIFICATE)?.trim();
        value.starts_with('/').then_some(value)
    }
}
