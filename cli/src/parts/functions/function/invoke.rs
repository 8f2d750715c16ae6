//! `allot function invoke`, through Lambda's Invoke call.

use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use allotment_functions::internal::definition::{FunctionView, PAYLOAD_LEN_MAX};
use allotment_functions::link::CallOutcome;
use hyper::Request;

use super::FunctionNameArg;
use crate::context::CliContext;
use crate::exit::usage;
use crate::output::OutputFormat;
use crate::parts::functions::client::api::FunctionsApi;
use crate::rpc::PeerComponent;
use crate::{http, output};

/// After this long without a result, the command explains why calls are waiting.
const EXPLAIN_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(super) struct FunctionInvokeArgs {
    #[command(flatten)]
    named: FunctionNameArg,
    /// Event as JSON, or `-` to read it from stdin
    #[arg(default_value = "{}", allow_negative_numbers = true)]
    event: String,
    /// Read the event from this file
    #[arg(long, short, conflicts_with = "event")]
    file: Option<PathBuf>,
    /// Queue the event durably, and print its request id without waiting for the result
    #[arg(long = "no-wait", alias = "async", short_alias = 'd')]
    is_async: bool,
    /// Wait for the result (the default)
    #[arg(long, conflicts_with = "is_async")]
    wait: bool,
}

fn read(source: impl Read) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    source
        .take(PAYLOAD_LEN_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    anyhow::ensure!(
        bytes.len() <= PAYLOAD_LEN_MAX,
        "it is larger than {PAYLOAD_LEN_MAX} bytes; send less"
    );
    Ok(allotment_types::text::decode(&bytes)?.into_owned())
}

/// Prints each new reason for which the function's calls wait. Never returns.
async fn explain(api: &FunctionsApi, name: &str) -> std::convert::Infallible {
    let mut last_problem = None;
    loop {
        tokio::time::sleep(EXPLAIN_EVERY).await;
        if let Ok(FunctionView {
            waiting: 1..,
            problem: Some(problem),
            ..
        }) = api.get(name).await
            && last_problem.as_ref() != Some(&problem)
        {
            output::note(last_problem.insert(problem));
        }
    }
}

pub(super) async fn run(
    ctx: &CliContext,
    api: &FunctionsApi,
    args: FunctionInvokeArgs,
) -> anyhow::Result<()> {
    let name = &args.named.function;
    let event = match &args.file {
        Some(file) => std::fs::File::open(file).map_err(Into::into).and_then(read),
        None if args.event == "-" => read(std::io::stdin()),
        None => Ok(args.event),
    };
    let source = args.file.unwrap_or_else(|| "stdin".into());
    let event = event.map_err(|reason| {
        usage(format!(
            "cannot read the event from {}: {reason}",
            source.display()
        ))
    })?;
    let url = format!("{}/2015-03-31/functions/{name}/invocations", api.url);
    let kind = if args.is_async {
        "Event"
    } else {
        "RequestResponse"
    };
    let request = Request::builder()
        .method("POST")
        .header("x-amz-invocation-type", kind);
    // The framework limits both the wait and the call.
    let response = tokio::select! {
        response = http::send(PeerComponent::Functions, request, &url, Some(event.into()), Duration::MAX) => response?,
        never = explain(api, name) => match never {},
    };
    let headers = response.headers().clone();
    let payload = http::read(response, &url).await?.ok()?.body;
    if let Some(id) = headers.get("x-amzn-requestid").filter(|_| args.is_async) {
        return match ctx.output {
            OutputFormat::Table => output::line(id.to_str()?),
            format => output::one(
                format,
                &serde_json::json!({ "request_id": id.to_str()? }),
                &[],
            ),
        };
    }
    let result = payload.strip_suffix(b"\n").unwrap_or(&payload);
    // JSON is also YAML, and is not parsed into a value, which could round its numbers.
    if ctx.output == OutputFormat::Table
        || serde_json::from_slice::<serde::de::IgnoredAny>(result).is_ok()
    {
        output::bytes(&[result, b"\n"].concat())?;
    } else {
        output::one(ctx.output, &String::from_utf8_lossy(result), &[])?;
    }
    anyhow::ensure!(
        !headers.contains_key("x-amz-function-error"),
        "function {name} failed: {}; see `allot function logs {name}`",
        CallOutcome {
            payload,
            ..CallOutcome::default()
        }
        .summary()
    );
    Ok(())
}
