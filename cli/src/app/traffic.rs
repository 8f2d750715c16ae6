//! An app's routes and canaries: their flags, and `allot app promote`.

use std::time::Duration;

use allotment_operator::ingress;
use allotment_services::core::options;
use hyper::Method;

use super::api::{ServicesApiClient, checked_id, path};
use super::report_deployment;
use crate::components::duration;
use crate::context::CliContext;
use crate::output::{self, OutputFormat};
use crate::routes;

/// How long the master may take to show a new app's routes.
const ROUTES_POLLS: u32 = 40;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default, PartialEq, clap::Args)]
#[group(id = "traffic")]
pub(super) struct TrafficArgs {
    /// Serve it at this host name of the ingress, or below a path of it (repeatable)
    #[arg(long, value_name = "NAME[/PATH]")]
    pub(super) host: Vec<String>,
    /// Send those requests to this port [default: the app's first, or 80]
    #[arg(long, value_name = "PORT")]
    pub(super) port: Option<u16>,
    /// Take its certificate from this secret, from `acme` or from the `cluster` CA [default: automatic]
    #[arg(long, value_name = "SOURCE")]
    certificate: Option<String>,
    /// Redirect plain requests to HTTPS
    #[arg(long)]
    https_only: bool,
    /// Answer 504 if an instance starts no response in this time [default: the ingress' setting]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    response_timeout: Option<Duration>,
    /// Pause updates after this many new instances; 0 turns canaries off
    #[arg(long, value_name = "N")]
    canary: Option<u32>,
    /// Give the canaries this share of the ingress' requests, such as 10%
    #[arg(long, value_name = "PERCENT")]
    canary_traffic: Option<String>,
    /// Promote the canaries after they have been ready this long, or roll back if they fail
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    canary_duration: Option<Duration>,
    /// Roll back if more of the canaries' requests fail [default with --canary-duration: 5%]
    #[arg(long, value_name = "PERCENT")]
    canary_max_errors: Option<String>,
}

impl TrafficArgs {
    /// Each label, with its value if a flag sets it.
    pub(super) fn labels(&self) -> [(&'static str, Option<String>); 9] {
        let percent = |text: &String| format!("{}%", text.trim_end_matches('%'));
        [
            (
                options::INGRESS_HOSTS,
                (!self.host.is_empty()).then(|| self.host.join(",")),
            ),
            (
                options::INGRESS_PORT,
                self.port.map(|port| port.to_string()),
            ),
            (options::INGRESS_CERTIFICATE, self.certificate.clone()),
            (
                options::INGRESS_REDIRECT,
                self.https_only.then(|| "true".to_owned()),
            ),
            (
                options::INGRESS_TIMEOUT,
                self.response_timeout
                    .map(|time| format!("{}s", time.as_secs_f64())),
            ),
            (options::CANARY, self.canary.map(|count| count.to_string())),
            (
                options::CANARY_TRAFFIC,
                self.canary_traffic.as_ref().map(percent),
            ),
            (
                options::CANARY_DURATION,
                self.canary_duration
                    .map(|time| format!("{}s", time.as_secs_f64())),
            ),
            (
                options::CANARY_MAX_ERRORS,
                self.canary_max_errors.as_ref().map(percent),
            ),
        ]
    }

    /// Prints the URLs of the hosts, and what keeps them from being served.
    pub(super) async fn report(&self, ctx: &CliContext, app: &str) -> anyhow::Result<()> {
        let Some(first) = self.host.first() else {
            return Ok(());
        };
        let first = first
            .split('/')
            .next()
            .unwrap_or_default()
            .trim_end_matches('.');
        let mut view = ingress::require(ctx, "", app).await?;
        for _ in 0..ROUTES_POLLS {
            if view
                .routes
                .iter()
                .any(|route| route.host.eq_ignore_ascii_case(first))
            {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            view = ingress::require(ctx, "", app).await?;
        }
        let settings = view
            .settings
            .clone()
            .filter(|it| it.is_enabled() && ctx.output == OutputFormat::Table);
        for route in view.routes.iter().filter(|route| route.problem.is_empty()) {
            for url in settings
                .iter()
                .flat_map(|settings| ingress::urls(settings, route))
            {
                output::line(&format!("url: {url}"))?;
            }
        }
        routes::problems(&view)
            .iter()
            .for_each(|problem| output::note(problem));
        let is_published = view.routes.iter().all(|route| route.problem.is_empty());
        anyhow::ensure!(
            is_published,
            "app {app} exists, but not all of its routes are published; see `allot why {app}`"
        );
        Ok(())
    }
}

pub(super) async fn promote(
    ctx: &CliContext,
    api: &ServicesApiClient,
    app: &str,
    wait: bool,
) -> anyhow::Result<()> {
    let target = format!(
        "{}/promote",
        allotment_operator::apps::AppsRequest::get(checked_id(app)?).target()
    );
    let reply = api.request(Method::POST, &target, None).await?;
    report_deployment(
        ctx,
        api,
        &format!("update of {} promoted", path(app)),
        &reply,
        wait,
    )
    .await
}
