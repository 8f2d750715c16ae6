//! Waiting or failing work, from the master and from `/v1/why` of every framework that has a URL.
//! An unresponsive framework gets its own row, and does not affect the others.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::runtime::{Explanation, Report};
use allotment_master::core::rows::FrameworkRow;
use axum::Json;
use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::Value;

use super::Visit;
use super::copies::TaskName;
use super::problem::{Answer, Problem};
use super::sandbox::last_words;
use crate::model::attention::{self, Concern};
use crate::model::words::sentence;

/// How long the list waits for the frameworks.
const PATIENCE: Duration = Duration::from_secs(5);
/// The maximum number of frameworks queried, in order of subscription. The master reports on the
/// others.
const ASKED_MAX: usize = 100;
/// The number of failed tasks per framework whose last error line is fetched, and the timeout for
/// that.
const QUOTED_MAX: usize = 10;
const QUOTE_TIMEOUT: Duration = Duration::from_millis(500);

/// A framework's response.
enum Told {
    /// All of the framework's items that the visitor may see.
    Concerns(Vec<Concern>),
    /// The framework has no `/v1/why`.
    Nothing,
    /// The framework does not respond, for this reason.
    Silent(String),
}

pub(super) async fn all(visit: Visit) -> Answer {
    let own = visit.page.copies.of(&visit.visitor.caller);
    let gathered = own.attention.get(gather(&visit)).await?;
    Ok(Json(Value::clone(&gathered)))
}

async fn gather(visit: &Visit) -> Result<Value, Problem> {
    let page = &visit.page;
    let (summary, agents, ended) = (
        page.summary().await?,
        page.agents().await?,
        page.ended().await?,
    );
    let serving = summary.frameworks.iter();
    let mut serving: Vec<_> = serving
        .filter(|f| f.state == "connected" && f.url.is_some())
        .collect();
    serving.sort_by_key(|framework| framework.since);
    serving.truncate(ASKED_MAX);
    let responses = join_all(serving.iter().map(|framework| ask(visit, framework))).await;
    let (mut told, mut explaining) = (Vec::new(), BTreeSet::new());
    for (framework, response) in serving.into_iter().zip(responses) {
        match response {
            Told::Concerns(concerns) => {
                explaining.insert(framework.name.as_str());
                told.extend(concerns);
            }
            Told::Nothing => {}
            Told::Silent(why) => told.push(Concern {
                headline: sentence(&format!("cannot get the status of its workloads: {why}")),
                next: "Check that it is running and that the master can reach its address."
                    .to_owned(),
                ..attention::about(framework, "silent")
            }),
        }
    }
    let caller = &visit.visitor.caller;
    let own = attention::of_cluster((&summary, &explaining), &agents, &ended, caller);
    Ok(attention::folded([own, told].concat()))
}

async fn ask(visit: &Visit, framework: &FrameworkRow) -> Told {
    let request = async {
        let remote = visit.remote(framework)?;
        remote.send(Method::GET, "/v1/why", Bytes::new()).await
    };
    match tokio::time::timeout(PATIENCE, request).await {
        Ok(Ok((StatusCode::OK, body))) => match serde_json::from_slice(&body) {
            Ok(Report { items }) => Told::Concerns(concerns(visit, framework, items).await),
            Err(_) => Told::Nothing,
        },
        Ok(Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _))) => Told::Concerns(Vec::new()),
        Ok(Ok((status, body))) if status.is_server_error() => {
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            Told::Silent(
                body["message"]
                    .as_str()
                    .map_or_else(|| format!("HTTP {status}"), str::to_owned),
            )
        }
        Ok(Ok(_)) => Told::Nothing,
        Ok(Err(problem)) => Told::Silent(problem.message),
        Err(_) => Told::Silent(format!("no response within {} s", PATIENCE.as_secs())),
    }
}

async fn concerns(
    visit: &Visit,
    framework: &FrameworkRow,
    items: Vec<Explanation>,
) -> Vec<Concern> {
    let (mut concerns, mut quotes) = (Vec::new(), Vec::new());
    for (at, mut item) in items.into_iter().enumerate() {
        if let Some(id) = item
            .failed_task
            .take()
            .filter(|_| quotes.len() < QUOTED_MAX)
        {
            let task = TaskName {
                id,
                framework: None,
            };
            let quote = async move { Some((at, last_words(visit, &task).await?)) };
            quotes.push(tokio::time::timeout(QUOTE_TIMEOUT, quote));
        }
        concerns.push(attention::of_explanation(framework, item));
    }
    for (at, said) in join_all(quotes).await.into_iter().flatten().flatten() {
        concerns[at].said = said;
    }
    concerns
}
