//! The cluster that a command talks to, and its output format.

use std::ffi::{OsStr, OsString};
use std::ops::Deref;
use std::path::PathBuf;

use allotment_client::members;
use allotment_operator::ClusterClient;
pub(crate) use allotment_operator::base_url;
use allotment_security::Credentials;
use clap::ArgMatches;
use clap::parser::ValueSource;

use crate::credentials;
use crate::exit::CliError;
use crate::output::OutputFormat;

/// The help heading of the options that all commands share.
pub(crate) const COMMON_HEADING: &str = "Common options";

/// The master's address if none is given.
const DEFAULT_MASTER: &str = "http://127.0.0.1:5050";

/// Flags that every command takes.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ConnectionArgs {
    /// Connect to these masters, separated by commas; one is enough to discover the others
    /// [default: http://127.0.0.1:5050]
    #[arg(long, global = true, help_heading = COMMON_HEADING, env = "ALLOT_MASTER", value_name = "URL")]
    pub(crate) master: Option<String>,

    /// Connect to the services framework at this address [default: discovered through the master;
    /// http://127.0.0.1:8080 if that fails and no master is named]
    #[arg(long, global = true, help_heading = COMMON_HEADING, env = "ALLOT_SERVICES", value_name = "URL")]
    pub(crate) services: Option<String>,

    /// Connect to the batch framework at this address [default: discovered through the master;
    /// http://127.0.0.1:9618 if that fails and no master is named]
    #[arg(long, global = true, help_heading = COMMON_HEADING, env = "ALLOT_BATCH", value_name = "URL")]
    pub(crate) batch: Option<String>,

    /// Authenticate with this credentials file, which `allot login` creates [default:
    /// allot/credentials.pem in $XDG_CONFIG_HOME, or in ~/.config]
    #[arg(long, global = true, help_heading = COMMON_HEADING, env = "ALLOT_CREDENTIALS", value_name = "FILE")]
    pub(crate) credentials: Option<OsString>,

    /// Set the output format
    #[arg(
        long,
        short,
        global = true,
        help_heading = COMMON_HEADING,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub(crate) output: OutputFormat,
}

/// Makes a master on the command line select its whole cluster: framework addresses from the
/// environment may belong to another cluster and are ignored.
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

/// The settings that a command needs in addition to its own arguments.
#[derive(Debug, Clone)]
pub(crate) struct CliContext {
    cluster: ClusterClient,
    /// The output format for lists and single objects.
    pub(crate) output: OutputFormat,
    /// The credentials file, if one was specified.
    pub(crate) credentials: Option<PathBuf>,
}

impl Deref for CliContext {
    type Target = ClusterClient;

    fn deref(&self) -> &ClusterClient {
        &self.cluster
    }
}

impl CliContext {
    /// The context of a user's command. It loads the user's credentials, which also identify the
    /// cluster.
    ///
    /// # Errors
    /// [`CliError::Usage`] if the credentials cannot be used.
    pub(crate) fn for_user(mut connection: ConnectionArgs) -> Result<Self, CliError> {
        credentials::remember_masters();
        let file = file_named(connection.credentials.as_deref());
        let masters = connection.master.as_deref();
        if let Some(found) = credentials::of_user(file.as_deref(), masters)? {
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

    /// The context of a component, which has its own credentials.
    pub(crate) fn new(connection: ConnectionArgs) -> Self {
        let master_argument = connection.master.as_deref().unwrap_or(DEFAULT_MASTER);
        let master_argument = master_argument.split(',').map(str::trim);
        let masters: Vec<String> = master_argument
            .filter(|m| !m.is_empty())
            .map(base_url)
            .collect();
        Self {
            cluster: ClusterClient {
                is_named: connection.master.is_some(),
                master: masters.join(","),
                masters,
                services: connection.services.as_deref().map(base_url),
                batch: connection.batch.as_deref().map(base_url),
                on_note: crate::output::note,
            },
            output: connection.output,
            credentials: file_named(connection.credentials.as_deref()),
        }
    }
}

/// An empty variable counts as unset.
fn file_named(argument: Option<&OsStr>) -> Option<PathBuf> {
    argument
        .filter(|argument| !argument.is_empty())
        .map(PathBuf::from)
}

/// The result of a call to the masters' service `Limits`.
pub(crate) fn limits_answer<T>(
    ctx: &CliContext,
    result: tonic::Result<tonic::Response<T>>,
) -> anyhow::Result<T> {
    match result {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            anyhow::bail!("the leading master is too old for usage limits; upgrade all masters")
        }
        Err(status) => Err(ctx.refused(&status)),
    }
}
