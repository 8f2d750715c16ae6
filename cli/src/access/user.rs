//! `allot user`: users and service accounts, and their permissions.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{ChangeRights, MakeToken, PrincipalView, SetPassword};
use allotment_security::Grant;

use super::{change, change_and_tell, hand_over, list, oidc};
use crate::context::Context;
use crate::files;
use crate::output::{self, Cell, Row, Watch};

/// Arguments of `allot user`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Add a user and print their login token
    ///
    /// Example: `allot user add user1 run:eng run:/eng`
    Add {
        /// The user's name, which is also their Unix user
        name: String,
        /// Permissions: view, run, operate or administer, alone or for a role (run:eng) or a path
        /// (run:/shop), and as:USER to run tasks as another Unix user
        #[arg(value_name = "PERMISSION", default_value = "view")]
        rights: Vec<Grant>,
    },
    /// List users, service accounts and groups with their permissions
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        watch: Watch,
    },
    /// Grant permissions
    ///
    /// Example: `allot user grant user1 view:/shop`
    Grant {
        /// A user, `anonymous` for unauthenticated callers, or `group:NAME` of an OpenID provider
        name: String,
        /// Permissions, as in `allot user add`
        #[arg(value_name = "PERMISSION", required = true)]
        rights: Vec<Grant>,
    },
    /// Revoke permissions
    ///
    /// Example: `allot user revoke user1 view:/shop`
    Revoke {
        /// The user or group
        name: String,
        /// Permissions, as `allot user list` shows them
        #[arg(value_name = "PERMISSION", required = true)]
        rights: Vec<Grant>,
    },
    /// Delete a user and revoke their credentials permanently
    ///
    /// Example: `allot user rm user1`
    Rm {
        /// A user, a service account, a group, or the certificate name of an agent
        name: String,
    },
    /// Set a password for the web UI and HTTP clients
    ///
    /// Example: `allot user password user1`
    Password {
        /// The user
        name: String,
        /// Read the password from this file [default: generate one and print it]
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Trust an OpenID Connect (OIDC) provider, or replace its settings
    Trust(oidc::Trust),
    /// List the trusted OIDC providers
    Providers,
    /// Stop trusting an OIDC provider, and end its sessions
    ///
    /// Example: `allot user distrust https://iam.example/`
    Distrust {
        /// The provider's URL
        issuer: String,
    },
}

fn texts(rights: &[Grant]) -> Vec<String> {
    rights.iter().map(ToString::to_string).collect()
}

/// Runs the command.
pub(crate) async fn run(ctx: &Context, args: Args) -> anyhow::Result<ExitCode> {
    let asked = match args.command {
        Command::List { watch } => {
            let principals = async || Ok(list(ctx).await?.principals);
            output::listing(ctx.output, watch, principals).await?;
            return Ok(ExitCode::SUCCESS);
        }
        Command::Add { name, rights } => {
            let make = Change::MakeToken(MakeToken {
                kind: "user".to_owned(),
                name: Some(name.clone()),
                rights: texts(&rights),
                ..MakeToken::default()
            });
            let done = change(ctx, make).await?;
            let advice =
                format!("{name} can use this token once, within a day: `allot login TOKEN`");
            return hand_over(&done, &advice);
        }
        Command::Password {
            name,
            password_file,
        } => {
            let password = password_file.map(|file| files::text("the password", &file));
            let password = password.transpose()?.map(|text| text.trim_end().to_owned());
            let is_made = password.is_none();
            let set = Change::SetPassword(SetPassword {
                name: name.clone(),
                password,
            });
            if !is_made {
                return change_and_tell(ctx, set).await;
            }
            let done = change(ctx, set).await?;
            let advice = format!(
                "use it with `curl --user {name}:TOKEN`, or in the header `Authorization: Bearer \
                 TOKEN`"
            );
            return hand_over(&done, &advice);
        }
        Command::Grant { name, rights } => Change::Grant(ChangeRights {
            name,
            rights: texts(&rights),
        }),
        Command::Revoke { name, rights } => Change::Revoke(ChangeRights {
            name,
            rights: texts(&rights),
        }),
        Command::Rm { name } => Change::Remove(name),
        Command::Trust(args) => return oidc::trust(ctx, args).await,
        Command::Providers => {
            output::shorten_nothing();
            output::rows(ctx.output, &list(ctx).await?.issuers)?;
            return Ok(ExitCode::SUCCESS);
        }
        Command::Distrust { issuer } => Change::ForgetIssuer(issuer),
    };
    change_and_tell(ctx, asked).await
}

impl Row for PrincipalView {
    const COLUMNS: &'static [&'static str] = &["NAME", "KIND", "PASSWORD", "SINCE", "PERMISSIONS"];

    fn cells(&self) -> Vec<Cell> {
        let rights = self.rights.join(", ");
        vec![
            self.name.as_str().into(),
            self.kind.as_str().into(),
            if self.password { "yes" } else { "-" }.into(),
            output::clock(self.made_at).into(),
            if rights.is_empty() {
                "-".to_owned()
            } else {
                rights
            }
            .into(),
        ]
    }
}
