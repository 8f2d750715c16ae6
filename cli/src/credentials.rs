//! Finds the credentials that a command or a component presents.
//!
//! A user's credentials are found automatically: in the file that `--credentials` or
//! `ALLOT_CREDENTIALS` names, or else where `allot login` stored them. They also identify the
//! cluster, and are not presented to a different cluster that the user specifies. A component keeps
//! its own credentials in its data directory.

mod moved;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_client::enroll::{EnrollmentRequest, enroll, keep, keep_hourly, try_enroll};
use allotment_client::{members, updates};
use allotment_files::internal::{read_spare, replace_with_spare};
use allotment_security::credentials::Material;
use allotment_security::verify::fingerprint;
use allotment_security::{Credentials, Invitation, PrincipalKind};
use anyhow::Context as _;

use crate::context::{CliContext, base_url};
use crate::exit::CliError;
use crate::{files, output};

const FILE: &str = "credentials.pem";
/// How often a component compares its credentials with their spare copy.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// Lists the masters of clusters, for processes whose credentials do not.
const MASTERS_FILE: &str = "masters";
/// The administrator's credentials on a master that was set up.
pub(crate) const ADMIN_CREDENTIALS: &str = "/var/lib/allot/master/admin.pem";

/// The path of the user's credentials file, which may not exist yet.
///
/// # Errors
/// There is no home directory.
pub(crate) fn user_file(named: Option<&Path>) -> Result<PathBuf, CliError> {
    if let Some(named) = named {
        return Ok(named.to_owned());
    }
    let directory = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|p| p.is_absolute())
    };
    let settings =
        directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
    let settings = settings.ok_or_else(|| {
        CliError::Usage("HOME is not set; specify a file with --credentials".to_owned())
    })?;
    Ok(settings.join("allot").join(FILE))
}

/// Remembers the masters of each cluster from one command to the next, in the user's cache.
pub(crate) fn remember_masters() {
    let directory = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|p| p.is_absolute())
    };
    if let Some(cache) =
        directory("XDG_CACHE_HOME").or_else(|| Some(directory("HOME")?.join(".cache")))
    {
        members::persist_in(&cache.join("allot").join(MASTERS_FILE));
    }
}

/// Renames an existing credentials file instead of overwriting it, because it may belong to another
/// cluster.
pub(crate) fn back_up(file: &Path) -> std::io::Result<()> {
    match std::fs::rename(file, file.with_extension("old.pem")) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The user's credentials for these masters. `None` if the user has none for them.
///
/// # Errors
/// [`CliError::Usage`] if a specified file cannot be used, or if TLS is requested without
/// credentials.
pub(crate) fn of_user(
    named: Option<&Path>,
    masters: Option<&str>,
) -> Result<Option<Credentials>, CliError> {
    let read = |file: &Path| Credentials::read(file).map_err(|e| CliError::Usage(e.to_string()));
    if let Some(named) = named {
        return read(named).map(Some);
    }
    let file = user_file(None).ok().filter(|file| file.exists());
    // A user who can read a master's directory already controls its cluster.
    let file = file
        .or_else(|| Some(PathBuf::from(ADMIN_CREDENTIALS)).filter(|file| File::open(file).is_ok()));
    let endpoint = |master: &str| {
        let master = base_url(master.trim());
        master
            .split_once("://")
            .map_or_else(|| master.clone(), |(_, endpoint)| endpoint.to_owned())
    };
    let wants_tls = masters.is_some_and(|masters| masters.contains("https://"));
    if let Some(file) = file {
        let found = read(&file)?;
        let known = found
            .material()
            .map(|material| material.masters)
            .unwrap_or_default();
        // A master that was removed may still be named in the environment.
        let redirects_to_known = |master: &str| {
            let cluster = members::of(master).filter(|c| !c.masters().contains(&endpoint(master)));
            cluster.is_some_and(|cluster| cluster.masters().iter().any(|m| known.contains(m)))
        };
        let is_same_cluster = |masters: &str| {
            masters
                .split(',')
                .any(|m| known.contains(&endpoint(m)) || redirects_to_known(m))
        };
        if wants_tls || masters.is_none_or(is_same_cluster) {
            return Ok(Some(found));
        }
        let named = masters.into_iter().flat_map(|masters| masters.split(','));
        return Ok(moved::if_same_cluster(
            found,
            &Vec::from_iter(named.map(endpoint)),
        ));
    }
    if wants_tls {
        return Err(CliError::Usage(
            "https needs credentials; log in with `allot login TOKEN`, or specify a file with \
             --credentials"
                .to_owned(),
        ));
    }
    Ok(None)
}

/// Parses a token, or reads it from a file. A file is safer, because other local users can read
/// command lines.
pub(crate) fn token(argument: &str) -> Result<Invitation, String> {
    let file = Path::new(argument);
    if Invitation::is_meant(argument) || !file.exists() {
        return argument.parse();
    }
    let text = files::read_text("the token", file).map_err(|error| error.to_string())?;
    text.parse()
}

/// How a role joins a secured cluster.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct JoinArgs {
    /// Join a secured cluster with a token from `allot token add`, or a file that contains it;
    /// needed once, and again if `allot ca retire` locked the component out
    #[arg(long, value_name = "TOKEN|FILE", value_parser = token)]
    join: Option<Invitation>,
}

/// A component's credentials and the addresses of its masters.
#[derive(Debug)]
pub(crate) struct ComponentCredentials {
    pub(crate) credentials: Credentials,
    pub(crate) masters: Vec<String>,
}

impl JoinArgs {
    /// Loads the credentials of a component that stores them in `directory` and serves under these
    /// host names.
    ///
    /// If there are none, it enrolls with the token. The credentials are renewed for as long as the
    /// process runs.
    ///
    /// # Errors
    /// The token is rejected, or the file cannot be used.
    pub(crate) async fn join(
        self,
        ctx: &CliContext,
        directory: &Path,
        hosts: Vec<String>,
    ) -> anyhow::Result<ComponentCredentials> {
        let joined = self.open(ctx, directory, hosts).await?;
        let file = directory.join(FILE);
        let kind = Material::read(&file)
            .ok()
            .and_then(|it| Some(it.identity()?.kind));
        if let Some(PrincipalKind::Master | PrincipalKind::Agent) = kind {
            output::note(&format!(
                "clients will reject this framework, because it has joined with the token of a master \
                 or an agent; delete {}, and pass --join with one from `allot token add program NAME`, \
                 after `allot framework rm` has removed it and its tasks",
                file.display()
            ));
        }
        let (credentials, masters) = (joined.credentials.clone(), joined.masters.clone());
        if credentials.are_there() {
            tokio::spawn(keep(credentials, Vec::new()));
        } else {
            tokio::spawn(async move { updates::follow(&credentials, &masters).await });
        }
        Ok(joined)
    }

    /// Like `join`, for an agent, which receives updates over its session's connection.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub(crate) async fn join_as_agent(
        self,
        ctx: &CliContext,
        directory: &Path,
        hosts: Vec<String>,
    ) -> anyhow::Result<ComponentCredentials> {
        let joined = self.open(ctx, directory, hosts).await?;
        if joined.credentials.are_there() {
            tokio::spawn(keep_hourly(joined.credentials.clone()));
        }
        Ok(joined)
    }

    async fn open(
        self,
        ctx: &CliContext,
        directory: &Path,
        hosts: Vec<String>,
    ) -> anyhow::Result<ComponentCredentials> {
        let file = ctx
            .credentials
            .clone()
            .unwrap_or_else(|| directory.join(FILE));
        if self.join.is_none() {
            restore_if_deleted(&file)?;
        }
        repair(&file);
        if let Some(invitation) = &self.join {
            let enrollment = EnrollmentRequest {
                name: hosts.first().cloned(),
                hosts: hosts.clone(),
            };
            if is_of_user(&file) {
                output::note(&format!(
                    "this component runs as the user in {}, and not with the token; to join, unset \
                     ALLOT_CREDENTIALS and omit --credentials",
                    file.display()
                ));
            } else if file.exists() {
                rejoin(&file, invitation, enrollment).await?;
            } else {
                let enrolled = try_enroll(invitation, enrollment).await?;
                enrolled.material.write(&file)?;
            }
        }
        if !file.exists() {
            if !directory.as_os_str().is_empty() {
                members::persist_in(&directory.join(MASTERS_FILE));
            }
            return Ok(ComponentCredentials {
                credentials: Credentials::none(),
                masters: ctx.masters.clone(),
            });
        }
        let credentials = Credentials::read(&file)?;
        keep_repaired(file);
        credentials.set_hosts(hosts);
        let known = credentials
            .material()
            .map(|material| material.masters)
            .unwrap_or_default();
        let masters = if ctx.is_named {
            ctx.masters.clone()
        } else {
            known.iter().map(|master| base_url(master)).collect()
        };
        members::link(&masters, &known);
        Ok(ComponentCredentials {
            credentials,
            masters,
        })
    }
}

fn is_of_user(file: &Path) -> bool {
    let identity = Material::read(file).ok().and_then(|it| it.identity());
    identity.is_some_and(|it| it.kind == PrincipalKind::User)
}

/// Keeps a component that has lost its credentials from serving everyone without authentication.
fn restore_if_deleted(file: &Path) -> anyhow::Result<()> {
    let (spare, name) = (file.with_added_extension("spare"), file.display());
    if file.exists() || !spare.exists() {
        return Ok(());
    }
    let contents = read_spare(&spare).with_context(|| {
        format!("{name} is missing, and its spare copy is damaged; pass --join with a new token")
    })?;
    replace_with_spare(file, &contents).with_context(|| format!("cannot restore {name}"))?;
    output::note(&format!(
        "{name} was missing, and has been restored from its spare copy; for new credentials, delete \
         it and pass --join, and for an unsecured cluster, delete {} too",
        spare.display()
    ));
    Ok(())
}

/// Blocks. A component that runs with a user's credentials makes no copy of that user's key. The
/// spare of a missing file stays, because the next start may need it.
fn repair(file: &Path) {
    if !file.exists() || is_of_user(file) {
        return;
    }
    match allotment_client::disk::repair_credentials(file) {
        Ok(false) => {}
        Ok(true) => output::note(&format!(
            "{} was damaged, and has been restored from its spare copy; check the disk",
            file.display()
        )),
        Err(error) => tracing::debug!(%error, "cannot keep a spare copy of the credentials"),
    }
}

/// Repairs a component's credentials from their spare copy, now and for as long as it runs.
pub(crate) fn keep_repaired(file: PathBuf) {
    repair(&file);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            let file = file.clone();
            let _reported = tokio::task::spawn_blocking(move || repair(&file)).await;
        }
    });
}

/// Replaces credentials that predate the token's CA. The identity must stay the same, because an
/// agent's id and a framework's state are bound to it.
async fn rejoin(
    file: &Path,
    invitation: &Invitation,
    enrollment: EnrollmentRequest,
) -> anyhow::Result<()> {
    let old = Material::read(file)?;
    let mut known = old.roots.iter().filter_map(fingerprint);
    let Some(identity) = old
        .identity()
        .filter(|_| !known.any(|ca| ca == invitation.fingerprint))
    else {
        output::note(&format!(
            "--join is ignored, because this component has joined already; for new credentials, \
             delete {} first",
            file.display()
        ));
        return Ok(());
    };
    let new = match enroll(invitation, enrollment).await {
        Ok(enrolled) => enrolled.material,
        Err(reason) => {
            output::note(&format!(
                "--join is ignored, and {} is used: {reason}",
                file.display()
            ));
            return Ok(());
        }
    };
    let is_same_cluster = |new: &allotment_security::Identity| {
        // A restored cluster has a new id.
        new.cluster == identity.cluster
            || old.masters.iter().any(|m| invitation.masters.contains(m))
    };
    if !new
        .identity()
        .is_some_and(|new| new.name == identity.name && is_same_cluster(&new))
    {
        return Err(CliError::Usage(format!(
            "{} belongs to {identity} of cluster {}, but the token does not; create a token in that \
             cluster with `allot token add {} {}`",
            file.display(),
            identity.cluster,
            identity.kind,
            identity.principal()
        ))
        .into());
    }
    Ok(new.write(file)?)
}

/// The host names and addresses of a component that listens on this machine, starting with the one
/// that others use.
pub(crate) fn hosts(names: &[Option<&str>], ip: std::net::IpAddr) -> Vec<String> {
    let mut hosts: Vec<String> = Vec::new();
    let local_hostname = allotment_operator::host::hostname();
    let named = names.iter().flatten().map(|name| {
        let name = name
            .split_once("://")
            .map_or(*name, |(_, endpoint)| endpoint);
        let name = name.trim_end_matches('/');
        name.rsplit_once(':')
            .filter(|(host, _)| !host.contains(':') || host.ends_with(']'))
            .map_or(name, |(host, _)| host)
    });
    let address = (!ip.is_unspecified()).then(|| ip.to_string());
    let all = named
        .map(ToOwned::to_owned)
        .chain([local_hostname])
        .chain(address);
    for host in all.chain(["localhost".to_owned(), "127.0.0.1".to_owned()]) {
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

/// Warns that a plaintext component is open to anyone who can reach it, unless it listens only on
/// loopback.
pub(crate) fn warn_if_plaintext(
    role: &str,
    ip: std::net::IpAddr,
    port: u16,
    credentials: &Credentials,
) {
    if ip.is_loopback() || credentials.are_there() {
        return;
    }
    let endpoint = if ip.is_unspecified() {
        format!("port {port} of this machine")
    } else {
        format!("{ip}:{port}")
    };
    output::note(&format!(
        "anyone who can reach {endpoint} has full access to this {role}, and its traffic is \
         plaintext; run `allot secure begin` to secure the cluster, or pass --join if it is secured"
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_component_serves_under_the_names_that_others_use() {
        let any = "0.0.0.0".parse().unwrap();
        let found = hosts(&[Some("http://node7.lab:8080/"), None], any);
        assert_eq!(found[0], "node7.lab");
        assert!(found.contains(&"localhost".to_owned()));
        let found = hosts(&[Some("node7")], "10.0.0.7".parse().unwrap());
        assert!(found[0] == "node7" && found.contains(&"10.0.0.7".to_owned()));
    }
}
