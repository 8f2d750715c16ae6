//! A cluster in memory, whose client can be killed before any of its changes.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_stacks::engine::{Cluster, Fault, Health, Live, Observed, Op, Record, Write};
use allotment_stacks::{Key, Kind, OWNER_LABEL, Resource};
use serde_json::{Value, json};

/// A definition with the word `broken` never becomes healthy.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Memory {
    pub(crate) store: BTreeMap<String, Vec<u8>>,
    pub(crate) resources: BTreeMap<Key, Value>,
    /// Every job that was submitted, by its cluster.
    pub(crate) jobs: BTreeMap<u32, Value>,
    pub(crate) requests: Vec<String>,
    pub(crate) changes_left: Option<usize>,
    last_cluster: u32,
}

impl Memory {
    fn change(&mut self) -> Result<(), Fault> {
        if let Some(left) = &mut self.changes_left {
            *left = left
                .checked_sub(1)
                .ok_or_else(|| Fault::Aborted("killed".to_owned()))?;
        }
        Ok(())
    }

    fn find(&self, record: &Record) -> Option<Observed> {
        let spec = match record.resource.kind {
            Kind::Job => self.jobs.get(record.clusters.first()?)?,
            _ => self.resources.get(&record.resource.key())?,
        };
        let seen = match record.resource.kind {
            Kind::App => Observed::app(spec),
            _ => Observed {
                owner: spec["tags"][OWNER_LABEL].as_str().map(str::to_owned),
                ..Observed::ready(spec.clone())
            },
        };
        let health = match spec.to_string().contains("broken") {
            true => Health::Waiting("it is broken".to_owned()),
            false => Health::Ready,
        };
        Some(Observed { health, ..seen })
    }
}

impl Cluster for Memory {
    async fn list(&mut self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Fault> {
        Ok(self
            .store
            .clone()
            .into_iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .collect())
    }

    async fn commit(&mut self, ops: Vec<Op>) -> Result<(), Fault> {
        self.change()?;
        for (key, value) in ops {
            match value {
                Some(value) => self.store.insert(key, value),
                None => self.store.remove(&key),
            };
        }
        Ok(())
    }

    async fn observe(&mut self, records: &[&Record]) -> Live {
        let found = records
            .iter()
            .filter_map(|it| Some((it.resource.key(), self.find(it)?)));
        Live {
            resources: found.collect(),
            ..Live::default()
        }
    }

    async fn fact(&mut self, key: &str) -> Option<String> {
        Some(format!("the-{key}"))
    }

    async fn reserve(&mut self, _: &Resource, _: &Value) -> Result<Vec<u32>, Fault> {
        self.change()?;
        self.last_cluster += 1;
        Ok(vec![self.last_cluster])
    }

    async fn write(&mut self, how: Write, record: &Record, spec: &Value) -> Result<(), Fault> {
        self.change()?;
        let key = record.resource.key();
        self.requests.push(format!("{how:?} {} {}", key.0, key.1));
        let before = match (key.0, how) {
            (Kind::Job, _) => self.jobs.insert(record.clusters[0], spec.clone()),
            (_, Write::Suspend) => {
                self.resources.get_mut(&key).unwrap()["instances"] = json!(0);
                return Ok(());
            }
            _ => self.resources.insert(key, spec.clone()),
        };
        assert_eq!(
            before.is_none(),
            how == Write::Create,
            "{:?}",
            self.requests
        );
        Ok(())
    }

    async fn remove(&mut self, record: &Record) -> Result<(), Fault> {
        self.change()?;
        let key = record.resource.key();
        self.requests.push(format!("Delete {} {}", key.0, key.1));
        self.resources.remove(&key);
        Ok(())
    }

    async fn explain(&mut self, _: &Record) -> Vec<String> {
        vec!["the reason".to_owned()]
    }

    async fn pause(&mut self, _: &str) -> Duration {
        Duration::from_secs(1)
    }

    fn tell(&mut self, _: &str) {}
}
