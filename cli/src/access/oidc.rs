//! OpenID Connect: `allot user trust`, `allot user providers` and `allot login --oidc`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{IssuerOptions, IssuerView, TrustIssuer};
use allotment_security::credentials::Material;
use allotment_security::site::certificates;
use allotment_security::verify::fingerprint;
use serde_json::json;

use super::{change_and_print, list};
use crate::components::duration;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, TableCell, TableRow};
use crate::{credentials, files};

/// Arguments of `allot user trust`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  allot user trust https://iam.example/ --client-id allotment --name-claim preferred_username"
)]
pub(super) struct TrustIssuerArgs {
    /// The provider's URL, exactly as in the `iss` claim of its tokens
    issuer: String,
    /// Accept bearer tokens with this `aud` claim [default: the client id]
    #[arg(long, required_unless_present = "client_id")]
    audience: Option<String>,
    /// Reject bearer tokens for WLCG's any-audience
    #[arg(long)]
    no_any_audience: bool,
    /// Allow CLI and web UI logins as this client of the provider [default: bearer tokens only]
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// Read the client's secret from this file [default: a public client]
    #[arg(long, value_name = "FILE", requires = "client_id")]
    client_secret_file: Option<PathBuf>,
    /// Request these scopes at login, besides openid
    #[arg(
        long,
        value_name = "SCOPE,...",
        value_delimiter = ',',
        default_value = "profile"
    )]
    scopes: Vec<String>,
    /// End a login after this time
    #[arg(long, value_parser = duration, default_value = "12h", value_name = "DURATION")]
    session: Duration,
    /// Take the user name from this claim, which users must not be able to change
    #[arg(long, default_value = "sub", value_name = "CLAIM")]
    name_claim: String,
    /// Tolerate this difference between the provider's clock and the masters'
    #[arg(long, value_parser = duration, default_value = "60s", value_name = "DURATION")]
    clock_skew: Duration,
    /// Trust the CA certificates in this PEM file for the provider, besides the system's
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Use the fixed JSON Web Key Set in this file [default: discover and refresh the keys]
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
}

/// Runs `allot user trust`.
pub(super) async fn trust(ctx: &CliContext, args: TrustIssuerArgs) -> anyhow::Result<ExitCode> {
    let read =
        |label, file: Option<PathBuf>| file.map(|file| files::read_text(label, &file)).transpose();
    let keys = read("the keys", args.keys)?;
    if keys.as_ref().is_some_and(|keys| keys.trim().is_empty()) {
        let reason = "the --keys file is empty; omit the flag to discover the keys";
        return Err(CliError::Usage(reason.to_owned()).into());
    }
    let secret = read("the client secret", args.client_secret_file)?;
    let authorities = args.ca_file.map(|file| certificates(&file)).transpose();
    let authorities = authorities.map_err(|error| CliError::Usage(error.to_string()))?;
    let trust = TrustIssuer {
        issuer: args.issuer.clone(),
        audience: args
            .audience
            .or_else(|| args.client_id.clone())
            .unwrap_or_default(),
        keys: keys.unwrap_or_default(),
        client_secret: secret.map(|secret| secret.trim().to_owned()),
        options: Some(IssuerOptions {
            discovery: None,
            name_claim: Some(args.name_claim),
            clock_skew_seconds: Some(args.clock_skew.as_secs().try_into().unwrap_or(u32::MAX)),
            any_audience: Some(!args.no_any_audience),
            client_id: args.client_id,
            scopes: args.scopes,
            session_seconds: Some(args.session.as_secs()),
            ca_certificates: authorities.into_iter().flatten().map(Into::into).collect(),
        }),
    };
    let code = change_and_print(ctx, Change::TrustIssuer(trust)).await?;
    let mut all = list(ctx).await?.issuers.into_iter();
    if let Some(login) = all
        .find(|one| one.issuer == args.issuer)
        .and_then(|one| one.login)
    {
        output::line(&format!("users log in with: allot login --oidc {login}"))?;
    }
    Ok(code)
}

/// The CA fingerprint and the masters of the cluster that is named, or else of the last login.
fn cluster(named: &str, file: &Path) -> Result<(String, Vec<String>), CliError> {
    let wrong = |problem: &str| {
        CliError::Usage(format!(
            "{problem}; pass --oidc FINGERPRINT@HOST:PORT, which an administrator can look up with \
             `allot user providers`"
        ))
    };
    if named.is_empty() {
        let last = Material::read(file).ok();
        let known = last.and_then(|last| Some((fingerprint(last.roots.first()?)?, last.masters)));
        return known.ok_or_else(|| wrong("you have not logged in to a cluster yet"));
    }
    let is_hash = |text: &str| text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit());
    match named.trim().split_once('@') {
        Some((hash, masters)) if is_hash(hash) && !masters.is_empty() => {
            let masters = masters.split(',').map(ToOwned::to_owned);
            Ok((hash.to_ascii_lowercase(), masters.collect()))
        }
        _ => Err(wrong(&format!("\"{named:.100}\" does not name a cluster"))),
    }
}

/// Runs `allot login --oidc`.
pub(super) async fn login(
    ctx: &CliContext,
    file: &Path,
    named: &str,
    issuer: Option<String>,
) -> anyhow::Result<ExitCode> {
    let (fingerprint, masters) = cluster(named, file)?;
    let prompt = |url: &str, code: &str| {
        output::note(&output::sanitize(&format!(
            "open {url} and enter the code {code}"
        )));
    };
    let logged_in = allotment_client::enroll::login(&fingerprint, &masters, issuer, prompt).await;
    let (material, name, ends_at) = logged_in.map_err(anyhow::Error::msg)?;
    credentials::back_up(file)?;
    material.write(file)?;
    let until = ends_at.utc();
    let result = json!({ "identity": format!("user {name}"), "credentials": file, "until": ends_at.as_secs_f64() });
    let message = output::sanitize(&format!("logged in as user {name} until {until}"));
    output::done(ctx.output, result, &message)?;
    Ok(ExitCode::SUCCESS)
}

impl TableRow for IssuerView {
    const COLUMNS: &'static [&'static str] =
        &["ISSUER", "AUDIENCE", "NAME CLAIM", "CLIENT", "LOGIN"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.issuer.as_str().into(),
            self.audience.as_str().into(),
            self.name_claim.as_str().into(),
            self.client_id.as_deref().unwrap_or("-").into(),
            self.login.as_deref().unwrap_or("-").into(),
        ]
    }
}
