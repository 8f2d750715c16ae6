//! `allot access-key`: credentials for boto3, the aws CLI and other clients that sign requests.

use std::process::ExitCode;

use allotment_proto::allot::{
    AccessKeyView, CreateAccessKeyRequest, CreatedAccessKey, DeleteAccessKeyRequest,
    ListAccessKeysRequest, WhoAmIRequest,
};
use serde_json::json;

use super::client;
use crate::context::CliContext;
use crate::output::{self, OutputFormat, TableCell, TableRow, WatchArgs};

/// Arguments of `allot access-key`.
#[derive(Debug, clap::Args)]
pub(crate) struct AccessKeyArgs {
    #[command(subcommand)]
    command: AccessKeyCommand,
}

#[derive(Debug, clap::Subcommand)]
enum AccessKeyCommand {
    /// Create an access key and print it once, as shell commands
    ///
    /// The key has its owner's permissions, and is valid until it or its owner is removed.
    ///
    /// Example: `eval "$(allot access-key add)"`
    Add {
        /// Create it for this user or service account; needs `administer` [default: you]
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// List your access keys, or all of them if you are an administrator
    ///
    /// Example: `allot access-key list`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Revoke an access key
    ///
    /// Example: `allot access-key rm KEY_ID`
    Rm {
        /// Key id from `allot access-key list`
        id: String,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: AccessKeyArgs) -> anyhow::Result<ExitCode> {
    let refused = |status| ctx.refused(&status);
    match args.command {
        AccessKeyCommand::Add { user } => create(ctx, user).await?,
        AccessKeyCommand::List { watch } => {
            let keys = async || {
                let mut client = client(ctx).await?;
                let listed = client.list_access_keys(ListAccessKeysRequest {}).await;
                Ok(listed.map_err(refused)?.into_inner().keys)
            };
            output::listing(ctx.output, watch, keys).await?;
        }
        AccessKeyCommand::Rm { id } => {
            let mut client = client(ctx).await?;
            let removed = client
                .delete_access_key(DeleteAccessKeyRequest { id })
                .await;
            let key = removed.map_err(refused)?.into_inner();
            let message = format!("access key {} of {} is revoked", key.id, key.owner);
            output::done(
                ctx.output,
                json!({ "id": key.id, "owner": key.owner }),
                &message,
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn create(ctx: &CliContext, owner: Option<String>) -> anyhow::Result<()> {
    let refused = |status| ctx.refused(&status);
    let mut client = client(ctx).await?;
    let caller = client.who_am_i(WhoAmIRequest {}).await.map_err(refused)?;
    let (key, note) = if caller.into_inner().unlimited() {
        // AWS clients send nothing without a key, so scripts get one on every cluster.
        let key = CreatedAccessKey {
            id: "unsecured".to_owned(),
            secret: "unsecured".to_owned(),
            owner: "anonymous".to_owned(),
        };
        let note = "this cluster is not secured, so any access key works and none was created; \
                    these are placeholders";
        (key, note.to_owned())
    } else {
        let created = client
            .create_access_key(CreateAccessKeyRequest { owner })
            .await;
        let key = created.map_err(refused)?.into_inner();
        allotment_security::private::restrict_stdout();
        let note = format!(
            "created an access key with the permissions of {}; its secret is not shown again, and \
             `allot access-key rm {}` revokes it",
            key.owner, key.id
        );
        (key, note)
    };
    if ctx.output == OutputFormat::Table {
        output::line(&format!("export AWS_ACCESS_KEY_ID={}", key.id))?;
        output::line(&format!("export AWS_SECRET_ACCESS_KEY={}", key.secret))?;
    } else {
        output::one(ctx.output, &key, &[])?;
    }
    output::note(&note);
    Ok(())
}

impl TableRow for AccessKeyView {
    const COLUMNS: &'static [&'static str] = &["ID", "OWNER", "CREATED", "BY"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.id.as_str().into(),
            self.owner.as_str().into(),
            output::format_unix_time(self.created_at).into(),
            self.created_by.as_str().into(),
        ]
    }
}
