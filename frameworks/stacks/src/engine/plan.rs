//! The plan: what is wanted, what was last applied and what the cluster has, as steps in order.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::security::Caller;
use serde::Serialize;
use serde_json::Value;

use super::diff::{self, StackValueChange};
use super::guard;
use super::live::{LiveResources, Observed, StackResourceHealth};
use super::run::ResourceWriteMode;
use super::state::{StackRecord, StackResourcePhase, StackState};
use crate::placeholder::PlaceholderValues;
use crate::{Resource, Stack, StackResourceKind};

/// Where a goal comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StackGoalSource {
    /// `apply`.
    Template,
    /// A rollback. It runs no job and touches no bucket.
    Revision(u32),
    /// `rm`.
    Nothing,
}

/// The desired state of a stack.
#[derive(Debug, Clone)]
pub struct StackGoal {
    /// Its resources and outputs.
    pub stack: Stack,
    /// Where they come from.
    pub source: StackGoalSource,
}

/// The caller of an apply, and the changes that the caller allows.
#[derive(Debug, Clone)]
pub struct StackApplyOptions {
    /// The user.
    pub caller: Caller,
    /// Take over resources that exist and are not the stack's.
    pub adopt: bool,
    /// Destroy persistent volumes where a step needs that.
    pub delete_volumes: bool,
}

/// The planned action on a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StackPlanAction {
    /// It does not exist.
    Create,
    /// It is changed in place.
    Change,
    /// Another takes its place.
    Replace,
    /// An earlier apply did not see it become healthy.
    Resume,
    /// It is deleted.
    Delete,
    /// It leaves the stack, but stays in the cluster.
    Keep,
    /// Nothing.
    Unchanged,
}

/// One line of a plan.
#[derive(Debug, Clone, Serialize)]
pub struct StackPlanStep {
    /// The planned action.
    pub action: StackPlanAction,
    /// The resource's kind.
    pub kind: StackResourceKind,
    /// Its name in the cluster.
    pub name: String,
    /// Its name in the template.
    pub id: String,
    /// Its main settings, or the reason for the action.
    pub detail: String,
    /// It was changed or deleted outside the stack.
    pub drift: bool,
    /// The values that change.
    pub changes: Vec<StackValueChange>,
}

/// The operation that carries out a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StackPlanWork {
    Write(ResourceWriteMode),
    /// Only wait for it.
    Await,
    Remove,
    /// Only store its record.
    Save,
    /// Only delete its record.
    Forget,
}

/// When work is done. All work with the same stage is done together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StackPlanStage {
    /// Deletions that free a route, port or volume for its next user.
    MakeRoom,
    /// By level. `false` is the removal of what is replaced in place.
    Build(u32, bool),
    /// After the revision is stored, by falling level.
    Clean(std::cmp::Reverse<u32>),
}

/// Steps for people, and the work for [`super::StackRun`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct StackPlan {
    /// In about the order of their work.
    pub steps: Vec<StackPlanStep>,
    /// Why it cannot be applied: a resource's name in the template, or none, and a sentence.
    #[serde(skip)]
    pub blockers: Vec<(String, String)>,
    /// Each with the record that describes it.
    #[serde(skip)]
    pub(super) work: BTreeMap<StackPlanStage, Vec<(StackPlanWork, StackRecord)>>,
}

struct StackPlanner<'a> {
    goal: &'a StackGoal,
    state: &'a StackState,
    live: &'a LiveResources,
    values: &'a PlaceholderValues,
    options: &'a StackApplyOptions,
    plan: StackPlan,
}

/// Plans the way from `state` and `live` to `goal`.
pub fn plan(
    goal: &StackGoal,
    state: &StackState,
    live: &LiveResources,
    values: &PlaceholderValues,
    options: &StackApplyOptions,
) -> StackPlan {
    let mut planner = StackPlanner {
        goal,
        state,
        live,
        values,
        options,
        plan: StackPlan::default(),
    };
    let mut wanted: Vec<&Resource> = goal.stack.resources.iter().collect();
    let keys: BTreeSet<_> = wanted.iter().map(|it| it.key()).collect();
    let mut surplus: Vec<&StackRecord> = state
        .records
        .iter()
        .filter(|(key, _)| !keys.contains(key))
        .map(|(_, it)| it)
        .collect();
    wanted.sort_by_key(|it| it.level);
    surplus.sort_by_key(|it| std::cmp::Reverse((it.resource.level, it.resource.kind)));
    let current = surplus
        .iter()
        .filter(|it| it.phase != StackResourcePhase::Kept)
        .map(|it| &it.resource);
    let renamed: BTreeMap<_, _> = current.map(|it| ((it.kind, &it.id), &it.name)).collect();
    for resource in &wanted {
        let mut step = planner.wanted(resource);
        if let Some(old) = renamed
            .get(&(resource.kind, &resource.id))
            .filter(|_| step.action == StackPlanAction::Create)
        {
            (step.action, step.detail) = (StackPlanAction::Replace, format!("its name was {old}"));
        }
        planner.plan.steps.push(step);
    }
    let claimed = wanted
        .iter()
        .filter(|_| !surplus.is_empty())
        .flat_map(|it| diff::claims(it))
        .collect();
    for record in surplus {
        let step = planner.surplus(record, &claimed);
        planner.plan.steps.extend(step);
    }
    let mut plan = planner.plan;
    let reasons: BTreeSet<_> = live.unavailable.values().collect();
    plan.blockers.extend(
        reasons
            .into_iter()
            .map(|reason| (String::new(), values.scrub(reason))),
    );
    if goal.source != StackGoalSource::Nothing {
        let damaged = state.damaged.iter().map(|key| format!("the stored key {key} cannot be read; use the version of allot that wrote it, or remove the stack"));
        plan.blockers
            .extend(damaged.map(|reason| (String::new(), reason)));
    }
    plan
}

fn destruction_detail(volumes: &str) -> String {
    format!(
        "its persistent volumes are destroyed ({volumes}); `allot volume list --destroyed` shows the copies that agents keep"
    )
}

impl StackPlanner<'_> {
    fn step(&self, action: StackPlanAction, resource: &Resource, detail: &str) -> StackPlanStep {
        let Resource { id, kind, name, .. } = resource;
        let detail = self.values.show(detail);
        StackPlanStep {
            action,
            kind: *kind,
            name: name.clone(),
            id: id.clone(),
            detail,
            drift: false,
            changes: Vec::new(),
        }
    }

    fn add(&mut self, stage: StackPlanStage, work: StackPlanWork, record: StackRecord) {
        self.plan
            .work
            .entry(stage)
            .or_default()
            .push((work, record));
    }

    fn block(&mut self, resource: &Resource, reason: String) {
        self.plan.blockers.push((resource.id.clone(), reason));
    }

    /// Whether a resource that exists is the stack's.
    fn owns(&self, resource: &Resource, record: Option<&StackRecord>, live: &Observed) -> bool {
        match (resource.kind, record) {
            (StackResourceKind::App | StackResourceKind::Function, _) => {
                live.owner == Some(self.state.name.to_string())
            }
            // Another user may have taken the name after the intent was written.
            (StackResourceKind::Pool, Some(record))
                if record.phase == StackResourcePhase::Creating =>
            {
                live.spec == self.values.resolve(&record.resource.spec)
            }
            _ => record.is_some(),
        }
    }

    fn wanted(&mut self, resource: &Resource) -> StackPlanStep {
        let (state, all, key) = (self.state, self.live, resource.key());
        let record = state.records.get(&key);
        if let Some(reason) = guard::outside(&state.name, resource) {
            self.block(resource, reason);
            return self.step(StackPlanAction::Create, resource, &resource.summary());
        }
        let live = all
            .resources
            .get(&key)
            .filter(|it| !it.is_leaving || resource.kind == StackResourceKind::Pool);
        let is_restored = self.goal.source != StackGoalSource::Template;
        let step = match (resource.kind, live, record) {
            (StackResourceKind::Job | StackResourceKind::Bucket, ..) if is_restored => {
                self.restore(resource, record)
            }
            (StackResourceKind::Job, ..) => self.job(resource, record, live),
            (_, Some(live), _) => self.existing(resource, record, live),
            // Nothing can be applied, and the last apply is the best guess.
            (kind, None, Some(record)) if all.unavailable.contains_key(&kind) => {
                let action = if record.resource.spec == resource.spec {
                    StackPlanAction::Unchanged
                } else {
                    StackPlanAction::Change
                };
                self.step(action, resource, "")
            }
            (_, None, _) => {
                self.build(
                    StackPlanWork::Write(ResourceWriteMode::Create),
                    StackRecord::new(resource.clone(), StackResourcePhase::Creating),
                );
                let drift = record.is_some_and(|it| it.phase == StackResourcePhase::Done);
                StackPlanStep {
                    drift,
                    ..self.step(StackPlanAction::Create, resource, &resource.summary())
                }
            }
        };
        if step.action != StackPlanAction::Unchanged
            && let Some(reason) =
                guard::obstacle(&state.name, self.goal, &self.options.caller, all, resource)
        {
            self.block(resource, reason);
        }
        step
    }

    fn build(&mut self, work: StackPlanWork, record: StackRecord) {
        self.add(
            StackPlanStage::Build(record.resource.level, true),
            work,
            record,
        );
    }

    fn clear(&mut self, old: &StackRecord, successor: &Resource) {
        self.add(
            StackPlanStage::Build(successor.level, false),
            StackPlanWork::Remove,
            old.clone(),
        );
    }

    /// The cluster has what is wanted, but the record may not say so.
    fn unchanged(&mut self, resource: &Resource, record: &StackRecord) -> StackPlanStep {
        let current = StackRecord {
            resource: resource.clone(),
            phase: StackResourcePhase::Done,
            ..record.clone()
        };
        if current != *record {
            self.build(StackPlanWork::Save, current);
        }
        self.step(StackPlanAction::Unchanged, resource, "")
    }

    /// A job of an earlier revision has run, and its bucket was never deleted.
    fn restore(&mut self, resource: &Resource, record: Option<&StackRecord>) -> StackPlanStep {
        let is_done = |it: &&StackRecord| {
            matches!(
                it.phase,
                StackResourcePhase::Done | StackResourcePhase::Kept
            ) && it.resource.spec == resource.spec
        };
        if let Some(record) = record.filter(is_done) {
            return self.unchanged(resource, record);
        }
        if let Some(record) = record.filter(|it| {
            resource.kind == StackResourceKind::Job && it.phase != StackResourcePhase::Done
        }) {
            self.clear(record, resource);
        }
        self.build(
            StackPlanWork::Save,
            StackRecord::new(resource.clone(), StackResourcePhase::Done),
        );
        self.step(
            StackPlanAction::Keep,
            resource,
            "a rollback runs no job and changes no bucket",
        )
    }

    fn job(
        &mut self,
        resource: &Resource,
        record: Option<&StackRecord>,
        live: Option<&Observed>,
    ) -> StackPlanStep {
        let new = StackRecord::new(resource.clone(), StackResourcePhase::Creating);
        let Some(record) = record.filter(|it| {
            live.is_some()
                || matches!(
                    it.phase,
                    StackResourcePhase::Done | StackResourcePhase::Kept
                )
        }) else {
            self.build(StackPlanWork::Write(ResourceWriteMode::Create), new);
            return self.step(StackPlanAction::Create, resource, &resource.summary());
        };
        let (old, has_failed) = (
            &record.resource.spec,
            live.is_some_and(|it| matches!(it.health, StackResourceHealth::Failed(_))),
        );
        match record.phase {
            StackResourcePhase::Done | StackResourcePhase::Kept if *old == resource.spec => {
                return self.unchanged(resource, record);
            }
            StackResourcePhase::Creating if *old == resource.spec && !has_failed => {
                self.build(
                    StackPlanWork::Await,
                    StackRecord {
                        resource: resource.clone(),
                        ..record.clone()
                    },
                );
                return self.step(StackPlanAction::Resume, resource, "it was submitted");
            }
            StackResourcePhase::Done | StackResourcePhase::Kept => {}
            _ => self.clear(record, resource),
        }
        self.build(StackPlanWork::Write(ResourceWriteMode::Create), new);
        let changes = diff::changes(&self.values.resolve(old), old, &resource.spec, self.values);
        StackPlanStep {
            changes,
            ..self.step(StackPlanAction::Replace, resource, "it runs again")
        }
    }

    fn existing(
        &mut self,
        resource: &Resource,
        record: Option<&StackRecord>,
        live: &Observed,
    ) -> StackPlanStep {
        let Resource { kind, name, .. } = resource;
        let wanted = diff::aligned(resource, &live.spec);
        let other = record
            .filter(|it| it.resource.spec != resource.spec)
            .map(|it| diff::aligned(&it.resource, &live.spec));
        let applied = other.as_ref().unwrap_or_else(|| {
            if record.is_some() {
                &wanted
            } else {
                &Value::Null
            }
        });
        let is_owned = self.owns(resource, record, live);
        let mut step = self.step(StackPlanAction::Change, resource, "");
        if !is_owned && !self.options.adopt {
            let whose = live.owner.as_ref().map_or_else(
                || "is not this stack's".to_owned(),
                |it| format!("belongs to stack {it}"),
            );
            self.block(resource, format!("the {kind} {name} exists and {whose}; choose another name, or take it over with `apply --adopt`"));
            return self.step(StackPlanAction::Create, resource, &resource.summary());
        }
        step.changes = diff::changes(&live.spec, applied, &wanted, self.values);
        let is_done = record.is_some_and(|it| it.phase == StackResourcePhase::Done);
        step.drift =
            is_done && !diff::changes(&live.spec, applied, applied, self.values).is_empty();
        let is_adopted = !is_owned || record.is_some_and(|it| it.is_adopted);
        let next = StackRecord {
            is_adopted,
            ..StackRecord::new(resource.clone(), StackResourcePhase::Changing)
        };
        let is_moved = ["provider", "options"]
            .iter()
            .any(|key| self.values.resolve(&wanted[key]) != live.spec[key]);
        if live.is_leaving {
            self.block(resource, format!("the pool {name} is being removed; wait for that, or see `allot pool show {name}`"));
        } else if live.has_machines && is_moved {
            self.block(resource, format!("the pool {name} has machines, so its provider and options cannot change; give it another name"));
        } else if *kind == StackResourceKind::App
            && diff::needs_new_volumes(&live.spec, &wanted, self.options.delete_volumes)
        {
            if !self.options.delete_volumes {
                self.block(resource, format!("the size and disk of a persistent volume of {name} cannot change; give the volume another name, or destroy the app's data with --delete-volumes"));
            }
            self.clear(&next, resource);
            self.build(
                StackPlanWork::Write(ResourceWriteMode::Create),
                StackRecord::new(resource.clone(), StackResourcePhase::Creating),
            );
            return StackPlanStep {
                action: StackPlanAction::Replace,
                detail: destruction_detail(&diff::volume_names(&live.spec)),
                ..step
            };
        }
        match record {
            _ if !is_owned => "it exists, and is adopted".clone_into(&mut step.detail),
            None => "it has this stack's label".clone_into(&mut step.detail),
            Some(record)
                if step.changes.is_empty()
                    && matches!(
                        record.phase,
                        StackResourcePhase::Done | StackResourcePhase::Kept
                    ) =>
            {
                return self.unchanged(resource, record);
            }
            Some(_) if step.changes.is_empty() => step.action = StackPlanAction::Resume,
            Some(_) => {}
        }
        self.build(StackPlanWork::Write(ResourceWriteMode::Update), next);
        step
    }

    /// Plans a resource that is not in the goal. `None` if it was removed earlier and there is
    /// nothing to report.
    fn surplus(
        &mut self,
        record: &StackRecord,
        claimed: &BTreeSet<String>,
    ) -> Option<StackPlanStep> {
        let (resource, all) = (&record.resource, self.live);
        let live = all.resources.get(&resource.key());
        let app = live.filter(|_| resource.kind == StackResourceKind::App);
        let volumes = app
            .map(|it| diff::volume_names(&it.spec))
            .unwrap_or_default();
        let (has_volumes, destruction) = (!volumes.is_empty(), destruction_detail(&volumes));
        let is_kept = record.phase == StackResourcePhase::Kept;
        let outside = guard::outside(&self.state.name, resource);
        let (action, work, detail) = match live {
            _ if outside.is_some() => (
                StackPlanAction::Keep,
                StackPlanWork::Forget,
                "it is outside the stack's team, and is not touched",
            ),
            _ if record.is_adopted => (
                StackPlanAction::Keep,
                StackPlanWork::Forget,
                "it existed before the stack, and stays as it is now",
            ),
            _ if resource.kind == StackResourceKind::Bucket => (
                StackPlanAction::Keep,
                StackPlanWork::Save,
                "buckets are never deleted",
            ),
            // A resource that never became healthy is not worth retaining.
            _ if resource.retain && record.phase != StackResourcePhase::Creating => (
                StackPlanAction::Keep,
                StackPlanWork::Save,
                "its DeletionPolicy is Retain",
            ),
            None if all.unavailable.contains_key(&resource.kind) => {
                (StackPlanAction::Delete, StackPlanWork::Remove, "")
            }
            None if resource.kind == StackResourceKind::Job => (
                StackPlanAction::Delete,
                StackPlanWork::Forget,
                "what it has done stays",
            ),
            None => (
                StackPlanAction::Delete,
                StackPlanWork::Forget,
                "it does not exist",
            ),
            Some(live) if live.is_leaving => (
                StackPlanAction::Delete,
                StackPlanWork::Await,
                "it is stopping",
            ),
            Some(live) if !self.owns(resource, Some(record), live) => (
                StackPlanAction::Keep,
                StackPlanWork::Forget,
                "it is not this stack's, and is not touched",
            ),
            Some(_) if has_volumes && self.options.delete_volumes => (
                StackPlanAction::Delete,
                StackPlanWork::Remove,
                destruction.as_str(),
            ),
            Some(_) if has_volumes => (
                StackPlanAction::Keep,
                StackPlanWork::Write(ResourceWriteMode::Suspend),
                "it is scaled to 0 and keeps its persistent volumes; --delete-volumes destroys them",
            ),
            Some(_) => (StackPlanAction::Delete, StackPlanWork::Remove, ""),
        };
        if is_kept
            && matches!(work, StackPlanWork::Save | StackPlanWork::Write(_))
            && self.goal.source != StackGoalSource::Nothing
        {
            return None;
        }
        let is_in_the_way = work == StackPlanWork::Remove
            && diff::claims(resource).iter().any(|it| claimed.contains(it));
        let stage = if is_in_the_way {
            StackPlanStage::MakeRoom
        } else {
            StackPlanStage::Clean(std::cmp::Reverse(resource.level))
        };
        let phase = if work == StackPlanWork::Save {
            StackResourcePhase::Kept
        } else {
            StackResourcePhase::Removing
        };
        self.add(
            stage,
            work,
            StackRecord {
                phase,
                ..record.clone()
            },
        );
        Some(self.step(action, resource, detail))
    }
}
