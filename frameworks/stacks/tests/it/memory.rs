//! A cluster in memory, whose client can be killed before any of its changes.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_stacks::engine::{
    LiveResources, Observed, Op, ResourceWriteMode, StackCluster, StackFault, StackRecord,
    StackResourceHealth,
};
use allotment_stacks::{OWNER_LABEL, Resource, StackResourceKey, StackResourceKind};
use serde_json::{Value, json};

/// A definition with the word `broken` never becomes healthy.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct InMemoryStackCluster {
    pub(crate) store: BTreeMap<String, Vec<u8>>,
    pub(crate) resources: BTreeMap<StackResourceKey, Value>,
    /// Every job that was submitted, by its cluster.
    pub(crate) jobs: BTreeMap<u32, Value>,
    pub(crate) requests: Vec<String>,
    pub(crate) changes_left: Option<usize>,
    last_cluster: u32,
}

impl InMemoryStackCluster {
    fn change(&mut self) -> Result<(), StackFault> {
        if let Some(left) = &mut self.changes_left {
            *left = left
                .checked_sub(1)
                .ok_or_else(|| StackFault::Aborted("killed".to_owned()))?;
        }
        Ok(())
    }

    fn find(&self, record: &StackRecord) -> Option<Observed> {
        let spec = match record.resource.kind {
            StackResourceKind::Job => self.jobs.get(record.clusters.first()?)?,
            _ => self.resources.get(&record.resource.key())?,
        };
        let seen = match record.resource.kind {
            StackResourceKind::App => Observed::app(spec),
            _ => Observed {
                owner: spec["tags"][OWNER_LABEL].as_str().map(str::to_owned),
                ..Observed::ready(spec.clone())
            },
        };
        let health = match spec.to_string().contains("broken") {
            true => StackResourceHealth::Waiting("it is broken".to_owned()),
            false => StackResourceHealth::Ready,
        };
        Some(Observed { health, ..seen })
    }
}

impl StackCluster for InMemoryStackCluster {
    async fn list(&mut self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, StackFault> {
        Ok(self
            .store
            .clone()
            .into_iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .collect())
    }

    async fn commit(&mut self, ops: Vec<Op>) -> Result<(), StackFault> {
        self.change()?;
        for (key, value) in ops {
            match value {
                Some(value) => self.store.insert(key, value),
                None => self.store.remove(&key),
            };
        }
        Ok(())
    }

    async fn observe(&mut self, records: &[&StackRecord]) -> LiveResources {
        let found = records
            .iter()
            .filter_map(|it| Some((it.resource.key(), self.find(it)?)));
        LiveResources {
            resources: found.collect(),
            ..LiveResources::default()
        }
    }

    async fn fact(&mut self, key: &str) -> Option<String> {
        Some(format!("the-{key}"))
    }

    async fn reserve(&mut self, _: &Resource, _: &Value) -> Result<Vec<u32>, StackFault> {
        self.change()?;
        self.last_cluster += 1;
        Ok(vec![self.last_cluster])
    }

    async fn write(
        &mut self,
        how: ResourceWriteMode,
        record: &StackRecord,
        spec: &Value,
    ) -> Result<(), StackFault> {
        self.change()?;
        let key = record.resource.key();
        self.requests.push(format!("{how:?} {} {}", key.0, key.1));
        let before = match (key.0, how) {
            (StackResourceKind::Job, _) => self.jobs.insert(record.clusters[0], spec.clone()),
            (_, ResourceWriteMode::Suspend) => {
                self.resources.get_mut(&key).unwrap()["instances"] = json!(0);
                return Ok(());
            }
            _ => self.resources.insert(key, spec.clone()),
        };
        assert_eq!(
            before.is_none(),
            how == ResourceWriteMode::Create,
            "{:?}",
            self.requests
        );
        Ok(())
    }

    async fn remove(&mut self, record: &StackRecord) -> Result<(), StackFault> {
        self.change()?;
        let key = record.resource.key();
        self.requests.push(format!("Delete {} {}", key.0, key.1));
        self.resources.remove(&key);
        Ok(())
    }

    async fn explain(&mut self, _: &StackRecord) -> Vec<String> {
        vec!["the reason".to_owned()]
    }

    async fn pause(&mut self, _: &str) -> Duration {
        Duration::from_secs(1)
    }

    fn report_progress(&mut self, _: &str) {}
}
