//! A stack's state in the masters' store, as JSON.
//!
//! | key | value |
//! |---|---|
//! | `head/TEAM/NAME` | [`StackHead`] |
//! | `record/TEAM/NAME/KIND/RESOURCE` | [`StackRecord`]: the journal |
//! | `revision/TEAM/NAME/NUMBER/KIND/RESOURCE` | [`Resource`] |
//! | `lease/TEAM/NAME` | who is changing the stack |
//!
//! `TEAM` is `-` for an administrator's stack. The masters check permissions by it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::run::{StackCluster, StackFault};
use crate::{Resource, Stack, StackName, StackResourceKey};

/// The namespace of all stacks.
pub const NAMESPACE: &str = allotment_security::teams::STACKS_NAMESPACE;
/// The start of the keys of all [`StackHead`]s.
pub const HEADS: &str = "head/";

/// A key, and its new value or none.
pub type Op = (String, Option<Vec<u8>>);

/// The key of the lease that a command needs to change the stack.
pub fn lease_key(name: &StackName) -> String {
    format!("lease/{}", name.in_keys())
}

/// The status of the latest operation on a stack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StackStatus {
    /// Resources are being created and changed, or that was interrupted.
    #[default]
    Applying,
    /// The revision is stored, and the resources that it omits are being deleted.
    Cleaning,
    /// The cluster was brought to the latest revision.
    Complete,
    /// An apply has failed, and is being undone.
    RollingBack,
    /// An apply has failed, and was undone.
    RolledBack,
    /// An apply has failed, and was not undone.
    Failed,
    /// Its resources are being deleted.
    Removing,
}

/// A stack's status and history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StackHead {
    /// The status of the latest operation.
    pub status: StackStatus,
    /// The reason why that operation failed.
    pub error: Option<String>,
    /// The revision that an unfinished `rollback` returns to.
    pub target: Option<u32>,
    /// The latest ones, oldest first.
    pub revisions: Vec<Revision>,
}

/// One successful apply. Its resources have their own keys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Revision {
    /// Counted from 1.
    pub number: u32,
    /// Who applied it.
    pub by: String,
    /// When, in seconds since the Unix epoch.
    pub at: f64,
    /// The SHA-256 of its [`Stack`].
    pub digest: String,
    /// The revision that it repeats, after a `rollback`.
    pub restores: Option<u32>,
    /// The template's description.
    pub description: String,
    /// As in [`Stack`].
    pub outputs: BTreeMap<String, String>,
}

/// How far a resource has come. The first three are written before the cluster is touched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StackResourcePhase {
    /// It did not exist.
    Creating,
    /// It existed.
    Changing,
    /// It is being deleted.
    Removing,
    /// It was healthy with this definition.
    Done,
    /// It has left the template, but holds data or is retained.
    Kept,
}

/// The record of the latest operation on a resource.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StackRecord {
    /// The definition that was applied.
    pub resource: Resource,
    /// The progress of that operation.
    pub phase: StackResourcePhase,
    /// It existed before the stack took it over, and no revision has it yet. It is never deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_adopted: bool,
    /// The ids of a job's clusters, reserved before they are submitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clusters: Vec<u32>,
}

impl StackRecord {
    /// The record of a resource that is neither adopted nor submitted.
    pub fn new(resource: Resource, phase: StackResourcePhase) -> Self {
        Self {
            resource,
            phase,
            is_adopted: false,
            clusters: Vec::new(),
        }
    }
}

/// The stored state of one stack.
#[derive(Debug, Clone)]
pub struct StackState {
    /// The stack's name.
    pub name: StackName,
    /// `None`: the stack does not exist.
    pub head: Option<StackHead>,
    /// The journal.
    pub records: BTreeMap<StackResourceKey, StackRecord>,
    /// The keys whose values cannot be read.
    pub damaged: Vec<String>,
}

fn json(value: &impl Serialize) -> Option<Vec<u8>> {
    serde_json::to_vec(value).ok()
}

impl StackState {
    /// A stack that does not exist.
    pub fn new(name: StackName) -> Self {
        Self {
            name,
            head: None,
            records: BTreeMap::new(),
            damaged: Vec::new(),
        }
    }

    /// Reads the head and the journal.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn load(
        cluster: &mut impl StackCluster,
        name: StackName,
    ) -> Result<Self, StackFault> {
        let mut state = Self::new(name);
        let wanted = state.head_key();
        for (key, value) in cluster
            .list(&wanted)
            .await?
            .into_iter()
            .filter(|(key, _)| *key == wanted)
        {
            let head = serde_json::from_slice(&value).map_err(|_| state.damaged.push(key));
            state.head = Some(head.unwrap_or_default());
        }
        for (key, value) in cluster.list(&state.records_prefix()).await? {
            match serde_json::from_slice::<StackRecord>(&value) {
                Ok(record) if state.record_key(&record.resource) == key => {
                    state.records.insert(record.resource.key(), record);
                }
                _ => state.damaged.push(key),
            }
        }
        Ok(state)
    }

    /// The latest revision.
    pub fn current(&self) -> Option<&Revision> {
        self.head.as_ref()?.revisions.last()
    }

    /// Where a plain `rollback` goes: it finishes one that was interrupted, undoes an unfinished
    /// apply, or else returns to the revision before the latest. 0 is the empty stack.
    pub fn rollback_target(&self) -> Option<u32> {
        let head = self.head.as_ref()?;
        head.target.or_else(|| match head.status {
            StackStatus::Complete | StackStatus::Cleaning | StackStatus::RolledBack => {
                head.revisions.iter().rev().nth(1).map(|it| it.number)
            }
            _ => Some(self.current().map_or(0, |it| it.number)),
        })
    }

    /// Reads a revision. 0 is the empty stack.
    ///
    /// # Errors
    /// It is not kept, or cannot be read.
    pub async fn revision(
        &self,
        cluster: &mut impl StackCluster,
        number: u32,
    ) -> Result<Stack, StackFault> {
        if number == 0 {
            return Ok(Stack::default());
        }
        let all = self.head.iter().flat_map(|head| &head.revisions);
        let Some(revision) = all.clone().find(|it| it.number == number) else {
            let stored: Vec<_> = all.map(|it| it.number.to_string()).collect();
            return Err(StackFault::Failed(format!(
                "stack {} has no revision {number}; it has [{}]",
                self.name,
                stored.join(", ")
            )));
        };
        let mut resources = BTreeMap::new();
        for (key, value) in cluster.list(&self.revision_prefix(number)).await? {
            let resource: Resource = serde_json::from_slice(&value).map_err(|error| {
                StackFault::Failed(format!(
                    "the stored key {key} cannot be read ({error}); apply the template instead"
                ))
            })?;
            resources.insert(resource.key(), resource);
        }
        let (description, outputs) = (revision.description.clone(), revision.outputs.clone());
        Ok(Stack {
            description,
            resources: resources.into_values().collect(),
            outputs,
        })
    }

    pub(super) fn head_key(&self) -> String {
        format!("{HEADS}{}", self.name.in_keys())
    }

    pub(super) fn records_prefix(&self) -> String {
        format!("record/{}/", self.name.in_keys())
    }

    pub(super) fn revisions_prefix(&self) -> String {
        format!("revision/{}/", self.name.in_keys())
    }

    pub(super) fn revision_prefix(&self, number: u32) -> String {
        format!("{}{number}/", self.revisions_prefix())
    }

    fn record_key(&self, resource: &Resource) -> String {
        format!(
            "{}{}/{}",
            self.records_prefix(),
            resource.kind,
            resource.name
        )
    }

    pub(super) fn set_head(&mut self, change: impl FnOnce(&mut StackHead)) -> Op {
        let key = self.head_key();
        let head = self.head.get_or_insert_default();
        change(head);
        (key, json(head))
    }

    pub(super) fn set(&mut self, record: StackRecord) -> Op {
        let op = (self.record_key(&record.resource), json(&record));
        self.records.insert(record.resource.key(), record);
        op
    }

    pub(super) fn forget(&mut self, resource: &Resource) -> Op {
        self.records.remove(&resource.key());
        (self.record_key(resource), None)
    }

    pub(super) fn revision_op(&self, number: u32, resource: &Resource) -> Op {
        (
            format!(
                "{}{}/{}",
                self.revision_prefix(number),
                resource.kind,
                resource.name
            ),
            json(resource),
        )
    }
}
