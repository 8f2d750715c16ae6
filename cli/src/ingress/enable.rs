//! `allot ingress enable`: the nodes and the settings.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use allotment_operator::ingress::configure;
use allotment_operator::secret;
use allotment_routes::ACME_BINDING_SECRET;
use allotment_routes::internal::wire::{AcmeSettings, IngressGroup, IngressSettings, IngressView};
use allotment_routes::route::DEFAULT_GROUP;
use allotment_types::Fixed;

use crate::components::duration;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::{amount, files};

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The value that empties a list or a text.
const NONE: &str = "none";

#[derive(Debug, clap::Args)]
pub(super) struct EnableArgs {
    /// Serve on this agent, by host name or id (repeatable)
    #[arg(long = "node", value_name = "NAME")]
    agent: Vec<String>,
    /// Serve on the agents with this attribute, also future ones (repeatable)
    #[arg(long, value_name = "NAME:VALUE")]
    attribute: Vec<String>,
    /// Serve on every agent
    #[arg(long)]
    all_agents: bool,
    /// Set the group whose agents these are, as in HAPROXY_GROUP [default: external]
    #[arg(long)]
    group: Option<String>,
    /// Set the port for HTTP; 0 turns it off [default: 80]
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
    /// Set the port for HTTPS; 0 turns it off [default: 443]
    #[arg(long, value_name = "PORT")]
    https_port: Option<u16>,
    /// Listen on this address; 0.0.0.0 means all, also IPv6 ones [default: 0.0.0.0]
    #[arg(long)]
    ip: Option<IpAddr>,
    /// Get certificates by ACME for this contact, which accepts the CA's terms; `none` stops that
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// Set the ACME server's directory [default: Let's Encrypt's]
    #[arg(long, requires = "acme_email", value_name = "URL")]
    acme_directory: Option<String>,
    /// Trust the CA in this PEM file for the ACME server
    #[arg(long, requires = "acme_directory", value_name = "FILE")]
    acme_ca: Option<PathBuf>,
    /// Bind the ACME account to the one with this key id at the CA
    #[arg(long, requires_all = ["acme_email", "acme_eab_key"], value_name = "ID")]
    acme_eab_kid: Option<String>,
    /// Read that account's HMAC key from this file, in base64url
    #[arg(long, requires = "acme_eab_kid", value_name = "FILE")]
    acme_eab_key: Option<PathBuf>,
    /// Use the certificate and key in this secret for the hosts that it names (repeatable), or `none`
    #[arg(long, value_name = "SECRET")]
    certificate: Vec<String>,
    /// Believe the X-Forwarded-* headers of proxies in this network (repeatable), or `none`
    #[arg(long, value_name = "CIDR")]
    trusted_proxy: Vec<String>,
    /// Serve each HTTP API of the functions as API.DOMAIN, or `none`
    #[arg(long, value_name = "DOMAIN")]
    functions_domain: Option<String>,
    /// Reject request bodies above this size, in MiB or with a unit [default: 1g]
    #[arg(long, value_parser = amount::mib, value_name = "SIZE")]
    max_body: Option<Fixed>,
    /// Answer 504 if a backend starts no response in this time [default: 60s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    response_timeout: Option<Duration>,
    /// Close a client's connection after this time without a request [default: 75s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    idle_timeout: Option<Duration>,
    /// Write an access log on each node [default: true]
    #[arg(long, value_name = "BOOL")]
    access_log: Option<bool>,
}

impl EnableArgs {
    pub(super) async fn apply(self, ctx: &CliContext) -> anyhow::Result<IngressView> {
        let ca = self
            .acme_ca
            .as_ref()
            .map(|file| files::read_text("--acme-ca", file))
            .transpose()?;
        if !self.agent.is_empty() {
            let agents = allotment_operator::network::fetch(ctx, None).await?.agents;
            let is_known = |name: &&String| {
                agents
                    .iter()
                    .any(|it| it.id == **name || it.hostname.eq_ignore_ascii_case(name))
            };
            if let Some(name) = self.agent.iter().find(|name| !is_known(name)) {
                return Err(CliError::NotFound(format!(
                    "agent {name:?} not found; see `allot node list`"
                ))
                .into());
            }
        }
        if let Some((id, file)) = self.acme_eab_kid.as_ref().zip(self.acme_eab_key.as_ref()) {
            let binding = format!("{id}:{}", files::read_text("--acme-eab-key", file)?.trim());
            secret::set(ctx, ACME_BINDING_SECRET.to_owned(), binding.into_bytes()).await?;
        }
        configure(ctx, Vec::new(), |settings| {
            self.change(settings, ca.unwrap_or_default())
        })
        .await
    }

    fn change(self, settings: &mut IngressSettings, ca_pem: String) -> Result<(), CliError> {
        if !self.agent.is_empty() || !self.attribute.is_empty() || self.all_agents {
            let name = self.group.unwrap_or_else(|| DEFAULT_GROUP.to_owned());
            settings.groups.retain(|group| group.name != name);
            let (agents, attributes, has_all_agents) =
                (self.agent, self.attribute, self.all_agents);
            settings.groups.push(IngressGroup {
                name,
                agents,
                attributes,
                has_all_agents,
            });
        } else if !settings.is_enabled() || self.group.is_some() {
            return Err(CliError::Usage(
                "no agent is picked; add --agent NAME, --attribute NAME:VALUE or --all-agents"
                    .to_owned(),
            ));
        }
        let seconds =
            |time: Duration| u32::try_from(time.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
        let list = |items: Vec<String>| {
            (!items.is_empty()).then(|| Vec::from_iter(items.into_iter().filter(|it| it != NONE)))
        };
        let absolute = |paths: Vec<String>| {
            paths
                .iter()
                .map(|it| format!("/{}", it.trim_start_matches('/')))
                .collect()
        };
        let address = |ip: IpAddr| {
            if ip.is_unspecified() {
                String::new()
            } else {
                ip.to_string()
            }
        };
        let domain = |text: String| {
            if text == NONE {
                String::new()
            } else {
                text.to_ascii_lowercase()
            }
        };
        set(&mut settings.http_port, self.http_port.map(u32::from));
        set(&mut settings.https_port, self.https_port.map(u32::from));
        set(&mut settings.listen_address, self.ip.map(address));
        set(
            &mut settings.certificates,
            list(self.certificate).map(absolute),
        );
        set(&mut settings.trusted_proxies, list(self.trusted_proxy));
        set(
            &mut settings.functions_domain,
            self.functions_domain.map(domain),
        );
        set(
            &mut settings.body_bytes_max,
            self.max_body
                .map(|mib| mib.thousandths().saturating_mul(1 << 20) / 1000),
        );
        set(
            &mut settings.response_timeout_seconds,
            self.response_timeout.map(seconds),
        );
        set(
            &mut settings.idle_timeout_seconds,
            self.idle_timeout.map(seconds),
        );
        set(&mut settings.has_access_log, self.access_log);
        match self.acme_email {
            None => {}
            Some(email) if email == NONE => settings.acme = None,
            Some(email) if !email.contains('@') => {
                return Err(CliError::Usage(format!(
                    "{email:?} is not a mail address; use one such as ops@example.org"
                )));
            }
            Some(email) => {
                let initial = || AcmeSettings {
                    directory_url: LETS_ENCRYPT.to_owned(),
                    ..AcmeSettings::default()
                };
                let acme = settings.acme.get_or_insert_with(initial);
                acme.email = email;
                if let Some(url) = self.acme_directory {
                    (acme.directory_url, acme.ca_pem) = (url, ca_pem);
                }
            }
        }
        Ok(())
    }
}

fn set<T>(setting: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *setting = value;
    }
}
