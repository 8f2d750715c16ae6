//! `allot user`: users and service accounts, and their permissions.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{ChangeRights, MakeToken, PrincipalView, SetPassword};
use allotment_security::Grant;

use super::{change, change_and_print, list, oidc, print_secret};
use crate::context::CliContext;
use crate::files;
use crate::output::{self, TableCell, TableRow, WatchArgs};

/// Arguments of `allot user`.
#[derive(Debug, clap::Args)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, clap::Subcommand)]
enum UserCommand {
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
    List {
        #[command(flatten)]
        watch: WatchArgs,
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
    /// Delete a user, revoke their credentials permanently, and pause their job schedules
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
    Trust(oidc::TrustIssuerArgs),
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
pub(crate) async fn run(ctx: &CliContext, args: UserArgs) -> anyhow::Result<ExitCode> {
    let requested = match args.command {
        UserCommand::List { watch } => {
            let principals = async || Ok(list(ctx).await?.principals);
            output::listing(ctx.output, watch, principals).await?;
            return Ok(ExitCode::SUCCESS);
        }
        UserCommand::Add { name, rights } => {
            let make = Change::MakeToken(MakeToken {
                kind: "user".to_owned(),
                name: Some(name.clone()),
                rights: texts(&rights),
                ..MakeToken::default()
            });
            let done = change(ctx, make).await?;
            let advice =
                format!("{name} can use this token once, within a day: `allot login TOKEN`");
            return print_secret(ctx, "token", &done, &advice);
        }
        UserCommand::Password {
            name,
            password_file,
        } => {
            let password = password_file.map(|file| files::read_text("the password", &file));
            let password = password.transpose()?.map(|text| text.trim_end().to_owned());
            let is_generated = password.is_none();
            let set = Change::SetPassword(SetPassword {
                name: name.clone(),
                password,
            });
            if !is_generated {
                return change_and_print(ctx, set).await;
            }
            let done = change(ctx, set).await?;
            let advice = format!(
                "use it with `curl --user {name}:TOKEN`, or in the header `Authorization: Bearer \
                 TOKEN`"
            );
            return print_secret(ctx, "password", &done, &advice);
        }
        UserCommand::Grant { name, rights } => Change::Grant(ChangeRights {
            name,
            rights: texts(&rights),
        }),
        UserCommand::Revoke { name, rights } => Change::Revoke(ChangeRights {
            name,
            rights: texts(&rights),
        }),
        UserCommand::Rm { name } => {
            let code = change_and_print(ctx, Change::Remove(name.clone())).await?;
            pause_schedules(ctx, &name).await;
            return Ok(code);
        }
        UserCommand::Trust(args) => return oidc::trust(ctx, args).await,
        UserCommand::Providers => {
            output::disable_truncation();
            output::rows(ctx.output, &list(ctx).await?.issuers)?;
            return Ok(ExitCode::SUCCESS);
        }
        UserCommand::Distrust { issuer } => Change::ForgetIssuer(issuer),
    };
    change_and_print(ctx, requested).await
}

/// The queue checks permissions only when a schedule is created, so these would go on running.
async fn pause_schedules(ctx: &CliContext, user: &str) {
    let frameworks = allotment_operator::framework::frameworks(ctx).await;
    if frameworks.is_ok_and(|all| all.iter().all(|it| it.name != "batch")) {
        return;
    }
    match crate::queue::schedules::pause_all_of(ctx, user).await {
        Ok(names) if names.is_empty() => {}
        Ok(names) => output::note(&format!(
            "the job schedules of {user} are paused: {}; delete them with `allot job schedule rm NAME`",
            names.join(", ")
        )),
        Err(error) => output::note(&format!(
            "the job schedules of {user} may still run ({error:#}); find them with `allot job \
             schedule list`, and delete them"
        )),
    }
}

impl TableRow for PrincipalView {
    const COLUMNS: &'static [&'static str] = &["NAME", "KIND", "PASSWORD", "SINCE", "PERMISSIONS"];

    fn cells(&self) -> Vec<TableCell> {
        let rights = self.rights.join(", ");
        vec![
            self.name.as_str().into(),
            self.kind.as_str().into(),
            if self.password { "yes" } else { "-" }.into(),
            output::format_unix_time(self.made_at).into(),
            if rights.is_empty() {
                "-".to_owned()
            } else {
                rights
            }
            .into(),
        ]
    }
}
