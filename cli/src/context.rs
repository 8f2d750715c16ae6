//! Which cluster a command talks to and how it answers.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use allotment_client::members;
use allotment_proto::allot::masters_client::MastersClient;
use allotment_proto::allot::operator_client::OperatorClient;
use allotment_security::Credentials;
use clap::ArgMatches;
use clap::parser::ValueSource;

use crate::credentials;
use crate::discover;
use crate::exit::Failure;
use crate::leader::Leader;
use crate::output::Format;
use crate::rpc::{self, Peer};

/// Where the help of every command lists what all commands share.
pub(crate) const COMMON: &str = "Common options";

/// Where a master is looked for when none is named.
const DEFAULT_MASTER: &str = "http://127.0.0.1:5050";

/// Flags that every command takes.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Connection {
    /// Connect to these masters, separated by commas; one is enough to discover the others
    /// [default: http://127.0.0.1:5050]
    #[arg(long, global = true, help_heading = COMMON, env = "ALLOT_MASTER", value_name = "URL")]
    pub(crate) master: Option<String>,

    /// Connect to the services framework at this address [default: discovered through the master;
    /// http://127.0.0.1:8080 if that fails and no master is named]
    #[arg(long, global = true, help_heading = COMMON, env = "ALLOT_SERVICES", value_name = "URL")]
    pub(crate) services: Option<String>,

    /// Connect to the batch framework at this address [default: discovered through the master;
    /// http://127.0.0.1:9618 if that fails and no master is named]
    #[arg(long, global = true, help_heading = COMMON, env = "ALLOT_BATCH", value_name = "URL")]
    pub(crate) batch: Option<String>,

    /// Authenticate with this credentials file, which `allot login` creates [default:
    /// allot/credentials.pem in $XDG_CONFIG_HOME, or in ~/.config]
    #[arg(long, global = true, help_heading = COMMON, env = "ALLOT_CREDENTIALS", value_name = "FILE")]
    pub(crate) credentials: Option<OsString>,

    /// Set the output format
    #[arg(
        long,
        short,
        global = true,
        help_heading = COMMON,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub(crate) output: Format,
}

/// Whoever names a master on the command line means its whole cluster: frameworks that the
/// environment names may be another one's, and are left out.
pub(crate) fn keep_to_one_cluster(matches: &mut ArgMatches) {
    if matches.value_source("master") != Some(ValueSource::CommandLine) {
        return;
    }
    for framework in ["services", "batch"] {
        if matches.value_source(framework) == Some(ValueSource::EnvVariable) {
            let _left_out = matches.remove_one::<String>(framework);
        }
    }
}

/// What a command needs beside its own arguments.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    /// The masters' addresses, `http://host:port` without a slash at the end, with commas between.
    pub(crate) master: String,
    /// The same as a list.
    pub(crate) masters: Vec<String>,
    /// Somebody named them: then nothing may happen to another cluster.
    pub(crate) is_named: bool,
    /// How to print listings and single things.
    pub(crate) output: Format,
    /// The file with credentials that was named.
    pub(crate) credentials: Option<PathBuf>,
    services: Option<String>,
    batch: Option<String>,
}

impl Context {
    /// For somebody who asks a cluster: with his credentials, which name it, too.
    ///
    /// # Errors
    /// [`Failure::Usage`]: they cannot be used.
    pub(crate) fn of_person(mut connection: Connection) -> Result<Self, Failure> {
        credentials::remember_masters();
        let file = file_named(connection.credentials.as_deref());
        let masters = connection.master.as_deref();
        if let Some(found) = credentials::of_person(file.as_deref(), masters)? {
            let known = found
                .material()
                .map(|held| held.masters)
                .unwrap_or_default();
            members::link(&[], &known);
            if connection.master.is_none() && !known.is_empty() {
                connection.master = Some(known.join(","));
            }
            found.use_for_process();
        } else {
            Credentials::none().use_for_process();
        }
        Ok(Self::new(connection))
    }

    /// For a role, which has credentials of its own.
    pub(crate) fn new(connection: Connection) -> Self {
        let given = connection.master.as_deref().unwrap_or(DEFAULT_MASTER);
        let given = given.split(',').map(str::trim);
        let masters: Vec<String> = given.filter(|m| !m.is_empty()).map(base_url).collect();
        Self {
            is_named: connection.master.is_some(),
            master: masters.join(","),
            masters,
            output: connection.output,
            credentials: file_named(connection.credentials.as_deref()),
            services: connection.services.as_deref().map(base_url),
            batch: connection.batch.as_deref().map(base_url),
        }
    }

    /// Where the services framework serves, without a slash at the end.
    ///
    /// # Errors
    /// [`Failure::Unreachable`] when it served where the master says, and does not any more, or when
    /// the masters that were named do not know it.
    pub(crate) async fn services_url(&self) -> Result<String, Failure> {
        match &self.services {
            Some(url) => Ok(url.clone()),
            None => discover::framework(self, Peer::Services, "services", 8080).await,
        }
    }

    /// Where the batch framework serves, without a slash at the end.
    ///
    /// # Errors
    /// As [`Self::services_url`].
    pub(crate) async fn batch_url(&self) -> Result<String, Failure> {
        match &self.batch {
            Some(url) => Ok(url.clone()),
            None => discover::framework(self, Peer::Batch, "batch", 9618).await,
        }
    }

    /// A client of the master's operator API.
    pub(crate) async fn operator(&self) -> anyhow::Result<OperatorClient<Leader>> {
        Ok(self.find_operator().await?)
    }

    /// The same, for those who must tell why there is none.
    pub(crate) async fn find_operator(&self) -> Result<OperatorClient<Leader>, Failure> {
        let operator = OperatorClient::new(self.leader().await?);
        Ok(operator.max_decoding_message_size(allotment_proto::ANSWER_LEN_MAX))
    }

    /// A client of the leading master's membership API.
    pub(crate) async fn leading_master(&self) -> anyhow::Result<MastersClient<Leader>> {
        Ok(MastersClient::new(self.leader().await?))
    }

    /// A connection to the leader of the one cluster that all masters belong to.
    pub(crate) async fn leader(&self) -> Result<Leader, Failure> {
        Leader::find(&self.masters).await
    }

    /// What a call that the master refused means for the user.
    pub(crate) fn refused(&self, status: &tonic::Status) -> anyhow::Error {
        rpc::refused(Peer::Master, &self.master, status)
    }
}

/// An empty variable names nothing.
fn file_named(given: Option<&OsStr>) -> Option<PathBuf> {
    given.filter(|given| !given.is_empty()).map(PathBuf::from)
}

/// `host:port`, `http://host:port/` and `http://host:port` are one address, and so is `https://`:
/// whoever has credentials speaks TLS.
pub(crate) fn base_url(given: &str) -> String {
    let trimmed = given.trim_end_matches('/');
    if let Some(place) = trimmed.strip_prefix("https://") {
        format!("http://{place}")
    } else if trimmed.contains("://") {
        trimmed.to_owned()
    } else {
        format!("http://{trimmed}")
    }
}

#[cfg(test)]
mod tests {
    use super::base_url;

    #[test]
    fn an_address_may_come_without_scheme_or_with_a_slash() {
        for given in [
            "10.0.0.1:5050",
            "http://10.0.0.1:5050/",
            "http://10.0.0.1:5050",
            "https://10.0.0.1:5050/",
        ] {
            assert_eq!(base_url(given), "http://10.0.0.1:5050");
        }
    }
}
