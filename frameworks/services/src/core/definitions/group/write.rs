//! Changes of whole groups. Each becomes one atomic change of apps.

use std::collections::BTreeSet;

use allotment_types::{Fixed, Timestamp};
use serde_json::Value;

use super::read::{self, GroupUpdate};
use super::{AppGroup, GroupChanges};
use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::id::{AppId, AppVersion, GroupId, resolve};
use crate::core::parse::INSTANCES_MAX;
use crate::core::request::GroupRequest;
use crate::core::response::{ServicesResponse, ValidationProblems, Warning};

/// The app and group changes that a group request results in.
#[derive(Debug, Default)]
pub(super) struct GroupChangePlan {
    pub(super) targets: Vec<(AppId, AppTarget)>,
    pub(super) groups: GroupChanges,
    pub(super) warnings: Vec<Warning>,
}

impl ServicesCore {
    pub(in crate::core) fn on_group(
        &mut self,
        now: Timestamp,
        request: GroupRequest,
    ) -> Result<ServicesResponse, ServicesResponse> {
        match request {
            GroupRequest::Show { id, embed } => self.show_group(&id, embed),
            GroupRequest::Apps { id, embed } => self.apps_of_group(&id, embed),
            GroupRequest::Versions { id } => self.versions_of_group(&id),
            GroupRequest::GetVersion { id, version } => self.group_at(&id, &version),
            GroupRequest::Create { id, body, force } => {
                let id = addressed_group(&id, &body)?;
                if self.has_group(&id) {
                    return Err(ServicesResponse::error(
                        409,
                        format!("Group {id} is already created. Use PUT to change this group."),
                    ));
                }
                if self.apps.contains_key(id.as_str()) {
                    return Err(ServicesResponse::error(
                        409,
                        format!("An app with the path {id} already exists."),
                    ));
                }
                let plan = self.plan_group(&id, &body)?;
                let mut answer = self.change_group(now, plan, force, 201)?;
                answer.location = Some(format!("/v2/groups{id}"));
                Ok(answer)
            }
            GroupRequest::Put { id, body, force } => {
                let plan = self.plan_group(&addressed_group(&id, &body)?, &body)?;
                self.change_group(now, plan, force, 200)
            }
            GroupRequest::Patch { id, body, force } => self.patch_group(now, &id, &body, force),
            GroupRequest::Delete { id, force } => {
                let id = self.existing_group(&id)?;
                let apps = self.apps_below(&id).cloned();
                let plan = GroupChangePlan {
                    targets: apps.map(|app| (app, AppTarget::Deleted)).collect(),
                    groups: self.known_at_or_below(&id).map(|id| (id, None)).collect(),
                    warnings: Vec::new(),
                };
                self.change_group(now, plan, force, 200)
            }
        }
    }

    /// Sets `enforceRole`, which leaves running apps as they are, or `closed`, which updates them.
    fn patch_group(
        &mut self,
        now: Timestamp,
        id: &str,
        body: &Value,
        force: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_group(id)?;
        let flag = |key: &str, is_required: bool| match &body[key] {
            Value::Bool(flag) => Ok(Some(*flag)),
            Value::Null if !is_required => Ok(None),
            _ => Err(ServicesResponse::invalid(
                &format!("/{key}"),
                "must be true or false; use PUT to change other fields",
            )),
        };
        let closed = flag("closed", false)?;
        let enforce_role = flag("enforceRole", closed.is_none())?;
        if enforce_role.is_some() && id.group() != Some(GroupId::root()) {
            return Err(ServicesResponse::invalid(
                "/enforceRole",
                read::TOP_LEVEL_ONLY,
            ));
        }
        let before = self.groups.get(&id).cloned().unwrap_or_default();
        let group = AppGroup {
            enforce_role: enforce_role.unwrap_or(before.enforce_role),
            closed: closed.unwrap_or(before.closed),
            is_made: true,
            ..before
        };
        let plan = GroupChangePlan {
            groups: GroupChanges::from([(id, Some(group))]),
            ..GroupChangePlan::default()
        };
        self.change_group(now, plan, force, 200)
    }

    /// The id of a group that exists.
    pub(super) fn existing_group(&self, text: &str) -> Result<GroupId, ServicesResponse> {
        let id = GroupId::parse(text).ok().filter(|id| self.has_group(id));
        id.ok_or_else(|| {
            let truncated: String = text.chars().take(200).collect();
            ServicesResponse::error(404, format!("Group '{truncated}' does not exist"))
        })
    }

    fn known_at_or_below(&self, id: &GroupId) -> impl Iterator<Item = GroupId> {
        let known = self.groups.keys();
        known
            .filter(move |group| *group == id || group.is_below(id.as_str()))
            .cloned()
    }

    fn change_group(
        &mut self,
        now: Timestamp,
        plan: GroupChangePlan,
        force: bool,
        status: u16,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let mut warnings = plan.warnings;
        let targets: Vec<AppId> = plan.targets.iter().map(|(id, _)| id.clone()).collect();
        let was_closed = |id: &GroupId| self.groups.get(id).is_some_and(|group| group.closed);
        let is_closed = |id: &GroupId| {
            plan.groups.get(id).map_or_else(
                || was_closed(id),
                |group| group.as_ref().is_some_and(|group| group.closed),
            )
        };
        let switched = plan
            .groups
            .keys()
            .filter(|id| was_closed(id) != is_closed(id));
        let mut others: BTreeSet<AppId> = switched
            .flat_map(|id| self.apps_below(id))
            .cloned()
            .collect();
        for app in &targets {
            others.remove(app);
        }
        let opened = plan
            .groups
            .keys()
            .filter(|id| was_closed(id) && !is_closed(id));
        warnings.extend(opened.filter_map(|id| {
            let enclosing = id.ancestors().find(is_closed)?;
            let message = format!("stays closed, because {enclosing} is closed");
            Some(Warning {
                path: id.to_string(),
                message,
            })
        }));
        let started = self
            .deploy_with_groups(now, plan.targets, plan.groups, force)
            .map_err(|it| it.and_earlier_warnings(&warnings))?;
        warnings.extend(self.warnings_about(targets.iter()));
        warnings.extend(
            others
                .iter()
                .filter_map(|id| self.closed_warning(&self.apps.get(id)?.spec)),
        );
        Ok(started.response(status).with_warnings(&warnings))
    }

    fn plan_group(&self, id: &GroupId, body: &Value) -> Result<GroupChangePlan, ServicesResponse> {
        let field = |key: &str| body.get(key).filter(|value| !value.is_null());
        let plan = if let Some(version) =
            field("version").filter(|v| !self.is_resubmitted_response(id, body, v))
        {
            self.plan_rollback(id, version)?
        } else if let Some(factor) = field("scaleBy") {
            self.plan_scale(id, factor)?
        } else {
            return self.plan_update(id, body);
        };
        let others = ["apps", "groups", "dependencies", "closed"].into_iter();
        let unread =
            others.filter(|key| field(key).is_some_and(|v| !crate::core::json::is_empty(v)));
        let warnings = unread.map(|key| Warning {
            path: format!("/{key}"),
            message: "is ignored when version or scaleBy is set; omit those to change the group"
                .to_owned(),
        });
        Ok(GroupChangePlan {
            warnings: warnings.collect(),
            ..plan
        })
    }

    /// Whether a body is an edited response that is being sent back, and not a rollback: it has the
    /// group's current version. A new group has no version to roll back to either.
    fn is_resubmitted_response(&self, id: &GroupId, body: &Value, version: &Value) -> bool {
        let states = self.apps_below(id).filter_map(|app| self.apps.get(app));
        let newest = states.map(|state| state.spec.version).max();
        let version = version.as_str().and_then(AppVersion::parse);
        let is_current = version.is_some_and(|version| Some(version) >= newest);
        let has_contents = body.get("apps").is_some() || body.get("groups").is_some();
        !self.has_group(id) || (is_current && has_contents)
    }

    fn plan_scale(
        &self,
        id: &GroupId,
        factor: &Value,
    ) -> Result<GroupChangePlan, ServicesResponse> {
        let refuse = |message: &str| ServicesResponse::invalid("/scaleBy", message);
        let factor = factor.as_f64().filter(|factor| *factor > 0.0);
        let factor = factor.ok_or_else(|| refuse("must be a number greater than 0"))?;
        let mut plan = GroupChangePlan::default();
        for app in self.apps_below(id) {
            let Some(state) = self.apps.get(app) else {
                continue;
            };
            let mut spec = AppDefinition::clone(&state.spec);
            // In thousandths, so that 10 times 1.1 is 11 and not 12 through binary rounding.
            let scaled = Fixed::from_f64(f64::from(spec.instances) * factor);
            let scaled = scaled.map(|scaled| scaled.thousandths().div_ceil(1000));
            let scaled = scaled.ok().filter(|scaled| *scaled <= INSTANCES_MAX);
            spec.instances = scaled
                .and_then(|scaled| u32::try_from(scaled).ok())
                .ok_or_else(|| {
                    refuse(&format!(
                        "{app} would have more than {INSTANCES_MAX} instances"
                    ))
                })?;
            plan.targets.push((app.clone(), AppTarget::defined(spec)));
        }
        Ok(plan)
    }

    fn plan_update(&self, id: &GroupId, body: &Value) -> Result<GroupChangePlan, ServicesResponse> {
        let update = read::parse_group_update(body, id, &self.settings.role)?;
        self.check_tree(&update)?;
        let mut problems = ValidationProblems::default();
        let mut plan = GroupChangePlan::default();
        let all = self.apps_below(id);
        for app in all.filter(|app| !update.apps.contains_key(*app)) {
            if self
                .apps
                .get(app)
                .is_some_and(|state| !update.keeps(&state.spec))
            {
                plan.targets.push((app.clone(), AppTarget::Deleted));
            }
        }
        let known = self
            .groups
            .keys()
            .filter(|known| known.is_below(id.as_str()));
        for known in known.filter(|known| !update.groups.contains_key(*known)) {
            let enclosing = known.ancestors().skip(1);
            let nearest = enclosing.filter_map(|id| update.groups.get(&id)).next();
            if nearest.is_some_and(|submitted| submitted.has_groups) {
                plan.groups.insert(known.clone(), None);
            }
        }
        for (id, submitted) in update.groups {
            let current = self.groups.get(&id).cloned().unwrap_or_default();
            let group = AppGroup {
                dependencies: submitted.dependencies.unwrap_or(current.dependencies),
                enforce_role: submitted.enforce_role.unwrap_or(current.enforce_role),
                closed: submitted.closed.unwrap_or(current.closed),
                is_made: true,
                ..current
            };
            plan.groups.insert(id, Some(group));
        }
        for (id, (at, mut app)) in update.apps {
            let top = id
                .top_group()
                .and_then(|top| plan.groups.get(top)?.as_ref());
            match self.admit(
                &mut app,
                top.map_or_else(|| self.enforces_role(&id), |top| top.enforce_role),
            ) {
                Ok(()) => plan.targets.push((id, AppTarget::defined(app))),
                Err(refusal) => refusal.collect_problems(&at, &mut problems)?,
            }
        }
        if !problems.is_empty() {
            return Err(problems.into_response());
        }
        plan.warnings = update.warnings;
        Ok(plan)
    }

    /// Apps and groups share one tree: nothing may be below an app.
    fn check_tree(&self, update: &GroupUpdate) -> Result<(), ServicesResponse> {
        let stays = |app: &AppId| {
            self.apps
                .get(app)
                .is_some_and(|state| update.keeps(&state.spec))
        };
        let is_app = |path: &GroupId| {
            let app = AppId::parse(path.as_str()).ok()?;
            (update.apps.contains_key(&app) || stays(&app)).then_some(app)
        };
        let mut problems = ValidationProblems::default();
        for (id, (at, _)) in &update.apps {
            if let Some(above) = id.group().ancestors().find_map(|path| is_app(&path)) {
                problems.rule_error(
                    format!("{at}/id"),
                    path_conflict_message(id.as_str(), above.as_str()),
                );
            }
            let path = GroupId::parse(id.as_str()).unwrap_or_else(|_| GroupId::root());
            let is_group = update.groups.contains_key(&path);
            let below = self.apps_below(&path).find(|below| stays(below));
            if let Some(below) = below {
                problems.rule_error(
                    format!("{at}/id"),
                    path_conflict_message(id.as_str(), below.as_str()),
                );
            } else if is_group {
                problems.rule_error(
                    format!("{at}/id"),
                    path_conflict_message(id.as_str(), id.as_str()),
                );
            }
        }
        for id in update.groups.keys() {
            if let Some(app) = id.ancestors().find_map(|path| is_app(&path)) {
                problems.rule_error("/id", path_conflict_message(id.as_str(), app.as_str()));
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(problems.into_response())
        }
    }
}

/// The error message for a path conflict between an app and a group, or between two apps.
pub(in crate::core) fn path_conflict_message(id: &str, other: &str) -> String {
    format!(
        "groups and applications may not have the same identifier, and an application cannot \
         have children: {id} and {other}"
    )
}

/// The group that a request addresses: the body's id, resolved against the URL's path.
fn addressed_group(path: &str, body: &Value) -> Result<GroupId, ServicesResponse> {
    let id = body.get("id").and_then(Value::as_str).unwrap_or_default();
    GroupId::parse(&resolve(path, id))
        .map_err(|error| ServicesResponse::invalid("/id", error.to_string()))
}
