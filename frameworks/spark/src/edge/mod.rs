//! The framework as a [`Service`] of the SDK's runtime.
//!
//! - `http`: the routes. `permissions`: who may use them. `token`: how Spark authenticates.

mod http;
mod permissions;
mod token;

use std::time::Duration;

use ::http::request::Parts;
use allotment_framework_sdk::Cluster;
use allotment_framework_sdk::runtime::{
    self, Access, Context, Descriptor, Explanation, Failure, Leader, Metric, Process, Query,
    Replicated, Routes, Running, Service, StartError, Storage as _, Term,
};
use allotment_framework_sdk::security::AuthContext;
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;

pub use self::http::SparkSiteSettings;
use self::token::SparkTokenSigner;
use crate::config::{PORT, SparkConfig};
use crate::core::{SparkClusterSurvey, SparkCore, SparkEffect, SparkResponse};

/// Spark's client gives up after 10 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How `allot` ships this framework.
pub const DESCRIPTOR: Descriptor = Descriptor {
    name: SparkService::NAME,
    about: "Run the Apache Spark framework, or manage Spark applications\n\n\
            Example: `allot spark --master http://master1:5050 --shared /mnt/shuffle`",
    port: PORT,
    is_port_fixed: false,
    unit: include_str!("../../allot-spark.service"),
    start: |launch| Box::pin(start(launch.into())),
};

/// Starts serving. Until a master is reached, requests get a 503 response.
///
/// # Errors
/// The settings are invalid, or the port is taken.
pub fn start(config: SparkConfig) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let valid = config.validate();
        valid.map_err(|error| StartError::Framework(error.into()))?;
        let process = runtime::Config {
            role_if_new: config.role_if_new.clone(),
            advertised_url: config.advertised_url.clone(),
            credentials: config.credentials.clone(),
            leader_lease: config.leader_lease,
            alone: config.alone,
            response_timeout: Some(RESPONSE_TIMEOUT),
            ..runtime::Config::new(config.subscription(), config.listen)
        };
        runtime::serve(SparkService { config }, (), process).await
    })
}

#[derive(Debug)]
struct SparkService {
    config: SparkConfig,
}

impl Service for SparkService {
    type Framework = SparkCore;
    type Storage = Replicated;
    type Edge = Cluster;
    /// `None` without TLS.
    type State = Option<SparkTokenSigner>;

    const NAME: &'static str = "spark";
    const WHY: Access = Access::PerObject;
    const BODY_LEN_MAX: usize = crate::core::request::BODY_LEN_MAX;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        http::routes(routes)
    }

    async fn lead(
        &self,
        term: Term<'_, Self>,
    ) -> anyhow::Result<((), Cluster, Option<SparkTokenSigner>)> {
        let stored = term.stored.extract_if(.., |(key, _)| key == token::KEY);
        let mut secret = stored.last().map(|(_, secret)| secret);
        // No secret is created without TLS, where anyone could read it and use it later.
        if secret.is_none() && self.config.credentials.are_there() {
            secret = Some(token::secret()?);
            let record = (token::KEY.to_owned(), secret.clone());
            term.storage.commit(vec![vec![record]]).await?;
        }
        let signer = secret.as_deref().map(SparkTokenSigner::new);
        Ok(((), term.process.cluster.clone(), signer))
    }

    async fn perform(
        &self,
        cluster: &mut Cluster,
        effect: SparkEffect,
        context: &mut Context<Self>,
    ) {
        match effect {
            SparkEffect::Call(call) => context.call(call),
            SparkEffect::CallWith(call, extras) => context.call_with(call, extras),
            SparkEffect::Answer(id, answer) => context.respond(id, answer),
            SparkEffect::SendWatchEvents(id, lines) => context.send(id, lines),
            SparkEffect::Survey => context.spawn(survey(cluster.clone())),
        }
    }

    async fn explain(
        process: &Process<Self>,
        leader: &Leader<Self>,
        query: Query,
    ) -> Result<Vec<Explanation>, Failure> {
        refresh_survey(process, leader).await;
        leader.handle.explain(query).await
    }

    fn metrics(&self, core: Option<&SparkCore>) -> Vec<Metric> {
        let stats = core.map(SparkCore::stats).unwrap_or_default();
        vec![
            Metric::gauge(
                "leader",
                "1 while this process is the leader",
                core.is_some(),
            ),
            Metric::gauge("applications", "Active applications", stats.applications),
            Metric::gauge(
                "pods_waiting",
                "Executors and drivers waiting for resources",
                stats.waiting,
            ),
            Metric::gauge(
                "pods_running",
                "Executors and drivers that have a task",
                stats.running,
            ),
            Metric::counter(
                "pods_launched",
                "Executors and drivers launched",
                stats.launched,
            ),
            Metric::counter(
                "pods_failed",
                "Executors and drivers that exited with an error",
                stats.failed,
            ),
            Metric::counter(
                "pods_lost",
                "Executors and drivers that were drained, preempted or lost with their agent",
                stats.lost,
            ),
        ]
    }

    fn authenticate(
        process: &Process<Self>,
        signer: &Option<SparkTokenSigner>,
        request: &Parts,
        auth: AuthContext,
    ) -> Result<AuthContext, Failure> {
        permissions::authenticate(process, signer.as_ref(), request, auth)
    }

    fn intercept(request: &Parts) -> Option<Response> {
        http::decline_websocket(request)
    }

    fn render(failure: Failure) -> Response {
        SparkResponse::from(failure).into_response()
    }
}

async fn survey(cluster: Cluster) -> Option<SparkClusterSurvey> {
    let (agents, shares) = tokio::join!(cluster.details(), cluster.shares());
    Some(SparkClusterSurvey::of(&agents.ok()?, shares.ok()?))
}

/// Sends the core a new snapshot of the cluster if any pods are waiting.
async fn refresh_survey(process: &Process<SparkService>, leader: &Leader<SparkService>) {
    if leader.handle.peek(|core| core.stats().waiting > 0).await == Ok(true) {
        let survey = survey(process.cluster.clone()).await;
        leader.handle.notify(Vec::from_iter(survey)).await;
    }
}
