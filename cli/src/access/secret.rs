//! `allot secret`: secrets that the masters replicate and encrypt.

use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use allotment_operator::secret::set;
use allotment_proto::allot::secrets_client::SecretsClient;
use allotment_proto::allot::{SecretPath, SecretView};
use allotment_security::private;
use serde_json::json;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, TableCell, TableRow, WatchArgs};

const VALUE_MAX: usize = 64 * 1024;

/// Arguments of `allot secret`.
#[derive(Debug, clap::Args)]
pub(crate) struct SecretArgs {
    #[command(subcommand)]
    command: SecretCommand,
}

#[derive(Debug, clap::Subcommand)]
enum SecretCommand {
    /// Create or replace a secret, byte for byte
    ///
    /// Example: `allot secret set /eng/db-password --file password.txt`
    #[command(aliases = ["add", "create"])]
    Set {
        /// The secret's path, which is also the scope of its permissions
        path: String,
        /// Read the value from this file [default: standard input, or a prompt on a terminal]
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Print a secret's value
    ///
    /// Example: `allot secret get /eng/db-password`
    Get {
        /// The secret's path
        path: String,
    },
    /// List the secrets that you may see, without their values
    ///
    /// Example: `allot secret list /eng`
    List {
        /// List only this path and those below it
        #[arg(default_value = "/")]
        path: String,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Delete a secret; running tasks keep their copy
    ///
    /// Example: `allot secret rm /eng/db-password`
    Rm {
        /// The secret's path
        path: String,
    },
}

fn read_value(file: Option<&Path>) -> Result<Vec<u8>, CliError> {
    let bounded = |source: &mut dyn Read| {
        let mut value = Vec::new();
        source
            .take(VALUE_MAX as u64 + 1)
            .read_to_end(&mut value)
            .map(|_| value)
    };
    let value = match file {
        Some(file) => File::open(file).and_then(|mut file| bounded(&mut file)),
        None if std::io::stdin().is_terminal() => {
            let terminal = console::Term::stderr();
            let typed = terminal
                .write_str("Value: ")
                .and_then(|()| terminal.read_secure_line());
            typed.map(String::into_bytes)
        }
        None => bounded(&mut std::io::stdin()),
    };
    let source = file.map_or_else(|| "standard input".into(), Path::to_string_lossy);
    match value {
        Err(error) => Err(format!("cannot read the secret from {source}: {error}")),
        Ok(value) if value.is_empty() => {
            Err(format!("{source} is empty; provide the secret's value"))
        }
        Ok(value) if value.len() > VALUE_MAX => Err(format!(
            "{source} exceeds the limit of {VALUE_MAX} bytes; store an encryption key for the \
             data instead"
        )),
        Ok(value) => Ok(value),
    }
    .map_err(CliError::Usage)
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: SecretArgs) -> anyhow::Result<ExitCode> {
    let client = async || {
        let client = SecretsClient::new(ctx.leader().await?);
        anyhow::Ok(client.max_decoding_message_size(allotment_proto::ANSWER_LEN_MAX))
    };
    let refused = |status| ctx.refused(&status);
    match args.command {
        SecretCommand::Set { path, file } => {
            let path = set(ctx, path, read_value(file.as_deref())?).await?;
            output::done(
                ctx.output,
                json!({ "path": path }),
                &format!("secret {path} set"),
            )?;
        }
        SecretCommand::Get { path } => {
            let found = client()
                .await?
                .get(SecretPath { path: path.clone() })
                .await
                .map_err(refused)?;
            private::restrict_stdout();
            let value = found.into_inner().value;
            if ctx.output == output::OutputFormat::Table {
                output::bytes(&value)?;
            } else {
                let (encoding, value) = output::encoded(&value);
                let secret = json!({ "path": path, "encoding": encoding, "value": value });
                output::one(ctx.output, &secret, &[])?;
            }
        }
        SecretCommand::List { path, watch } => {
            let secrets = async || {
                let path = path.clone();
                let listed = client().await?.list(SecretPath { path }).await;
                Ok(listed.map_err(refused)?.into_inner().secrets)
            };
            output::listing(ctx.output, watch, secrets).await?;
        }
        SecretCommand::Rm { path } => {
            let request = SecretPath { path: path.clone() };
            client().await?.delete(request).await.map_err(refused)?;
            output::done(
                ctx.output,
                json!({ "path": path }),
                &format!("secret {path} deleted"),
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl TableRow for SecretView {
    const COLUMNS: &'static [&'static str] = &["PATH", ">BYTES", "CHANGED", "BY"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.path.as_str().into(),
            self.size_bytes.to_string().into(),
            output::format_unix_time(self.changed_at).into(),
            self.changed_by.as_str().into(),
        ]
    }
}
