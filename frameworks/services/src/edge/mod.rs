//! The framework as a [`Service`] of the SDK's runtime.
//!
//! - `http`: the routes. `about`: those that every process answers itself.
//! - `permissions`: access control for apps. `stream`: the event stream.
//! - `probe`, `tls`: health probes. `registries`: tag resolution. `secrets`, `secret_versions`,
//!   `metrics`, `traces`, `usage`, `volumes`: the I/O for each of these.

mod about;
mod http;
mod metrics;
mod permissions;
mod probe;
mod registries;
mod secret_versions;
mod secrets;
mod stream;
mod tls;
mod traces;
mod usage;
mod volumes;

use std::net::SocketAddr;
use std::sync::Arc;

use allotment_framework_sdk::runtime::{
    self, Access, Context, Descriptor, Explanation, Failure, Handle, InputOf, Leader, Metric,
    Process, Query, Replicated, Routes, Running, Service, StartError, Term,
};
use allotment_framework_sdk::security::SecretReader;
use allotment_framework_sdk::{Call, Capability, Event, Extras, Scheduler, Task};
use allotment_images::TagResolver;
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;
use tracing::{debug, warn};

use self::registries::RegistryLookups;
use self::secrets::TaskSecretFiller;
use self::stream::MarathonEventHub;
use crate::config::ServicesConfig;
use crate::core::check::MarathonCheckResult;
use crate::core::id::InstanceId;
use crate::core::response::ServicesResponse;
use crate::core::{
    InstanceProbe, ServicesCore, ServicesEffect, ServicesInput, ServicesRecord, ServicesSettings,
};

/// The maximum number of concurrent probes: enough for thousands of instances, and too few to
/// exhaust ports.
const PROBES_MAX: usize = 64;

/// How `allot` ships this framework.
pub const DESCRIPTOR: Descriptor = Descriptor {
    name: ServicesEdge::NAME,
    about: "Run the services framework for long-running apps (Marathon API)\n\n\
            Example: `allot services --master http://master1:5050`",
    port: 8080,
    is_port_fixed: true,
    unit: include_str!("../../allot-services.service"),
    start: |launch| Box::pin(start(launch.into())),
};

/// Starts the server, and returns once it answers HTTP. The master may still be unreachable. Until
/// it is reached, requests for apps get 503.
///
/// # Errors
/// [`StartError`] if the settings are invalid or the port is taken.
pub async fn start(config: ServicesConfig) -> Result<Running, StartError> {
    start_with(config, None).await
}

/// Starts the server with a resolver for image tags, so that all instances of an app run the same
/// image. Without one, each agent resolves tags itself.
///
/// # Errors
/// As [`start`].
pub fn start_with(
    config: ServicesConfig,
    tags: Option<TagResolver>,
) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let valid = config.validate();
        valid.map_err(|error| StartError::Framework(error.into()))?;
        let masters: Vec<String> = config.master.split(',').map(str::to_owned).collect();
        let stored = SecretReader::new(config.credentials.clone(), masters.clone());
        let registries = RegistryLookups::new(tags);
        let services = ServicesEdge {
            settings: ServicesSettings {
                resolves_tags: registries.is_available(),
                ..ServicesSettings::from(&config)
            },
            secrets: TaskSecretFiller::new(Some(stored), config.secrets_dir),
            credentials: config.credentials.clone(),
            registries,
            hub: MarathonEventHub::new(),
            probe_slots: Arc::new(Semaphore::new(PROBES_MAX)),
            probes: Counter::default(),
        };
        let subscription = allotment_framework_sdk::Config {
            masters,
            name: config.name,
            user: config.user,
            roles: vec![config.role],
            failover_timeout: config.failover_timeout,
            suppressed: true,
            capabilities: [Capability::Gpus, Capability::RegionAware].into(),
            ..Default::default()
        };
        let process = runtime::Config {
            role_if_new: config.role_if_new,
            advertised_url: config.advertised_url,
            credentials: config.credentials,
            leader_lease: config.leader_lease,
            alone: config.alone,
            ..runtime::Config::new(subscription, SocketAddr::new(config.ip, config.port))
        };
        runtime::serve(services, (), process).await
    })
}

#[derive(Debug)]
struct ServicesEdge {
    settings: ServicesSettings,
    secrets: TaskSecretFiller,
    credentials: allotment_framework_sdk::security::Credentials,
    registries: RegistryLookups,
    hub: MarathonEventHub,
    probe_slots: Arc<Semaphore>,
    probes: Counter,
}

impl Service for ServicesEdge {
    type Framework = ServicesCore;
    type Storage = Replicated<ServicesRecord>;
    type Edge = Handle<ServicesCore>;
    type State = ();

    const NAME: &'static str = "services";
    const LABELS: &'static [(&'static str, &'static str)] =
        &[(allotment_proto::network::DRAIN, "migrate")];
    const TRACED: &'static str = "app";
    const WHY: Access = Access::PerObject;
    const VIA: &'static str = "x-marathon-via";
    const BODY_LEN_MAX: usize = crate::core::json::BODY_LEN_MAX;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        http::routes(routes)
    }

    async fn lead(
        &self,
        term: Term<'_, Self>,
    ) -> anyhow::Result<(ServicesSettings, Self::Edge, ())> {
        let (secrets, credentials) = (self.secrets.clone(), self.credentials.clone());
        let handle = term.handle.clone();
        term.tasks.spawn(async move {
            tokio::select! {
                never = usage::poll(&handle, &credentials) => match never {},
                never = secrets.watch(&handle) => match never {},
            }
        });
        Ok((self.settings.clone(), term.handle, ()))
    }

    async fn perform(
        &self,
        handle: &mut Self::Edge,
        effect: ServicesEffect,
        context: &mut Context<Self>,
    ) {
        match effect {
            ServicesEffect::Call(call) => self.call(call, Extras::default(), context).await,
            ServicesEffect::CallWith(call, extras) => self.call(call, extras, context).await,
            ServicesEffect::Respond { id, answer } => context.respond(id, answer),
            ServicesEffect::Probe(probe) => self.probe(probe, context),
            ServicesEffect::Publish(event) => {
                traces::observe(&mut context.traces, &event);
                self.hub.publish(event);
            }
            ServicesEffect::ResolveTag {
                app,
                version,
                image,
            } => {
                let (registries, handle) = (self.registries.clone(), handle.clone());
                let needs_ports = context.core().needs_image_ports(&app);
                context.spawn(async move {
                    let digest = registries.digest(&image).await.inspect_err(|error| {
                        let reason = error.to_string();
                        warn!(%app, image, reason, "cannot resolve the digest; using the tag");
                    });
                    let digest = digest.ok();
                    if needs_ports && digest.is_some() {
                        match registries.exposed_ports(&image).await {
                            Ok(ports) => {
                                let app = app.clone();
                                let apply = move |core: &mut ServicesCore| {
                                    core.on_image_ports(&app, version, &ports)
                                };
                                handle.update(apply).await.ok()?;
                            }
                            Err(error) => {
                                warn!(%app, image, %error, "cannot read the image's ports")
                            }
                        }
                    }
                    Some(ServicesInput::Tag {
                        app,
                        version,
                        digest,
                    })
                });
            }
        }
    }

    fn annotate(input: &InputOf<ServicesCore>, scheduler: &Scheduler) -> Vec<ServicesInput> {
        match input {
            runtime::Input::Event(Event::Subscribed { .. }) => {
                vec![ServicesInput::Region(
                    scheduler.master_domain().map(|domain| domain.region),
                )]
            }
            runtime::Input::Event(Event::Update(update)) => {
                let checked = scheduler
                    .check(update)
                    .map(|status| ServicesInput::Checked {
                        task: update.task.clone(),
                        found: MarathonCheckResult::from_status(&status),
                    });
                let addresses = Some(scheduler.addresses(update)).filter(|all| !all.is_empty());
                let addresses = addresses.map(|addresses| ServicesInput::Addresses {
                    task: update.task.clone(),
                    addresses,
                });
                checked.into_iter().chain(addresses).collect()
            }
            _ => Vec::new(),
        }
    }

    async fn explain(
        process: &Process<Self>,
        leader: &Leader<Self>,
        query: Query,
    ) -> Result<Vec<Explanation>, Failure> {
        http::refresh_agents(process, leader, query.subject.is_some()).await;
        leader.handle.explain(query).await
    }

    fn metrics(&self, core: Option<&ServicesCore>) -> Vec<Metric> {
        metrics::from_stats(
            &core.map(ServicesCore::stats).unwrap_or_default(),
            core.map_or(0, ServicesCore::n_waiting_for_data),
            self.probes.get(),
        )
    }

    fn submission_of(task: &Task) -> Option<String> {
        Some(InstanceId::parse_task_id(task.id.as_str())?.0.to_string())
    }

    fn render(failure: Failure) -> Response {
        ServicesResponse::from(failure).into_response()
    }
}

impl ServicesEdge {
    async fn call(&self, mut call: Call, extras: Extras, context: &mut Context<Self>) {
        // Log the call before its secrets are filled in.
        debug!(?call, "call");
        self.secrets.report_launch(&call, context).await;
        let failed = self.secrets.fill_call(&mut call).await;
        if !failed.is_empty() {
            context.notify(ServicesInput::Updates(failed));
        }
        context.call_with(call, extras);
    }

    /// Runs a probe in the background. At most one runs for each check of an instance, because the
    /// core waits for the outcome.
    fn probe(&self, probe: InstanceProbe, context: &mut Context<Self>) {
        let (slots, done) = (Arc::clone(&self.probe_slots), self.probes.clone());
        context.spawn(async move {
            let _slot = slots.acquire().await.ok()?;
            let outcome = probe::perform(&probe).await;
            done.inc();
            let (task, check) = (probe.task, probe.check);
            Some(ServicesInput::Probed {
                task,
                check,
                outcome,
            })
        });
    }
}
