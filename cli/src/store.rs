//! `allot store`: the records that frameworks keep in the masters' store.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use allotment_framework_sdk::store::fence::{EPOCH, LEADER, reload_ops};
use allotment_framework_sdk::{StoreKeyEntry, default_role};
use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::allot::{StoreCommitRequest, StoreListRequest, StoreOperation};
use serde::Serialize;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::leader::LeaderChannel;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow, needs_escape};

/// Frameworks keep confidential values under this key or below it, as Spark does its signing key.
const SECRET_KEY: &str = "secret";

/// Arguments of `allot store`.
#[derive(Debug, clap::Args)]
pub(crate) struct StoreArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Debug, clap::Subcommand)]
enum StoreCommand {
    /// List the namespaces, or the keys of one with their sizes
    ///
    /// Example: `allot store list services app/`
    List {
        /// Namespace, which is the framework's name [default: list the namespaces]
        #[arg(value_parser = name)]
        namespace: Option<String>,
        /// List only the keys that start with this text [default: all keys]
        prefix: Option<String>,
    },
    /// Print a record's value: escaped on a terminal, and byte for byte into a pipe or file
    ///
    /// Example: `allot store get services framework`
    Get {
        /// Namespace, which is the framework's name
        #[arg(value_parser = name)]
        namespace: String,
        /// Key, as `allot store list` shows it
        #[arg(value_parser = name)]
        key: String,
    },
    /// Delete records permanently, and make their framework load its state again
    ///
    /// The framework's own commands are safer, because they also delete related records.
    ///
    /// Example: `allot store rm keeper daemon/big`
    Rm {
        /// Namespace, which is the framework's name
        #[arg(value_parser = name)]
        namespace: String,
        /// Keys to delete; if one does not exist, none is deleted
        #[arg(required = true, value_parser = name)]
        keys: Vec<String>,
    },
}

fn name(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("it is empty; see `allot store list`"),
        _ => Ok(text.to_owned()),
    }
}

#[derive(Serialize)]
struct NamespaceRow {
    namespace: String,
    keys: usize,
    bytes: usize,
}

impl TableRow for NamespaceRow {
    const COLUMNS: &'static [&'static str] = &["NAMESPACE", ">KEYS", ">BYTES"];

    fn cells(&self) -> Vec<TableCell> {
        let (keys, bytes) = (self.keys.to_string(), self.bytes.to_string());
        vec![one_line(&self.namespace).into(), keys.into(), bytes.into()]
    }
}

#[derive(Serialize)]
struct KeyRow {
    key: String,
    bytes: usize,
    version: u64,
}

impl From<&StoreKeyEntry> for KeyRow {
    fn from(entry: &StoreKeyEntry) -> Self {
        Self {
            key: entry.key.clone(),
            bytes: entry.value.len(),
            version: entry.version,
        }
    }
}

impl TableRow for KeyRow {
    const COLUMNS: &'static [&'static str] = &["KEY", ">BYTES", ">VERSION"];

    fn cells(&self) -> Vec<TableCell> {
        let is_runtimes = [EPOCH, LEADER, default_role::KEY].contains(&self.key.as_str());
        let tone = if is_runtimes {
            CellTone::Dim
        } else {
            CellTone::Plain
        };
        let (bytes, version) = (self.bytes.to_string(), self.version.to_string());
        vec![
            TableCell::new(one_line(&self.key), tone),
            bytes.into(),
            version.into(),
        ]
    }
}

#[derive(Serialize)]
struct StoreValueOutput {
    #[serde(flatten)]
    row: KeyRow,
    /// `utf-8` or `base64`.
    encoding: &'static str,
    value: String,
}

#[derive(Serialize)]
struct Deleted<'a> {
    namespace: &'a str,
    deleted: &'a [String],
}

pub(crate) async fn run(ctx: &CliContext, args: StoreArgs) -> anyhow::Result<ExitCode> {
    let client = StoreClient::new(ctx.leader().await?);
    let mut store = StoreCommandClient { ctx, client };
    match args.command {
        StoreCommand::List {
            namespace: None, ..
        } => store.list_namespaces().await?,
        StoreCommand::List {
            namespace: Some(namespace),
            prefix,
        } => store.list_keys(&namespace, prefix.as_deref()).await?,
        StoreCommand::Get { namespace, key } => store.get(&namespace, &key).await?,
        StoreCommand::Rm { namespace, keys } => store.remove(&namespace, keys).await?,
    }
    Ok(ExitCode::SUCCESS)
}

struct StoreCommandClient<'a> {
    ctx: &'a CliContext,
    client: StoreClient<LeaderChannel>,
}

impl StoreCommandClient<'_> {
    async fn list_namespaces(&mut self) -> anyhow::Result<()> {
        let mut rows = Vec::new();
        for StoreKeyEntry { key: namespace, .. } in self.entries("", "").await? {
            let entries = self.entries(&namespace, "").await?;
            rows.push(NamespaceRow {
                namespace,
                keys: entries.len(),
                bytes: entries.iter().map(|it| it.key.len() + it.value.len()).sum(),
            });
        }
        output::rows(self.ctx.output, &rows)
    }

    async fn list_keys(&mut self, namespace: &str, prefix: Option<&str>) -> anyhow::Result<()> {
        let entries = self.entries(namespace, prefix.unwrap_or_default()).await?;
        if entries.is_empty() && prefix.is_none() {
            let text = format!("namespace {namespace:?} not found; see `allot store list`");
            return Err(CliError::NotFound(text).into());
        }
        let rows: Vec<_> = entries.iter().map(KeyRow::from).collect();
        output::rows(self.ctx.output, &rows)
    }

    async fn get(&mut self, namespace: &str, key: &str) -> anyhow::Result<()> {
        let entry = self.entry(namespace, key).await?;
        if key.split('/').next() == Some(SECRET_KEY) {
            anyhow::bail!(
                "the value of key {key:?} is confidential, and is never printed; `allot store \
                 list` shows its size"
            );
        }
        match self.ctx.output {
            OutputFormat::Table if std::io::stdout().is_terminal() => {
                output::line(escaped(&entry.value).trim_end_matches('\n'))
            }
            OutputFormat::Table => output::bytes(&entry.value),
            format @ (OutputFormat::Json | OutputFormat::Yaml) => {
                output::one(format, &record(&entry), &[])
            }
        }
    }

    async fn remove(&mut self, namespace: &str, mut keys: Vec<String>) -> anyhow::Result<()> {
        keys.sort();
        keys.dedup();
        let mut operations = Vec::new();
        for key in &keys {
            self.entry(namespace, key).await?;
            operations.push(StoreOperation {
                key: key.clone(),
                ..StoreOperation::default()
            });
        }
        // A team may use its part of the stacks' namespace, which has no fence.
        let fence = match namespace {
            allotment_security::teams::STACKS_NAMESPACE => Vec::new(),
            _ => self.entries(namespace, EPOCH).await?,
        };
        let reload = reload_ops(&fence)
            .into_iter()
            .filter(|op| !keys.contains(&op.key));
        operations.extend(reload.map(|op| StoreOperation {
            key: op.key,
            value: op.value,
            ..StoreOperation::default()
        }));
        let request = StoreCommitRequest {
            namespace: namespace.to_owned(),
            operations,
        };
        let committed = self.client.commit(request).await;
        committed.map_err(|status| self.ctx.refused(&status))?;
        if self.ctx.output != OutputFormat::Table {
            let deleted = &keys;
            return output::one(self.ctx.output, &Deleted { namespace, deleted }, &[]);
        }
        let lines = keys
            .iter()
            .map(|key| format!("deleted {}\n", one_line(key)));
        output::text(&lines.collect::<String>())
    }

    async fn entry(&mut self, namespace: &str, key: &str) -> anyhow::Result<StoreKeyEntry> {
        let entries = self.entries(namespace, key).await?;
        let found = entries.into_iter().find(|entry| entry.key == key);
        Ok(found.ok_or_else(|| {
            CliError::NotFound(format!(
                "key {key:?} not found in namespace {namespace:?}; see `allot store list {}`",
                one_line(namespace)
            ))
        })?)
    }

    async fn entries(
        &mut self,
        namespace: &str,
        prefix: &str,
    ) -> anyhow::Result<Vec<StoreKeyEntry>> {
        let request = StoreListRequest {
            namespace: namespace.to_owned(),
            prefix: prefix.to_owned(),
        };
        let refused = |status| self.ctx.refused(&status);
        let mut stream = (self.client.list(request).await.map_err(refused)?).into_inner();
        let mut entries = Vec::new();
        while let Some(entry) = stream.message().await.map_err(refused)? {
            entries.push(entry.into());
        }
        Ok(entries)
    }
}

fn record(entry: &StoreKeyEntry) -> StoreValueOutput {
    let (encoding, value) = output::encoded(&entry.value);
    StoreValueOutput {
        row: entry.into(),
        encoding,
        value,
    }
}

/// Text that cannot control a terminal. Invalid UTF-8 becomes `\xNN`.
fn escaped(value: &[u8]) -> String {
    let mut text = String::new();
    for chunk in value.utf8_chunks() {
        for c in chunk.valid().chars() {
            if needs_escape(c) {
                text.extend(c.escape_default());
            } else {
                text.push(c);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

fn one_line(name: &str) -> String {
    escaped(name.as_bytes())
        .replace('\n', "\\n")
        .replace('\t', "\\t")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_is_printed_controls_a_terminal() {
        let value = ["é\n\x1b[2J\u{9b}\u{202e}".as_bytes(), b"\xff\0"].concat();
        assert_eq!(escaped(&value), "é\n\\u{1b}[2J\\u{9b}\\u{202e}\\xff\\u{0}");
        assert_eq!(one_line("a\nb\r"), "a\\nb\\r");
    }
}
