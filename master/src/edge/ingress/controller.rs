//! The task that follows the store while this master leads: it keeps the hub current, and orders
//! certificates.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_proto::allot::StoreWatchRequest;
use allotment_security::Authority;
use allotment_types::Timestamp;
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::task::JoinSet;
use tonic::Status;
use tracing::{info, warn};

use super::super::access::PublishedAccessTable;
use super::super::clock::now;
use super::super::driver::CoreLoopEvent;
use super::super::grpc::stopping;
use super::super::outbox::{OutboxLimits, OutboxStream, outbox};
use super::super::store::StoreWatchUpdate;
use super::acme::AcmeClient;
use super::certificates::HostIssuer;
use super::hub::IngressHub;
use super::{IngressService, SharedHub};
use crate::access::SECRETS_NAMESPACE;
use crate::internal::core::network::NAMESPACE;
use crate::internal::core::network::ingress::stored::WATCHED_PREFIX;

const ORDERS_MAX: usize = 4;
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// Bounds the effect of a step of the clock on renewals.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// The CA certificates that signing depends on: the roots, and the intermediates.
type AuthorityChains = (Vec<Bytes>, Vec<Bytes>);

impl IngressService {
    /// Runs for the lifetime of the master.
    pub(in crate::edge) async fn run(self) {
        let mut view = self.access.view.clone();
        while view.wait_for(|view| view.leading).await.is_ok() {
            // It ends when the core closes its watches, at the latest with the leadership.
            let _ = self.lead().await;
            if let Some(hub) = self.hub.send_replace(None) {
                hub.lock().feed.streams.clear();
            }
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    async fn watch(
        &self,
        namespace: &str,
        prefix: &str,
    ) -> Result<OutboxStream<StoreWatchUpdate>, Status> {
        let request = StoreWatchRequest {
            namespace: namespace.to_owned(),
            prefix: prefix.to_owned(),
        };
        let (outbox, changes, _) = outbox(OutboxLimits::STORE_WATCHER);
        let watch = CoreLoopEvent::StoreWatch(request, outbox);
        self.access
            .core
            .events
            .send(watch)
            .await
            .map_err(|_| stopping())?;
        Ok(changes)
    }

    async fn lead(&self) -> Result<(), Status> {
        let mut secrets = self.watch(SECRETS_NAMESPACE, "").await?;
        let mut stored = self.watch(NAMESPACE, WATCHED_PREFIX).await?;
        let mut table = self.access.security.table.clone();
        let hub = SharedHub(Arc::new(Mutex::new(IngressHub::new())));
        let acme = AcmeClient::new(self.access.clone(), hub.clone());
        let on_secrets = |update| self.apply(update, &hub, IngressHub::on_secret);
        let on_stored = |update| self.apply(update, &hub, IngressHub::on_stored);
        on_secrets(secrets.next().await)?;
        on_stored(stored.next().await)?;
        acme.load().await?;
        let (mut chains, mut orders, mut questions) = (None, JoinSet::new(), JoinSet::new());
        let mut node_changes = hub.lock().changed.subscribe();
        loop {
            let published = Arc::clone(&table.borrow_and_update());
            let next_review = {
                let state = &mut *hub.lock();
                if state.settings.is_enabled() {
                    self.update_issuer(state, &published, &mut chains);
                }
                state.publish(now());
                while orders.len() < ORDERS_MAX
                    && state.feed.has_reached(0)
                    && let Some(settings) = state.settings.acme.clone()
                    && let Some(host) = state.certificates.start_order()
                {
                    orders.spawn(acme.clone().order(settings, host));
                }
                while questions.len() < ORDERS_MAX
                    && let Some(settings) = state.settings.acme.clone()
                    && let Some(host) = state.certificates.start_question()
                {
                    questions.spawn(acme.clone().ask_about_renewal(settings, host));
                }
                node_changes.mark_unchanged();
                state.certificates.next_review()
            };
            self.hub
                .send_if_modified(|current| current.replace(hub.clone()).is_none());
            let sleep = next_review.map(|at: Timestamp| at.since(now()).min(SLEEP_MAX));
            tokio::select! {
                update = secrets.next() => on_secrets(update)?,
                update = stored.next() => on_stored(update)?,
                changed = table.changed() => changed.map_err(|_| stopping())?,
                _ = node_changes.changed() => {}
                () = tokio::time::sleep(sleep.unwrap_or_default()), if sleep.is_some() => {}
                Some(Ok((host, result))) = orders.join_next() => {
                    match &result {
                        Ok(_) => info!(host, "got a certificate from ACME"),
                        Err(failure) => warn!(host, error = %failure.error, "cannot get a certificate from ACME"),
                    }
                    let result = result.map_err(|it| (it.error.to_string(), it.retry_after));
                    hub.lock().certificates.on_ordered(now(), &host, result);
                }
                Some(Ok((host, advice))) = questions.join_next() => {
                    hub.lock().certificates.on_advice(&host, advice);
                }
            }
            // One decision can take several commits.
            while let Some(update) = stored.next().now_or_never() {
                on_stored(update)?;
            }
        }
    }

    fn apply(
        &self,
        update: Option<Result<StoreWatchUpdate, Status>>,
        hub: &SharedHub,
        on_value: fn(
            &mut IngressHub,
            &str,
            Option<Bytes>,
            Option<&allotment_security::sealed::Seal>,
        ),
    ) -> Result<(), Status> {
        let (update, seal) = (update.ok_or_else(stopping)??, self.access.keys.seal().ok());
        let hub = &mut *hub.lock();
        match update {
            StoreWatchUpdate::Snapshot(entries, _) => {
                for (key, entry) in entries {
                    on_value(hub, &key, Some(entry.value), seal.as_ref());
                }
            }
            StoreWatchUpdate::Changed(record, _) => {
                for change in &record.changes {
                    on_value(hub, &change.key, change.value.clone(), seal.as_ref());
                }
            }
        }
        Ok(())
    }

    /// Follows the cluster's CA: its creation, its rotation and its certification by another.
    fn update_issuer(
        &self,
        hub: &mut IngressHub,
        table: &PublishedAccessTable,
        known: &mut Option<AuthorityChains>,
    ) {
        let access = &table.access;
        let roots = Vec::from_iter(access.authorities().iter().map(|it| it.certificate.clone()));
        let chains = (roots, access.intermediates());
        if known.as_ref() == Some(&chains) {
            return;
        }
        let clusters = self.access.keys.signing_authority(access).ok();
        let is_clusters = clusters.is_some();
        let Some(authority) = clusters.or_else(|| Authority::make(now()).ok()) else {
            return;
        };
        let masters = self.access.view.borrow().masters.clone();
        let hosts = masters
            .iter()
            .filter_map(|address| address.rsplit_once(':'));
        hub.certificates.set_issuer(HostIssuer {
            authority,
            intermediates: chains.1.clone(),
            is_clusters,
            reserved_hosts: hosts.map(|(host, _)| host.to_ascii_lowercase()).collect(),
        });
        hub.cluster_roots.clone_from(&chains.0);
        hub.are_nodes_outdated = true;
        *known = Some(chains);
    }
}
