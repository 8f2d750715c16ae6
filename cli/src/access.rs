//! Identities and permissions in a secured cluster: `allot login`, `whoami`, `user`, `token`, `ca`,
//! `secure`, `team`, `secret`, `access-key` and `audit`.
//!
//! Only the created value goes to stdout, so that scripts can use it. Instructions go to stderr.

pub(crate) mod audit;
pub(crate) mod authority;
pub(crate) mod key;
mod oidc;
pub(crate) mod secret;
pub(crate) mod secure;
pub(crate) mod team;
pub(crate) mod token;
pub(crate) mod user;

use std::process::ExitCode;

use allotment_client::enroll::{EnrollmentRequest, enroll};
use allotment_operator::access::{change, client, list};
use allotment_proto::allot::ChangeAccessResponse;
use allotment_proto::allot::change_access_request::Change;
use allotment_security::Invitation;
use serde_json::json;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::{credentials, output};

pub(crate) use authority::CaArgs;
pub(crate) use secure::SecureArgs;
pub(crate) use token::TokenArgs;
pub(crate) use user::UserArgs;

/// Arguments of `allot login`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  allot login token.txt")]
pub(crate) struct LoginArgs {
    /// The token that `allot user add` or `allot token add` printed, or a file that holds it
    #[arg(value_name = "TOKEN|FILE", value_parser = credentials::token, required_unless_present = "oidc")]
    token: Option<Invitation>,
    /// Log in through the cluster's OpenID provider. `allot user providers` shows CLUSTER, which has
    /// the form FINGERPRINT@HOST:PORT [default: the cluster of your last login]
    #[arg(long, value_name = "CLUSTER", num_args = 0..=1, default_missing_value = "", conflicts_with = "token")]
    oidc: Option<String>,
    /// Select a provider, if the cluster has several
    #[arg(long, value_name = "URL", requires = "oidc")]
    issuer: Option<String>,
}

/// Runs `allot login`.
pub(crate) async fn login(ctx: &CliContext, args: LoginArgs) -> anyhow::Result<ExitCode> {
    let file = credentials::user_file(ctx.credentials.as_deref())?;
    let Some(token) = &args.token else {
        return oidc::login(ctx, &file, &args.oidc.unwrap_or_default(), args.issuer).await;
    };
    let enrolled = enroll(token, EnrollmentRequest::default()).await;
    let material = enrolled.map_err(CliError::Usage)?.material;
    credentials::back_up(&file)?;
    material.write(&file)?;
    let identity = material.identity();
    let identity = identity.map_or_else(String::new, |identity| {
        format!("{identity} of cluster {}", identity.cluster)
    });
    let result = json!({ "identity": identity, "credentials": file });
    output::done(ctx.output, result, &format!("logged in as {identity}"))?;
    output::note(&format!(
        "keep {} private: it authenticates as {identity}; `allot whoami` shows your permissions",
        file.display()
    ));
    Ok(ExitCode::SUCCESS)
}

/// Runs `allot whoami`.
pub(crate) async fn whoami(ctx: &CliContext) -> anyhow::Result<ExitCode> {
    let caller = allotment_operator::access::who_am_i(ctx).await?;
    let identity = match (&caller.kind, &caller.name) {
        (Some(kind), Some(name)) => format!("{kind} {name}"),
        _ => "anonymous".to_owned(),
    };
    let permissions = match caller.rights.as_slice() {
        _ if caller.unlimited() => "all: this cluster is not secured".to_owned(),
        [] => "none".to_owned(),
        rights => rights.join(", "),
    };
    output::one(
        ctx.output,
        &caller,
        &[
            ("identity", identity.into()),
            ("permissions", permissions.into()),
        ],
    )?;
    Ok(ExitCode::SUCCESS)
}

/// Applies a change and prints the master's message.
async fn change_and_print(ctx: &CliContext, requested: Change) -> anyhow::Result<ExitCode> {
    let done = change(ctx, requested).await?;
    output::done(ctx.output, json!({}), &output::sanitize(&done.message))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a newly created secret on stdout, and instructions for it on stderr. `key` is its
/// name in JSON.
fn print_secret(
    ctx: &CliContext,
    key: &str,
    done: &ChangeAccessResponse,
    advice: &str,
) -> anyhow::Result<ExitCode> {
    allotment_security::private::restrict_stdout();
    let secret = done.token().trim_end();
    match ctx.output {
        output::OutputFormat::Table => output::line(secret)?,
        format => output::done(format, json!({ key: secret }), &done.message)?,
    }
    output::note(&format!("{}; {advice}", done.message));
    Ok(ExitCode::SUCCESS)
}
