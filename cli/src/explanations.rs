//! Queries registered frameworks about their work, through `GET /v1/why`.

use std::time::Duration;

use allotment_framework_sdk::runtime::{Explanation, Report};
use allotment_proto::allot::ListFrameworksRequest;
use futures_util::{StreamExt as _, stream};
use hyper::Method;
use serde::Serialize;

use crate::context::{CliContext, base_url};
use crate::http;
use crate::output::{self, OutputFormat};
use crate::rpc::PeerComponent;

/// The timeout for a framework that the user did not name explicitly.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How many frameworks are queried concurrently.
const PARALLEL: usize = 32;
/// How many units of work `allot why framework NAME` lists.
const LISTED_MAX: usize = 10;

/// A framework with a URL.
#[derive(Debug, Clone)]
pub(crate) struct FrameworkEndpoint {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) is_connected: bool,
}

/// All frameworks with a URL, the connected ones first.
pub(crate) async fn list(ctx: &CliContext) -> anyhow::Result<Vec<FrameworkEndpoint>> {
    let listed = ctx
        .operator()
        .await?
        .list_frameworks(ListFrameworksRequest {})
        .await;
    let views = listed
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .frameworks;
    let serving = views.into_iter().filter_map(|view| {
        Some(FrameworkEndpoint {
            url: base_url(view.webui_url.as_deref()?),
            is_connected: view.state == "connected",
            id: view.id,
            name: view.name,
        })
    });
    let mut serving: Vec<FrameworkEndpoint> = serving.collect();
    serving.sort_by_key(|framework| !framework.is_connected);
    Ok(serving)
}

impl FrameworkEndpoint {
    /// Explains `subject`, or everything that waits or fails.
    pub(crate) async fn explain(&self, subject: Option<&str>) -> anyhow::Result<Vec<Explanation>> {
        let query = subject.map(|subject| format!("?subject={}", allotment_page::escaped(subject)));
        let url = format!("{}/v1/why{}", self.url, query.unwrap_or_default());
        let reply = http::request(PeerComponent::Framework, Method::GET, &url, None).await?;
        Ok(reply.ok()?.json::<Report>()?.items)
    }

    /// Like `explain`, but returns nothing for a framework that is disconnected or has no
    /// `/v1/why`.
    pub(crate) async fn try_explain(&self, subject: Option<&str>) -> Vec<Explanation> {
        if !self.is_connected {
            return Vec::new();
        }
        let explained = tokio::time::timeout(TIMEOUT, self.explain(subject)).await;
        explained.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// One line for each unit of work that waits or fails.
    pub(crate) async fn problem_lines(&self) -> Vec<String> {
        let items = self.try_explain(None).await;
        let line = |item: &Explanation| format!("{}: {}", title(item), item.headline);
        let mut lines: Vec<String> = items.iter().take(LISTED_MAX).map(line).collect();
        if items.len() > LISTED_MAX {
            lines.push(format!(
                "{} more are waiting or failing; see `allot top`",
                items.len() - LISTED_MAX
            ));
        }
        lines
    }
}

/// Collects every framework's explanations for this name.
pub(crate) async fn search(all: &[FrameworkEndpoint], subject: &str) -> Vec<Explanation> {
    let requests = stream::iter(all).map(|framework| framework.try_explain(Some(subject)));
    requests.buffered(PARALLEL).concat().await
}

fn title(item: &Explanation) -> String {
    match item.title.as_str() {
        "" => format!("{} {} is {}", item.kind, item.id, item.state),
        title => title.to_owned(),
    }
}

/// Prints explanations. As JSON or YAML, one is an object and several are a list.
pub(crate) fn print_explanations(
    format: OutputFormat,
    items: &[Explanation],
) -> anyhow::Result<()> {
    if format != OutputFormat::Table {
        let value = |item: &Explanation| {
            item.details
                .clone()
                .unwrap_or_else(|| serde_json::json!(item))
        };
        return match items {
            [only] => output::one(format, &value(only), &[]),
            _ => output::one(format, &items.iter().map(value).collect::<Vec<_>>(), &[]),
        };
    }
    items.iter().try_for_each(|item| {
        let brief = [&item.headline, &item.next]
            .into_iter()
            .filter(|line| !line.is_empty());
        let lines = match item.lines.as_slice() {
            [] => brief.cloned().collect(),
            lines => lines.to_vec(),
        };
        let title = output::TableCell::from(title(item)).painted(false);
        print_explanation(format, &title, item, &lines)
    })
}

/// Prints one explanation.
pub(crate) fn print_explanation<T: Serialize>(
    format: OutputFormat,
    title: &str,
    answer: &T,
    lines: &[String],
) -> anyhow::Result<()> {
    if format != OutputFormat::Table {
        return output::one(format, answer, &[]);
    }
    output::line(title)?;
    lines.iter().try_for_each(|line| {
        let line = output::TableCell::from(line.as_str()).painted(false);
        output::line(&format!("  {line}"))
    })
}
