//! Writes the objects that every cluster starts with.

use std::time::Duration;

use allotment_framework_sdk::types::ExponentialBackoff;
use serde_json::json;

use super::outbox::ApiWriteSlot;
use super::{ApiServerWrite, ApiWriteFailure, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::{access, system};

/// A new API server rejects some of them, until it has created its own namespaces and ranges.
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(250), Duration::from_secs(300));

impl KubernetesCore {
    pub(super) fn write_built_in(&mut self) {
        self.n_built_in_rounds = self.n_built_in_rounds.saturating_add(1);
        let settings = &self.settings;
        let created = access::built_in()
            .into_iter()
            .chain([system::dns_service(settings.service_range)]);
        let applied = settings
            .metrics_authority
            .iter()
            .flat_map(|it| system::metrics_api(settings.node_port, it));
        let deleted = access::obsolete().map(|path| (path, json!({})));
        let writes = (created.map(|it| (ApiWriteVerb::Create, it)))
            .chain(applied.map(|it| (ApiWriteVerb::Apply, it)))
            .chain(deleted.map(|it| (ApiWriteVerb::Delete, it)));
        for (index, (verb, (path, object))) in writes.enumerate() {
            // Its address is checked before its name, so a second creation does not give 409.
            let is_dns = object["metadata"]["name"] == system::DNS_LABEL.1;
            let dns_key = (system::NAMESPACE.to_owned(), system::DNS_LABEL.1.to_owned());
            if !is_dns || !self.objects.services.contains_key(&dns_key) {
                self.outbox.put(
                    ApiWriteSlot::BuiltIn(index),
                    ApiServerWrite::new(verb, path, &object),
                );
            }
        }
    }

    pub(super) fn on_built_in_failed(&mut self, verb: ApiWriteVerb, failure: &ApiWriteFailure) {
        if !matches!(
            (verb, failure.code),
            (ApiWriteVerb::Create, 409) | (ApiWriteVerb::Delete, 404)
        ) {
            let delay = RETRY.delay(self.n_built_in_rounds.saturating_sub(1));
            self.schedule(self.now + delay, KubernetesSyncWork::BuiltIn);
        }
    }
}
