//! Changes to a replay's setup, written as `KEY=VALUE,KEY=VALUE`.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use allotment_batch::internal::core::JobOrder;
use allotment_proto::allot::{ScalarView, SetAccountRequest};
use allotment_proto::convert;
use allotment_types::{ResourceName, Resources, Role};

use super::cores::queue_role;
use super::error::SettingError;
use super::setup::{DeclaredRunTimes, ReplayAgent, ReplaySetup, ReplayUsers, role_of_user};
use super::trace::{ReplaySize, WorkloadTrace, number};
use crate::lab::ScenarioDuration;

/// The limit of the laboratory's scenarios.
const AGENTS_MAX: usize = 100_000;
/// How many names an error lists.
const NAMES_SHOWN: usize = 10;

#[derive(Debug, Clone, PartialEq)]
enum Change {
    Agents {
        count: i64,
        is_relative: bool,
        /// `None`: like the most common agent.
        size: Option<ReplaySize>,
    },
    Weight(Role, f64),
    Guarantee(Role, Vec<ScalarView>),
    Limit(Role, Vec<ScalarView>),
    Factor(String, f64),
    Order(JobOrder),
    Preemption(Option<Duration>),
    Allocator(String),
    AllocatorOption(String, serde_json::Value),
    Load(Option<f64>),
    RunTimes(DeclaredRunTimes),
    TeamsShareGpus(bool),
    Users(ReplayUsers),
    EveryTimer(bool),
}

/// A list of changes. It displays as it was written.
#[derive(Debug, Clone, PartialEq)]
pub struct ReplayChanges {
    text: String,
    /// Each with its key.
    changes: Vec<(String, Change)>,
}

impl std::fmt::Display for ReplayChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for ReplayChanges {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let changes = text.split(',').map(|item| {
            let unknown = || SettingError::Unknown { text: item.into() };
            let (key, value) = item.split_once('=').ok_or_else(unknown)?;
            let change = parse_change(key.trim(), value.trim())?.ok_or_else(unknown)?;
            Ok((key.trim().to_owned(), change))
        });
        Ok(Self {
            text: text.to_owned(),
            changes: changes.collect::<Result<_, SettingError>>()?,
        })
    }
}

/// `None` for an unknown key.
fn parse_change(key: &str, value: &str) -> Result<Option<Change>, SettingError> {
    let invalid = |expected| SettingError::Invalid {
        key: key.to_owned(),
        value: value.to_owned(),
        expected,
    };
    let positive =
        || (number(value).filter(|it| *it > 0.0)).ok_or_else(|| invalid("a number above 0"));
    let quota = || match value {
        "none" => Ok::<_, SettingError>(Vec::new()),
        _ => Ok(convert::resources_view(&value.parse::<Resources>()?).scalars),
    };
    let either = |no, yes, expected| match value {
        _ if value == no || value == yes => Ok(value == yes),
        _ => Err(invalid(expected)),
    };
    Ok(Some(match key.split_once('.').unwrap_or((key, "")) {
        ("agents", "") => parse_agents(value)?.ok_or_else(|| {
            invalid("+N, -N or N, and for new agents optionally @cpus:8;mem:32g;gpus:2")
        })?,
        (_, "") if ["weight", "guarantee", "limit", "factor"].contains(&key) => return Ok(None),
        ("weight", role) => Change::Weight(Role::parse(role)?, positive()?),
        ("guarantee", role) => Change::Guarantee(Role::parse(role)?, quota()?),
        ("limit", role) => Change::Limit(Role::parse(role)?, quota()?),
        ("factor", account) => Change::Factor(account.to_owned(), positive()?),
        ("order", "") => Change::Order(
            (value.parse())
                .map_err(|_| invalid(allotment_batch::internal::core::JobOrder::NAMES))?,
        ),
        ("preemption", "") => Change::Preemption(match value {
            "off" => None,
            // The default of `allot role preemption on`.
            "on" => Some(Duration::from_secs(30)),
            _ => Some(
                (value.parse::<ScenarioDuration>())
                    .map_err(|_| invalid("on, off or a delay such as 2m"))?
                    .0,
            ),
        }),
        ("allocator", "") => Change::Allocator(value.to_owned()),
        ("allocator", option) => {
            let json = serde_json::from_str(value).unwrap_or_else(|_| value.into());
            Change::AllocatorOption(option.to_owned(), json)
        }
        ("load", "") if value == "recorded" => Change::Load(None),
        ("load", "") => {
            let load = match value.strip_suffix('%') {
                Some(percent) => number(percent).map(|it| it / 100.0),
                None => number(value),
            };
            let load = load.filter(|load| (0.01..=10.0).contains(load));
            Change::Load(Some(
                load.ok_or_else(|| invalid("1% to 1000%, or recorded"))?,
            ))
        }
        ("run-times", "") => Change::RunTimes(match value {
            "requested" => DeclaredRunTimes::Requested,
            "known" => DeclaredRunTimes::Known,
            "none" => DeclaredRunTimes::None,
            _ => return Err(invalid("requested, known or none")),
        }),
        ("share-gpus-between-teams", "") => {
            Change::TeamsShareGpus(either("off", "on", "on or off")?)
        }
        ("users", "") => Change::Users(match value {
            "recorded" => ReplayUsers::Recorded,
            "one" => ReplayUsers::One,
            "roles" => ReplayUsers::Roles,
            _ => return Err(invalid("recorded, one or roles")),
        }),
        ("timers", "") => Change::EveryTimer(either("sparse", "all", "sparse or all")?),
        _ => return Ok(None),
    }))
}

/// `None` if the count is no number, or the resources are not those of a usable agent.
fn parse_agents(value: &str) -> Result<Option<Change>, SettingError> {
    let (count, size) = match value.split_once('@') {
        None => (value, None),
        Some((count, resources)) => {
            let resources: Resources = resources.parse()?;
            let size = ReplaySize {
                cpus_milli: resources.cpus().thousandths(),
                memory_mib: resources.mem().whole(),
                gpus_milli: resources.scalar(&ResourceName::GPUS).thousandths(),
            };
            let is_modelled = resources.iter().all(|(name, lot, _)| {
                lot.is_plain() && ["cpus", "mem", "gpus"].contains(&name.as_str())
            });
            let is_usable =
                size.cpus_milli > 0 && size.memory_mib > 0 && size.gpus_milli.is_multiple_of(1000);
            if !is_modelled || !is_usable || count.starts_with('-') {
                return Ok(None);
            }
            (count, Some(size))
        }
    };
    Ok(count.parse().ok().map(|number| Change::Agents {
        count: number,
        is_relative: count.starts_with(['+', '-']),
        size,
    }))
}

impl ReplayChanges {
    /// Checks that every change matters to jobs of one user that never end.
    ///
    /// # Errors
    /// The first key that does not.
    pub fn check_for_fill(&self) -> Result<(), SettingError> {
        let other = self.changes.iter().find(|(_, change)| {
            !matches!(
                change,
                Change::Agents { .. }
                    | Change::Allocator(_)
                    | Change::AllocatorOption(..)
                    | Change::EveryTimer(_)
            )
        });
        other.map_or(Ok(()), |(key, _)| {
            Err(SettingError::NotForFill { key: key.clone() })
        })
    }
}

impl ReplaySetup {
    /// This setup with the changes.
    ///
    /// # Errors
    /// A change names a team or an account without jobs, or leaves too few or too many agents.
    pub fn changed(
        &self,
        changes: &ReplayChanges,
        trace: &WorkloadTrace,
    ) -> Result<Self, SettingError> {
        let mut setup = self.clone();
        for (_, change) in changes.changes.iter().cloned() {
            if let Change::Weight(role, _) | Change::Guarantee(role, _) | Change::Limit(role, _) =
                &change
                && !setup.roles.contains_key(role)
                && *role != queue_role()
            {
                let teams = trace.teams();
                require("team", role.as_str(), teams.iter().map(Role::as_str))?;
            }
            match change {
                Change::Agents {
                    count,
                    is_relative,
                    size,
                } => setup.change_agents(count, is_relative, size)?,
                Change::Weight(role, it) => setup.roles.entry(role).or_default().weight = it,
                Change::Guarantee(role, it) => setup.roles.entry(role).or_default().guarantees = it,
                Change::Limit(role, it) => setup.roles.entry(role).or_default().limits = it,
                Change::Factor(name, factor) => {
                    require("account", &name, trace.accounts().into_iter())?;
                    setup.accounts.push(SetAccountRequest {
                        name,
                        factor: Some(factor),
                        ..SetAccountRequest::default()
                    });
                }
                Change::Order(order) => setup.order = order,
                Change::Preemption(after) => setup.preempt_after = after,
                Change::Allocator(name) => setup.allocator = Some(name),
                Change::AllocatorOption(key, value) => {
                    setup.allocator_options.insert(key, value);
                }
                Change::Load(load) => setup.load = load,
                Change::RunTimes(run_times) => setup.run_times = run_times,
                Change::TeamsShareGpus(is_on) => setup.teams_share_gpus = is_on,
                Change::Users(users) => setup.change_users(users, trace)?,
                Change::EveryTimer(is_on) => setup.runs_every_timer = is_on,
            }
        }
        Ok(setup)
    }

    fn change_users(
        &mut self,
        users: ReplayUsers,
        trace: &WorkloadTrace,
    ) -> Result<(), SettingError> {
        self.users = users;
        let jobs = trace.jobs.iter().filter(|_| users == ReplayUsers::Roles);
        for user in std::collections::BTreeSet::from_iter(jobs.map(|job| &job.user)) {
            let role = role_of_user(user);
            self.roles.entry(Role::parse(&role)?).or_default();
            // The queue uses a role only if it has a weight, and that of an only child has no effect.
            self.roles
                .entry(Role::parse(&format!("{role}/jobs"))?)
                .or_default()
                .weight = 2.0;
        }
        Ok(())
    }

    /// Adds and removes agents of the most common size first.
    fn change_agents(
        &mut self,
        count: i64,
        is_relative: bool,
        size: Option<ReplaySize>,
    ) -> Result<(), SettingError> {
        let present = i64::try_from(self.agents.len()).unwrap_or(i64::MAX);
        let count = count.saturating_add(if is_relative { present } else { 0 });
        let max = AGENTS_MAX;
        let wanted = usize::try_from(count)
            .ok()
            .filter(|it| (1..=max).contains(it));
        let wanted = wanted.ok_or(SettingError::AgentCount { count, max })?;
        if size.is_some() && !is_relative {
            self.agents.clear();
        }
        let mut counts: BTreeMap<ReplaySize, usize> = BTreeMap::new();
        for agent in &self.agents {
            *counts.entry(agent.size).or_default() += 1;
        }
        let mut by_count: Vec<usize> = (0..self.agents.len()).collect();
        by_count.sort_by_key(|at| (counts[&self.agents[*at].size], self.agents[*at].size));
        let like = match size {
            Some(size) => (size, BTreeMap::new()),
            None => {
                let agent = &self.agents[*by_count.last().ok_or(SettingError::NoAgentToCopy)?];
                (agent.size, agent.attributes.clone())
            }
        };
        by_count.truncate(wanted);
        by_count.sort_unstable();
        self.agents = by_count.iter().map(|at| self.agents[*at].clone()).collect();
        let added = (self.agents.len()..wanted).map(|n| ReplayAgent {
            name: format!("added-{n}"),
            size: like.0,
            attributes: like.1.clone(),
        });
        self.agents.extend(added);
        Ok(())
    }
}

fn require<'a>(
    kind: &'static str,
    name: &str,
    known: impl Iterator<Item = &'a str>,
) -> Result<(), SettingError> {
    let mut known: Vec<&str> = known.collect();
    if known.contains(&name) {
        return Ok(());
    }
    if known.len() > NAMES_SHOWN {
        known.truncate(NAMES_SHOWN);
        known.push("and others");
    } else if known.is_empty() {
        known.push("none");
    }
    Err(SettingError::NoJobs {
        kind,
        name: name.to_owned(),
        known: known.join(", "),
    })
}
