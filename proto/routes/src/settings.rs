//! The operator's settings of the ingress: their defaults and validation.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::route::{RouteError, check_group, parse_host};
use crate::wire::IngressSettings;

/// The most entries of each list.
const LIST_MAX: usize = 1000;

/// Why settings are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IngressSettingsError {
    #[error(transparent)]
    Route(#[from] RouteError),
    #[error("the ports for HTTP and HTTPS are both {port}; choose two ports, or 0 for one of them")]
    SamePort { port: u32 },
    #[error("the group {group} has no agents; name some, or an attribute")]
    NoAgents { group: String },
    #[error("{text:.100?} is not an attribute; write NAME:VALUE, such as edge:true")]
    Attribute { text: String },
    #[error("{text:.100?} is not an IP address; use one such as 192.0.2.1")]
    Address { text: String },
    #[error("{text:.100?} is not a network; use one such as 10.0.0.0/8")]
    Network { text: String },
    #[error("the {limit} is 0; use a larger value")]
    Zero { limit: &'static str },
    #[error("{url:.200?} is not an ACME directory; use its https URL")]
    AcmeUrl { url: String },
    #[error("ACME proves a host name over HTTP, and is useful only with HTTPS; enable both ports")]
    AcmePorts,
    #[error("{domain:.100?} is a wildcard; name the domain itself, which includes all names below")]
    WildcardDomain { domain: String },
    #[error("a list has more than {LIST_MAX} entries; shorten it")]
    TooLong,
}

/// A network, or one address.
pub fn parse_network(text: &str) -> Option<IpNet> {
    let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
    text.parse().ok().or_else(address)
}

impl IngressSettings {
    /// The settings of a cluster whose ingress was never configured.
    pub fn initial() -> Self {
        Self {
            http_port: 80,
            https_port: 443,
            body_bytes_max: 1 << 30,
            response_timeout_seconds: 60,
            idle_timeout_seconds: 75,
            has_access_log: true,
            ..Self::default()
        }
    }

    /// Whether any agent is asked to serve.
    pub const fn is_enabled(&self) -> bool {
        !self.groups.is_empty()
    }

    /// The team to which the operator has assigned a host, by its longest domain.
    pub fn assigned_team(&self, host: &str) -> Option<&str> {
        let mut domains = std::iter::successors(Some(host), |name| Some(name.split_once('.')?.1));
        domains.find_map(|domain| self.domain_teams.get(domain).map(String::as_str))
    }

    /// # Errors
    /// The first invalid setting.
    pub fn validate(&self) -> Result<(), IngressSettingsError> {
        use IngressSettingsError as Error;
        let members = self.groups.iter();
        let members = members.map(|group| 1 + group.agents.len() + group.attributes.len());
        let lengths = [
            members.sum(),
            self.trusted_proxies.len(),
            self.certificates.len(),
            self.domain_teams.len(),
        ];
        if lengths.iter().any(|len| *len > LIST_MAX) {
            return Err(Error::TooLong);
        }
        for group in &self.groups {
            check_group(&group.name)?;
            if group.agents.is_empty() && group.attributes.is_empty() && !group.has_all_agents {
                let group = group.name.clone();
                return Err(Error::NoAgents { group });
            }
            if let Some(text) = group.attributes.iter().find(|text| !text.contains(':')) {
                return Err(Error::Attribute { text: text.clone() });
            }
        }
        let port = self.http_port.max(self.https_port);
        if port > u32::from(u16::MAX) {
            return Err(RouteError::Port { port }.into());
        }
        if self.http_port == self.https_port {
            return Err(Error::SamePort { port });
        }
        let text = &self.listen_address;
        if !text.is_empty() && text.parse::<IpAddr>().is_err() {
            return Err(Error::Address { text: text.clone() });
        }
        let mut proxies = self.trusted_proxies.iter();
        if let Some(text) = proxies.find(|text| parse_network(text).is_none()) {
            return Err(Error::Network { text: text.clone() });
        }
        let limits = [
            ("largest body", self.body_bytes_max),
            ("response timeout", self.response_timeout_seconds.into()),
            ("idle timeout", self.idle_timeout_seconds.into()),
        ];
        if let Some((limit, _)) = limits.into_iter().find(|(_, value)| *value == 0) {
            return Err(Error::Zero { limit });
        }
        let functions = Some(&self.functions_domain).filter(|domain| !domain.is_empty());
        for domain in self.domain_teams.keys().chain(functions) {
            if parse_host(domain)? != *domain {
                let host = domain.clone();
                return Err(RouteError::Host { host }.into());
            }
            if domain.starts_with("*.") {
                let domain = domain.clone();
                return Err(Error::WildcardDomain { domain });
            }
        }
        match &self.acme {
            Some(acme) if !acme.directory_url.starts_with("https://") => Err(Error::AcmeUrl {
                url: acme.directory_url.clone(),
            }),
            Some(_) if self.http_port.min(self.https_port) == 0 => Err(Error::AcmePorts),
            Some(_) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_assigned_domain_decides() {
        let mut settings = IngressSettings::initial();
        for (domain, team) in [("example", "ops"), ("shop.example", "shop")] {
            settings.domain_teams.insert(domain.into(), team.into());
        }
        assert_eq!(settings.validate(), Ok(()));
        assert_eq!(settings.assigned_team("*.shop.example"), Some("shop"));
        assert_eq!(settings.assigned_team("myshop.example"), Some("ops"));
        assert_eq!(settings.assigned_team("example.org"), None);
    }

    #[test]
    fn contradictory_settings_are_rejected() {
        let invalid = |change: fn(&mut IngressSettings)| {
            let mut settings = IngressSettings::initial();
            change(&mut settings);
            settings.validate().unwrap_err()
        };
        let port = 443;
        assert_eq!(
            invalid(|it| it.http_port = 443),
            IngressSettingsError::SamePort { port }
        );
        assert!(matches!(
            invalid(|it| it.trusted_proxies.push("10.0.0.0/33".into())),
            IngressSettingsError::Network { .. }
        ));
        assert!(matches!(
            invalid(|it| it.response_timeout_seconds = 0),
            IngressSettingsError::Zero { .. }
        ));
    }
}
