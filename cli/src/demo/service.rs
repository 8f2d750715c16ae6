//! The service workload: a Marathon app that runs three HTTP servers.
//!
//! [`deploy_and_check`] deploys and checks any app; [`super::image`] uses it too.

use allotment_operator::apps::{self, AppsRequest};
use hyper::Method;
use serde::Deserialize;

use super::story::{DemoRun, pause};
use crate::http;
use crate::rpc::PeerComponent;

/// The parts of Marathon's response that the demo reads.
#[derive(Debug, Deserialize)]
struct DemoTaskList {
    tasks: Vec<DemoAppTask>,
}

#[derive(Debug, Deserialize)]
struct DemoAppTask {
    host: String,
    ports: Vec<u16>,
    state: String,
}

/// How many instances `examples/web.json` asks for.
const INSTANCES: usize = 3;

/// Submits the app, waits until it runs, and asks each instance for its page.
pub(crate) async fn demonstrate(demo: &mut DemoRun) {
    demo.screen.begin_act(
        "Service",
        "examples/web.json, three HTTP servers on offered ports",
    );
    let served = deploy_and_check(demo, "web", INSTANCES).await;
    let summary = format!("{INSTANCES} instances of examples/web.json respond over HTTP");
    demo.screen.end_act(served.map(|()| summary));
}

/// Submits `NAME.json`, waits until `n` instances of `/NAME` run, and asks each for its page.
pub(super) async fn deploy_and_check(
    demo: &mut DemoRun,
    name: &str,
    n: usize,
) -> anyhow::Result<()> {
    let file = format!("{name}.json");
    demo.command(&["app", "add", &file]).await?;
    let services = demo.ctx.services_url().await?;
    let request = AppsRequest::tasks(name);
    // The list is read again each time, because a slow machine may replace an instance that misses
    // its health checks.
    let pages = demo
        .wait_for("every instance to run and respond", async {
            loop {
                let reply = apps::send(&services, &request, None).await?;
                let mut pages = Vec::new();
                for task in reply.json::<DemoTaskList>()?.tasks {
                    pages.extend(fetch_page(&task).await);
                }
                if pages.len() == n {
                    return Ok(pages);
                }
                pause().await;
            }
        })
        .await?;
    for (url, size) in pages {
        let result = format!("{url} returns 200 with {size} bytes");
        demo.screen.check(Ok(result));
        demo.instances.push(url);
    }
    Ok(())
}

/// Returns the URL and size of the task's page, if the task runs and responds with 200.
async fn fetch_page(task: &DemoAppTask) -> Option<(String, usize)> {
    if task.state != "TASK_RUNNING" {
        return None;
    }
    let url = format!("http://{}:{}/", task.host, task.ports.first()?);
    match http::request(PeerComponent::Services, Method::GET, &url, None).await {
        Ok(reply) if reply.status == hyper::StatusCode::OK => return Some((url, reply.body.len())),
        Ok(reply) => tracing::debug!(%url, status = %reply.status, "not yet"),
        Err(error) => tracing::debug!(%url, %error, "not yet"),
    }
    None
}
