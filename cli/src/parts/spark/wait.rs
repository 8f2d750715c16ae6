//! `allot spark wait`: waits until an application ends and returns its exit status.

use std::time::Duration;

use allotment_spark::core::view::AppView;
use anyhow::anyhow;
use hyper::Method;

use super::{SparkApplicationArg, ask, find, url};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::{clock, components, output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Long enough for a failover or a restart of the framework.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// The exit status that a shell reports after SIGTERM.
const KILLED: u8 = 128 + 15;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exits with the driver's exit code, 143 if the application was killed, 1 if it was \
    lost, and 201 to 204 if the wait itself fails or times out.\n\n\
    Example:\n  allot spark wait word-count --timeout 2h"
)]
pub(crate) struct SparkWaitArgs {
    #[command(flatten)]
    named: SparkApplicationArg,
    /// Stop waiting after this time, such as 90s or 2h [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = components::duration)]
    timeout: Option<Duration>,
}

pub(super) async fn run(ctx: &CliContext, args: &SparkWaitArgs) -> anyhow::Result<u8> {
    let app = find(ctx, &args.named.application).await?;
    let (id, limit) = (app.id.clone(), args.timeout.unwrap_or(Duration::MAX));
    let app = tokio::time::timeout(limit, until_ended(ctx, app))
        .await
        .map_err(|_| {
            anyhow!(
                "application {id} has not finished after {}: wait again, or stop it with `allot \
             spark rm {id}`",
                output::duration(limit)
            )
        })??;
    let status = match app.exit_code.map(u8::try_from) {
        _ if app.state == "finished" => 0,
        _ if app.state == "removed" => KILLED,
        Some(Ok(code @ 1..)) => code,
        _ => 1,
    };
    let mut fields = vec![("id", id.into()), ("state", super::state(&app.state))];
    fields.extend(
        app.exit_code
            .map(|code| ("exit code", code.to_string().into())),
    );
    fields.extend(app.lines.first().map(|reason| ("why", reason.into())));
    output::one(ctx.output, &app, &fields)?;
    if app.mode == "client" && status == 0 {
        output::note(
            "the driver ran outside the cluster: check the exit status of spark-submit for errors in the program",
        );
    }
    Ok(status)
}

async fn until_ended(ctx: &CliContext, mut app: AppView) -> anyhow::Result<AppView> {
    let path = format!("/v1/applications/{}", app.id);
    let mut last_answer = clock::now();
    while app.ended.is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The address changes when a standby takes over.
        let poll = async { ask(Method::GET, &(url(ctx).await? + &path)).await };
        match poll.await {
            Ok(latest) => (app, last_answer) = (latest, clock::now()),
            Err(error) if is_temporary(&error) && last_answer.elapsed() < OUTAGE_MAX => {}
            Err(error) => return Err(error),
        }
    }
    Ok(app)
}

fn is_temporary(error: &anyhow::Error) -> bool {
    !matches!(
        error.downcast_ref(),
        Some(CliError::Usage(_) | CliError::NotFound(_) | CliError::Denied(_))
    )
}
