//! The engine's [`StackCluster`]: the masters' store, the frameworks, the clock and the terminal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use allotment_framework_sdk::Store;
use allotment_operator::ClusterClient;
use allotment_operator::failure::CliError;
use allotment_operator::{clock, why};
use serde_json::Value;

use super::lease::StackLease;
use super::{StackReporter, TemplateFiles};
use crate::engine::{
    LiveResources, NAMESPACE, Op, ResourceWriteMode, StackApplyOptions, StackCluster, StackFault,
    StackRecord, StackRun, StackState,
};
use crate::placeholder::PlaceholderValues;
use crate::{Resource, StackName, StackResourceKind};

/// How long a request is retried while its framework fails over.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Waits shorter than this print no progress line.
const QUIET_TIME: Duration = Duration::from_secs(2);

pub struct StackSession<'a> {
    pub(super) ctx: &'a ClusterClient,
    pub(super) name: StackName,
    pub(super) files: TemplateFiles,
    pub progress: Box<dyn StackReporter>,
    /// Where each kind's framework was last found.
    pub(super) urls: BTreeMap<StackResourceKind, String>,
    /// The roles and hashes of the code that this command has uploaded.
    pub(super) uploaded: BTreeSet<(Option<String>, String)>,
    /// The `NAME@ROLE` of each function that was last seen.
    pub(super) function_references: BTreeMap<String, String>,
    store: Store,
    /// `None` for a command that only reads.
    lease: Option<&'a StackLease>,
    /// The times of the last write and of the engine's last poll.
    last_write_at: Instant,
    last_poll_at: Instant,
}

pub fn store(ctx: &ClusterClient) -> anyhow::Result<Store> {
    Ok(Store::new(&ctx.masters, NAMESPACE)?)
}

fn failed(error: &anyhow::Error) -> StackFault {
    StackFault::Failed(format!("{error:#}"))
}

impl<'a> StackSession<'a> {
    pub fn new(
        ctx: &'a ClusterClient,
        name: &StackName,
        files: TemplateFiles,
        lease: Option<&'a StackLease>,
        progress: Box<dyn StackReporter>,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            ctx,
            name: name.clone(),
            files,
            progress,
            urls: BTreeMap::new(),
            uploaded: BTreeSet::new(),
            function_references: BTreeMap::new(),
            store: store(ctx)?,
            lease,
            last_write_at: clock::now(),
            last_poll_at: clock::now(),
        })
    }

    /// Reads the stack's state.
    pub async fn run(
        &mut self,
        values: PlaceholderValues,
        options: StackApplyOptions,
    ) -> anyhow::Result<StackRun<'_, Self>> {
        let name = self.name.clone();
        let state = StackState::load(self, name).await?;
        let now = jiff::Timestamp::now().as_duration().as_secs_f64();
        Ok(StackRun {
            cluster: self,
            state,
            values,
            options,
            timeout: Duration::ZERO,
            rolls_back: false,
            now,
        })
    }

    fn lease(&self) -> Result<&'a StackLease, StackFault> {
        self.lease.ok_or_else(|| {
            StackFault::Aborted("this command does not hold the stack's lock".to_owned())
        })
    }

    pub async fn may_write(&self) -> Result<(), StackFault> {
        self.lease()?.check().await
    }

    /// Sends a request under the lease, retrying while its server is unreachable.
    async fn send(
        &mut self,
        kind: StackResourceKind,
        mut request: impl AsyncFnMut(&mut Self, bool) -> anyhow::Result<()>,
    ) -> Result<(), StackFault> {
        let (started_at, mut is_repeated) = (clock::now(), false);
        loop {
            self.may_write().await?;
            let sent = request(self, is_repeated).await;
            (self.last_write_at, self.last_poll_at) = (clock::now(), clock::now());
            let Err(error) = sent else { return Ok(()) };
            if !allotment_operator::http::is_temporary(&error)
                || started_at.elapsed() >= RETRY_TIMEOUT
            {
                return Err(failed(&error));
            }
            self.urls.remove(&kind);
            is_repeated = true;
            tokio::time::sleep(PAUSE_MAX).await;
        }
    }
}

impl std::fmt::Debug for StackSession<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").finish_non_exhaustive()
    }
}

impl Drop for StackSession<'_> {
    fn drop(&mut self) {
        self.progress.end_wait();
    }
}

impl StackCluster for StackSession<'_> {
    async fn list(&mut self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, StackFault> {
        let entries = self
            .store
            .list(prefix)
            .await
            .map_err(|error| StackFault::Aborted(error.to_string()))?;
        Ok(entries
            .into_iter()
            .map(|entry| (entry.key, entry.value.into()))
            .collect())
    }

    async fn commit(&mut self, ops: Vec<Op>) -> Result<(), StackFault> {
        self.lease()?.commit(ops).await
    }

    async fn observe(&mut self, records: &[&StackRecord]) -> LiveResources {
        let mut kinds: BTreeMap<StackResourceKind, BTreeMap<&str, &StackRecord>> = BTreeMap::new();
        for record in records {
            kinds
                .entry(record.resource.kind)
                .or_default()
                .insert(&record.resource.name, record);
        }
        let mut live = LiveResources::default();
        for (kind, wanted) in kinds {
            match self.find(kind, &wanted, &mut live.runtimes).await {
                Ok(found) => live
                    .resources
                    .extend(found.into_iter().map(|(name, it)| ((kind, name), it))),
                Err(error) => {
                    self.urls.remove(&kind);
                    live.unavailable.insert(kind, format!("{error:#}"));
                }
            }
        }
        live
    }

    async fn fact(&mut self, key: &str) -> Option<String> {
        self.look_up(key).await.ok().flatten()
    }

    async fn reserve(&mut self, job: &Resource, spec: &Value) -> Result<Vec<u32>, StackFault> {
        let mut ids = Vec::new();
        let request = async |session: &mut Self, _| {
            ids = session.reserve_clusters(job, spec).await?;
            Ok(())
        };
        self.send(StackResourceKind::Job, request)
            .await
            .map(|()| ids)
    }

    async fn write(
        &mut self,
        mode: ResourceWriteMode,
        record: &StackRecord,
        spec: &Value,
    ) -> Result<(), StackFault> {
        // The first attempt may have created the resource.
        let request = async |session: &mut Self, is_repeated| {
            let mode = if is_repeated && mode == ResourceWriteMode::Create {
                ResourceWriteMode::Update
            } else {
                mode
            };
            session.put(mode, record, spec).await
        };
        self.send(record.resource.kind, request).await
    }

    async fn remove(&mut self, record: &StackRecord) -> Result<(), StackFault> {
        let request = async |session: &mut Self, _| match session.delete(record).await {
            Err(error) if matches!(error.downcast_ref(), Some(CliError::NotFound(_))) => Ok(()),
            other => other,
        };
        self.send(record.resource.kind, request).await
    }

    async fn explain(&mut self, record: &StackRecord) -> Vec<String> {
        if record.resource.kind == StackResourceKind::App {
            let answer = why::why_app(self.ctx, &record.resource.name).await;
            return answer.map(|it| it.lines).unwrap_or_default();
        }
        for id in &record.clusters {
            if let Ok((_, answer)) = why::why_job(self.ctx, (*id, None)).await {
                return answer.lines;
            }
        }
        Vec::new()
    }

    async fn pause(&mut self, reason: &str) -> Duration {
        let waited = self.last_write_at.elapsed();
        if waited >= QUIET_TIME {
            self.progress.show_wait(&format!("waiting for {reason}"));
        }
        tokio::time::sleep((waited / 20).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        std::mem::replace(&mut self.last_poll_at, clock::now()).elapsed()
    }

    fn report_progress(&mut self, text: &str) {
        self.progress.end_wait();
        self.progress.report_step(text);
    }
}
