//! The plan: what is wanted, what was last applied and what the cluster has, as steps in order.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::security::Caller;
use serde::Serialize;
use serde_json::Value;

use super::diff::{self, Change};
use super::guard;
use super::live::{Health, Live, Observed};
use super::run::Write;
use super::state::{Phase, Record, State};
use crate::placeholder::Values;
use crate::{Kind, Resource, Stack};

/// Where a goal comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// `apply`.
    Template,
    /// A rollback. It runs no job and touches no bucket.
    Revision(u32),
    /// `rm`.
    Nothing,
}

/// What the cluster should have.
#[derive(Debug, Clone)]
pub struct Goal {
    /// Its resources and outputs.
    pub stack: Stack,
    /// Where they come from.
    pub source: Source,
}

/// What the user allows.
#[derive(Debug, Clone)]
pub struct Options {
    /// The user.
    pub caller: Caller,
    /// Take over resources that exist and are not the stack's.
    pub adopt: bool,
    /// Destroy persistent volumes where a step needs that.
    pub delete_volumes: bool,
}

/// What happens to a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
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
pub struct Step {
    /// What happens.
    pub action: Action,
    /// The resource's kind.
    pub kind: Kind,
    /// Its name in the cluster.
    pub name: String,
    /// Its name in the template.
    pub id: String,
    /// Its main settings, or the reason for the action.
    pub detail: String,
    /// It was changed or deleted outside the stack.
    pub drift: bool,
    /// The values that change.
    pub changes: Vec<Change>,
}

/// What is done for a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Write(Write),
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
pub(super) enum Stage {
    /// Deletions that free a route, port or volume for its next user.
    MakeRoom,
    /// By level. `false` is the removal of what is replaced in place.
    Build(u32, bool),
    /// After the revision is stored, by falling level.
    Clean(std::cmp::Reverse<u32>),
}

/// Steps for people, and the work for [`super::Run`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct Plan {
    /// In about the order of their work.
    pub steps: Vec<Step>,
    /// Why it cannot be applied: a resource's name in the template, or none, and a sentence.
    #[serde(skip)]
    pub blockers: Vec<(String, String)>,
    /// Each with the record that describes it.
    #[serde(skip)]
    pub(super) work: BTreeMap<Stage, Vec<(Work, Record)>>,
}

struct Planner<'a> {
    goal: &'a Goal,
    state: &'a State,
    live: &'a Live,
    values: &'a Values,
    options: &'a Options,
    plan: Plan,
}

/// Plans the way from `state` and `live` to `goal`.
pub fn plan(goal: &Goal, state: &State, live: &Live, values: &Values, options: &Options) -> Plan {
    let mut planner = Planner {
        goal,
        state,
        live,
        values,
        options,
        plan: Plan::default(),
    };
    let mut wanted: Vec<&Resource> = goal.stack.resources.iter().collect();
    let keys: BTreeSet<_> = wanted.iter().map(|it| it.key()).collect();
    let mut surplus: Vec<&Record> = state
        .records
        .iter()
        .filter(|(key, _)| !keys.contains(key))
        .map(|(_, it)| it)
        .collect();
    wanted.sort_by_key(|it| it.level);
    surplus.sort_by_key(|it| std::cmp::Reverse((it.resource.level, it.resource.kind)));
    let current = surplus
        .iter()
        .filter(|it| it.phase != Phase::Kept)
        .map(|it| &it.resource);
    let renamed: BTreeMap<_, _> = current.map(|it| ((it.kind, &it.id), &it.name)).collect();
    for resource in &wanted {
        let mut step = planner.wanted(resource);
        if let Some(old) = renamed
            .get(&(resource.kind, &resource.id))
            .filter(|_| step.action == Action::Create)
        {
            (step.action, step.detail) = (Action::Replace, format!("its name was {old}"));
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
            .map(|why| (String::new(), values.scrub(why))),
    );
    if goal.source != Source::Nothing {
        let damaged = state.damaged.iter().map(|key| format!("the stored key {key} cannot be read; use the version of allot that wrote it, or remove the stack"));
        plan.blockers
            .extend(damaged.map(|why| (String::new(), why)));
    }
    plan
}

impl Planner<'_> {
    fn step(&self, action: Action, resource: &Resource, detail: &str) -> Step {
        let Resource { id, kind, name, .. } = resource;
        let detail = self.values.show(detail);
        Step {
            action,
            kind: *kind,
            name: name.clone(),
            id: id.clone(),
            detail,
            drift: false,
            changes: Vec::new(),
        }
    }

    fn add(&mut self, stage: Stage, work: Work, record: Record) {
        self.plan
            .work
            .entry(stage)
            .or_default()
            .push((work, record));
    }

    fn block(&mut self, resource: &Resource, why: String) {
        self.plan.blockers.push((resource.id.clone(), why));
    }

    /// Whether a resource that exists is the stack's.
    fn owns(&self, resource: &Resource, record: Option<&Record>, live: &Observed) -> bool {
        match (resource.kind, record) {
            (Kind::App | Kind::Function, _) => live.owner == Some(self.state.name.to_string()),
            // Another user may have taken the name after the intent was written.
            (Kind::Pool, Some(record)) if record.phase == Phase::Creating => {
                live.spec == self.values.resolve(&record.resource.spec)
            }
            _ => record.is_some(),
        }
    }

    fn wanted(&mut self, resource: &Resource) -> Step {
        let (state, all, key) = (self.state, self.live, resource.key());
        let record = state.records.get(&key);
        if let Some(why) = guard::outside(&state.name, resource) {
            self.block(resource, why);
            return self.step(Action::Create, resource, &resource.summary());
        }
        let live = all
            .resources
            .get(&key)
            .filter(|it| !it.is_leaving || resource.kind == Kind::Pool);
        let is_restored = self.goal.source != Source::Template;
        let step = match (resource.kind, live, record) {
            (Kind::Job | Kind::Bucket, ..) if is_restored => self.restore(resource, record),
            (Kind::Job, ..) => self.job(resource, record, live),
            (_, Some(live), _) => self.existing(resource, record, live),
            // Nothing can be applied, and the last apply is the best guess.
            (kind, None, Some(record)) if all.unavailable.contains_key(&kind) => {
                let action = if record.resource.spec == resource.spec {
                    Action::Unchanged
                } else {
                    Action::Change
                };
                self.step(action, resource, "")
            }
            (_, None, _) => {
                self.build(
                    Work::Write(Write::Create),
                    Record::new(resource.clone(), Phase::Creating),
                );
                let drift = record.is_some_and(|it| it.phase == Phase::Done);
                Step {
                    drift,
                    ..self.step(Action::Create, resource, &resource.summary())
                }
            }
        };
        if step.action != Action::Unchanged
            && let Some(why) =
                guard::obstacle(&state.name, self.goal, &self.options.caller, all, resource)
        {
            self.block(resource, why);
        }
        step
    }

    fn build(&mut self, work: Work, record: Record) {
        self.add(Stage::Build(record.resource.level, true), work, record);
    }

    fn clear(&mut self, old: &Record, successor: &Resource) {
        self.add(
            Stage::Build(successor.level, false),
            Work::Remove,
            old.clone(),
        );
    }

    /// The cluster has what is wanted, but the record may not say so.
    fn unchanged(&mut self, resource: &Resource, record: &Record) -> Step {
        let current = Record {
            resource: resource.clone(),
            phase: Phase::Done,
            ..record.clone()
        };
        if current != *record {
            self.build(Work::Save, current);
        }
        self.step(Action::Unchanged, resource, "")
    }

    /// A job of an earlier revision has run, and its bucket was never deleted.
    fn restore(&mut self, resource: &Resource, record: Option<&Record>) -> Step {
        let is_done = |it: &&Record| {
            matches!(it.phase, Phase::Done | Phase::Kept) && it.resource.spec == resource.spec
        };
        if let Some(record) = record.filter(is_done) {
            return self.unchanged(resource, record);
        }
        if let Some(record) =
            record.filter(|it| resource.kind == Kind::Job && it.phase != Phase::Done)
        {
            self.clear(record, resource);
        }
        self.build(Work::Save, Record::new(resource.clone(), Phase::Done));
        self.step(
            Action::Keep,
            resource,
            "a rollback runs no job and changes no bucket",
        )
    }

    fn job(
        &mut self,
        resource: &Resource,
        record: Option<&Record>,
        live: Option<&Observed>,
    ) -> Step {
        let new = Record::new(resource.clone(), Phase::Creating);
        let Some(record) =
            record.filter(|it| live.is_some() || matches!(it.phase, Phase::Done | Phase::Kept))
        else {
            self.build(Work::Write(Write::Create), new);
            return self.step(Action::Create, resource, &resource.summary());
        };
        let (old, has_failed) = (
            &record.resource.spec,
            live.is_some_and(|it| matches!(it.health, Health::Failed(_))),
        );
        match record.phase {
            Phase::Done | Phase::Kept if *old == resource.spec => {
                return self.unchanged(resource, record);
            }
            Phase::Creating if *old == resource.spec && !has_failed => {
                self.build(
                    Work::Await,
                    Record {
                        resource: resource.clone(),
                        ..record.clone()
                    },
                );
                return self.step(Action::Resume, resource, "it was submitted");
            }
            Phase::Done | Phase::Kept => {}
            _ => self.clear(record, resource),
        }
        self.build(Work::Write(Write::Create), new);
        let changes = diff::changes(&self.values.resolve(old), old, &resource.spec, self.values);
        Step {
            changes,
            ..self.step(Action::Replace, resource, "it runs again")
        }
    }

    fn existing(&mut self, resource: &Resource, record: Option<&Record>, live: &Observed) -> Step {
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
        let mut step = self.step(Action::Change, resource, "");
        if !is_owned && !self.options.adopt {
            let whose = live.owner.as_ref().map_or_else(
                || "is not this stack's".to_owned(),
                |it| format!("belongs to stack {it}"),
            );
            self.block(resource, format!("the {kind} {name} exists and {whose}; choose another name, or take it over with `apply --adopt`"));
            return self.step(Action::Create, resource, &resource.summary());
        }
        step.changes = diff::changes(&live.spec, applied, &wanted, self.values);
        let is_done = record.is_some_and(|it| it.phase == Phase::Done);
        step.drift =
            is_done && !diff::changes(&live.spec, applied, applied, self.values).is_empty();
        let is_adopted = !is_owned || record.is_some_and(|it| it.is_adopted);
        let next = Record {
            is_adopted,
            ..Record::new(resource.clone(), Phase::Changing)
        };
        let is_moved = ["provider", "options"]
            .iter()
            .any(|key| self.values.resolve(&wanted[key]) != live.spec[key]);
        if live.is_leaving {
            self.block(resource, format!("the pool {name} is being removed; wait for that, or see `allot pool show {name}`"));
        } else if live.has_machines && is_moved {
            self.block(resource, format!("the pool {name} has machines, so its provider and options cannot change; give it another name"));
        } else if *kind == Kind::App && diff::volumes(&wanted) != diff::volumes(&live.spec) {
            let loses_data = !diff::volumes(&live.spec).is_empty();
            if loses_data && !self.options.delete_volumes {
                self.block(resource, format!("the persistent volumes of {name} cannot change; give the app another name, or destroy their data with --delete-volumes"));
            }
            self.clear(&next, resource);
            self.build(
                Work::Write(Write::Create),
                Record::new(resource.clone(), Phase::Creating),
            );
            let detail = if loses_data {
                "its persistent volumes are destroyed"
            } else {
                "it gets persistent volumes"
            };
            return Step {
                action: Action::Replace,
                detail: detail.to_owned(),
                ..step
            };
        }
        match record {
            _ if !is_owned => "it exists, and is adopted".clone_into(&mut step.detail),
            None => "it has this stack's label".clone_into(&mut step.detail),
            Some(record)
                if step.changes.is_empty() && matches!(record.phase, Phase::Done | Phase::Kept) =>
            {
                return self.unchanged(resource, record);
            }
            Some(_) if step.changes.is_empty() => step.action = Action::Resume,
            Some(_) => {}
        }
        self.build(Work::Write(Write::Update), next);
        step
    }

    /// A resource that the goal lacks. `None`: it left earlier, and there is nothing to say.
    fn surplus(&mut self, record: &Record, claimed: &BTreeSet<String>) -> Option<Step> {
        let (resource, all) = (&record.resource, self.live);
        let live = all.resources.get(&resource.key());
        let has_volumes = live
            .is_some_and(|it| resource.kind == Kind::App && !diff::volumes(&it.spec).is_empty());
        let is_kept = record.phase == Phase::Kept;
        let outside = guard::outside(&self.state.name, resource);
        let (action, work, detail) = match live {
            _ if outside.is_some() => (
                Action::Keep,
                Work::Forget,
                "it is outside the stack's team, and is not touched",
            ),
            _ if record.is_adopted => (
                Action::Keep,
                Work::Forget,
                "it existed before the stack, and stays as it is now",
            ),
            _ if resource.kind == Kind::Bucket => {
                (Action::Keep, Work::Save, "buckets are never deleted")
            }
            // What never became healthy is not worth retaining.
            _ if resource.retain && record.phase != Phase::Creating => {
                (Action::Keep, Work::Save, "its DeletionPolicy is Retain")
            }
            None if all.unavailable.contains_key(&resource.kind) => {
                (Action::Delete, Work::Remove, "")
            }
            None if resource.kind == Kind::Job => {
                (Action::Delete, Work::Forget, "what it has done stays")
            }
            None => (Action::Delete, Work::Forget, "it does not exist"),
            Some(live) if live.is_leaving => (Action::Delete, Work::Await, "it is stopping"),
            Some(live) if !self.owns(resource, Some(record), live) => (
                Action::Keep,
                Work::Forget,
                "it is not this stack's, and is not touched",
            ),
            Some(_) if has_volumes && self.options.delete_volumes => (
                Action::Delete,
                Work::Remove,
                "its persistent volumes are destroyed",
            ),
            Some(_) if has_volumes => (
                Action::Keep,
                Work::Write(Write::Suspend),
                "it is scaled to 0 and keeps its persistent volumes; --delete-volumes destroys them",
            ),
            Some(_) => (Action::Delete, Work::Remove, ""),
        };
        if is_kept
            && matches!(work, Work::Save | Work::Write(_))
            && self.goal.source != Source::Nothing
        {
            return None;
        }
        let is_in_the_way =
            work == Work::Remove && diff::claims(resource).iter().any(|it| claimed.contains(it));
        let stage = if is_in_the_way {
            Stage::MakeRoom
        } else {
            Stage::Clean(std::cmp::Reverse(resource.level))
        };
        let phase = if work == Work::Save {
            Phase::Kept
        } else {
            Phase::Removing
        };
        self.add(
            stage,
            work,
            Record {
                phase,
                ..record.clone()
            },
        );
        Some(self.step(action, resource, detail))
    }
}
