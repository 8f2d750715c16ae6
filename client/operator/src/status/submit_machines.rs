//! Reports the machines that jobs wait for, because the queue cannot reach their files.

use std::collections::BTreeMap;

use hyper::Method;
use serde::Deserialize;

use super::{PROBE_TIMEOUT, StatusProblem, within};
use crate::http;
use crate::rpc::PeerComponent;

#[derive(Debug, Default, Deserialize)]
struct AwaitedMachines {
    /// The number of waiting jobs, by host name.
    jobs: BTreeMap<String, u64>,
}

/// Asks the queue's leader. An older one reports nothing.
pub(super) async fn problems(leader_url: &str) -> Vec<StatusProblem> {
    let url = format!("{leader_url}/v1/awaited-machines");
    let request = http::request(PeerComponent::Framework, Method::GET, &url, None);
    let response = within(PROBE_TIMEOUT, request).await.ok();
    let awaited: AwaitedMachines = response.and_then(|it| it.json().ok()).unwrap_or_default();
    let problem = |(host, n_jobs)| {
        let message = format!("{n_jobs} job(s) wait for their files on machine {host}");
        let fix = format!(
            "start or upgrade the queue's replica on {host}; if the machine will not return, \
             recreate the files elsewhere and run `allot job relocate --from {host} --to HOST`"
        );
        StatusProblem::warning("batch", message, fix)
    };
    awaited.jobs.into_iter().map(problem).collect()
}
