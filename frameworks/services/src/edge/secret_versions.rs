//! Tells the core the versions of secrets, so that it finds stale instances.

use std::convert::Infallible;
use std::time::Duration;

use allotment_framework_sdk::api::{Call, Operation};
use allotment_framework_sdk::runtime::{Context, Handle};

use super::ServicesEdge;
use super::secrets::TaskSecretFiller;
use crate::core::{ServicesCore, ServicesInput};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

impl TaskSecretFiller {
    /// Reports the versions that a call's tasks get. It comes before their values are read, so a
    /// change in between makes them stale, and is not missed.
    pub(super) async fn report_launch(&self, call: &Call, context: &mut Context<ServicesEdge>) {
        let tasks: Vec<_> = match call {
            Call::Accept { tasks, .. } => tasks.iter().collect(),
            Call::Operate { operations, .. } => (operations.iter())
                .flat_map(|operation| match operation {
                    Operation::Launch(tasks) | Operation::LaunchGroup { tasks, .. } => {
                        tasks.as_slice()
                    }
                    _ => &[],
                })
                .collect(),
            _ => return,
        };
        let sources = tasks
            .iter()
            .flat_map(|task| context.core().secrets_of(&task.id));
        let versions = self.versions(sources.cloned().collect()).await;
        if !versions.is_empty() {
            let launched = tasks.iter().map(|task| task.id.clone()).collect();
            context.notify(ServicesInput::SecretVersions { versions, launched });
        }
    }

    /// The input with the current versions of all secrets in use, if there are any.
    pub(super) async fn current_versions(
        &self,
        handle: &Handle<ServicesCore>,
    ) -> Option<ServicesInput> {
        let sources = handle.peek(ServicesCore::watched_secrets).await.ok()?;
        let (versions, launched) = (self.versions(sources).await, Vec::new());
        (!versions.is_empty()).then_some(ServicesInput::SecretVersions { versions, launched })
    }

    pub(super) async fn refresh(&self, handle: &Handle<ServicesCore>) {
        if let Some(input) = self.current_versions(handle).await {
            handle.notify(vec![input]).await;
        }
    }

    pub(super) async fn watch(&self, handle: &Handle<ServicesCore>) -> Infallible {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.refresh(handle).await;
        }
    }
}
