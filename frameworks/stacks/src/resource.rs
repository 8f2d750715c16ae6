//! The resources of a stack, independent of the template dialect.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use allotment_batch::internal::command_job::CommandJob;
use allotment_framework_sdk::Role;
use allotment_functions::internal::definition::{Code, Definition, DefinitionFormat};
use allotment_pools::core::PoolSpec;
use allotment_services::core::app::AppDefinition;
use allotment_services::core::parse;
use allotment_services::core::response::Warning;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::placeholder::{self, Placeholder};

/// The label of an app, and the tag of a function, that names its stack.
pub const OWNER_LABEL: &str = allotment_functions::internal::definition::STACK_TAG;

/// The kinds of resources, with the type of their definitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StackResourceKind {
    /// [`StackTeam`].
    Team,
    /// [`StackQuota`].
    Quota,
    /// The pools' [`PoolSpec`].
    Pool,
    /// `{"server": URL}`.
    Bucket,
    /// Marathon's app definition.
    App,
    /// The functions' [`Definition`].
    Function,
    /// [`StackJob`].
    Job,
    /// [`StackSchedule`].
    Schedule,
}

impl fmt::Display for StackResourceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// The kind and name that identify a resource in the cluster.
pub type StackResourceKey = (StackResourceKind, String);

/// One resource that a stack creates.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Resource {
    /// Its name in the template.
    pub id: String,
    /// Its kind.
    pub kind: StackResourceKind,
    /// Its name in the cluster.
    pub name: String,
    /// Its definition, with [placeholders](crate::placeholder).
    pub spec: Value,
    /// Greater than the level of everything that it depends on.
    pub level: u32,
    /// It stays in the cluster when it leaves the stack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retain: bool,
}

/// The stack that a template or a revision describes.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Stack {
    /// The template's description.
    pub description: String,
    /// In the order of their keys.
    pub resources: Vec<Resource>,
    /// With placeholders for facts, but none for secrets.
    pub outputs: BTreeMap<String, String>,
}

/// A team.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackTeam {
    /// `None`: members are managed with `allot team`.
    pub members: Option<BTreeSet<String>>,
}

/// The share of a role.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StackQuota {
    /// By resource; memory and disk in MiB.
    pub limit: BTreeMap<String, f64>,
    /// The guarantee, in the same units.
    pub guarantee: BTreeMap<String, f64>,
    /// Its fair-share weight.
    pub weight: f64,
}

impl Default for StackQuota {
    /// The quota of a role for which nothing is set.
    fn default() -> Self {
        Self {
            limit: BTreeMap::new(),
            guarantee: BTreeMap::new(),
            weight: 1.0,
        }
    }
}

/// Batch jobs that run once for each definition.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StackJob {
    /// The text of a submit file, instead of all other fields.
    pub submit: Option<String>,
    /// The program and its arguments. Empty: the image's.
    pub command: Vec<String>,
    /// A container image.
    pub image: Option<String>,
    /// Ask the registry even if the agent has the image.
    pub force_pull: bool,
    /// Cores.
    pub cpus: Option<f64>,
    /// MiB.
    pub mem: Option<u32>,
    /// GPUs: a whole number, or a fraction of one. A whole number is stored without a decimal point.
    pub gpus: Option<serde_json::Number>,
    /// Environment variables.
    pub env: BTreeMap<String, String>,
    /// Files to download into the sandbox.
    pub uris: Vec<String>,
    /// How often a failed job is repeated.
    pub retries: Option<u32>,
    /// How many identical jobs.
    pub count: Option<u32>,
}

impl StackJob {
    /// The job without its submit file.
    pub(crate) fn into_command(self) -> CommandJob {
        CommandJob {
            command: self.command,
            image: self.image,
            force_pull: self.force_pull,
            cpus: self.cpus,
            mem: self.mem.map(u64::from),
            gpus: self.gpus.and_then(|number| number.as_f64()),
            env: self.env,
            uris: self.uris,
            retries: self.retries,
            count: self.count,
            ..CommandJob::default()
        }
    }
}

/// A job that the queue submits at recurring times.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StackSchedule {
    /// When it runs.
    pub schedule: String,
    /// `None` means UTC.
    pub time_zone: Option<String>,
    /// The policy for overlapping runs.
    pub overlap: Option<String>,
    /// The policy for missed runs.
    pub missed: Option<String>,
    /// What runs.
    #[serde(flatten)]
    pub job: StackJob,
}

/// A function's definition as a stack stores, compares and sends it. An earlier release may read
/// the stored stack, or run the framework.
pub(crate) fn function_spec(definition: &Definition) -> Value {
    let mut definition = definition.clone();
    DefinitionFormat::STORED.write(&mut definition);
    serde_json::json!(definition)
}

/// Reads an app as *services* does.
///
/// # Errors
/// One sentence for each problem.
pub(crate) fn parse_app(spec: &Value) -> Result<(AppDefinition, Vec<Warning>), Vec<String>> {
    // Only the server knows its role, so the one that the app names is assumed.
    let accepted = spec["acceptedResourceRoles"]
        .as_array()
        .into_iter()
        .flatten();
    let named = [&spec["role"]]
        .into_iter()
        .chain(accepted)
        .filter_map(Value::as_str);
    let role = named
        .filter(|role| *role != "*")
        .find_map(|role| Role::parse(role).ok());
    parse::app(spec, None, &role.unwrap_or_else(Role::star)).map_err(|answer| {
        let body = answer.body.unwrap_or_default();
        let details = body["details"].as_array().into_iter().flatten();
        let sentences = details.flat_map(|detail| {
            let path = detail["path"]
                .as_str()
                .unwrap_or_default()
                .trim_start_matches('/');
            let errors = detail["errors"].as_array().into_iter().flatten();
            errors
                .filter_map(Value::as_str)
                .map(move |error| format!("{path}: {error}"))
        });
        Some(sentences.collect::<Vec<_>>())
            .filter(|all| !all.is_empty())
            .unwrap_or_else(|| vec![body.to_string()])
    })
}

impl Resource {
    /// The key that identifies it in the cluster.
    pub fn key(&self) -> StackResourceKey {
        (self.kind, self.name.clone())
    }

    fn typed<T: DeserializeOwned + Default>(&self) -> T {
        T::deserialize(&self.spec).unwrap_or_default()
    }

    /// The ids of the stack's secrets that it uses. `path` is where they are stored.
    pub fn secrets<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a str> {
        let inline = placeholder::all(&self.spec)
            .into_iter()
            .filter_map(|found| match found {
                Placeholder::Secret(id) => Some(id),
                _ => None,
            });
        let referred = self.secret_sources();
        inline.chain(referred.filter_map(move |it| it.strip_prefix(path)?.strip_prefix('/')))
    }

    /// The paths of the secrets that an app refers to.
    pub(crate) fn secret_sources(&self) -> impl Iterator<Item = &str> {
        let secrets = self.spec["secrets"].as_object().into_iter().flatten();
        secrets.filter_map(|(_, secret)| secret["source"].as_str())
    }

    /// The routes and published ports, which only one resource of the cluster can have.
    pub(crate) fn claims(&self) -> BTreeSet<String> {
        let triggers = self.spec["triggers"].as_array().into_iter().flatten();
        let routes = triggers.filter_map(|it| {
            let (method, path) = (
                it["method"].as_str().unwrap_or("ANY"),
                it["path"].as_str().unwrap_or("$default"),
            );
            Some(format!(
                "the route {method} {path} of {}",
                it["api"].as_str()?
            ))
        });
        let published = self.spec["labels"]["ALLOT_PUBLISH"]
            .as_str()
            .unwrap_or_default();
        let ports = published.split(',').filter_map(|it| {
            let (port, rest) = it.trim().rsplit_once(':')?;
            let protocol = rest.split_once('/').map_or("tcp", |(_, name)| name);
            Some(format!("the port {port}/{protocol}"))
        });
        routes.chain(ports).collect()
    }

    /// Its most telling settings, in one line.
    pub fn summary(&self) -> String {
        let spec = &self.spec;
        let first_line = |text: &str| format!("{:.60}", text.lines().next().unwrap_or_default());
        let parts: Vec<String> = match self.kind {
            StackResourceKind::Team => self
                .typed::<StackTeam>()
                .members
                .into_iter()
                .flatten()
                .collect(),
            StackResourceKind::Quota => {
                let quota: StackQuota = self.typed();
                let amounts = [("limit", quota.limit), ("guarantee", quota.guarantee)];
                let amounts = amounts.into_iter().filter(|(_, all)| !all.is_empty());
                let amounts = amounts.map(|(label, all)| {
                    let all: Vec<_> = all.iter().map(|(name, n)| format!("{name}={n}")).collect();
                    format!("{label} {}", all.join(","))
                });
                amounts
                    .chain([format!("weight {}", quota.weight)])
                    .collect()
            }
            StackResourceKind::Pool => {
                let PoolSpec {
                    min,
                    max,
                    provider,
                    resources,
                    ..
                } = self.typed();
                vec![format!(
                    "{min} to {max} agents of {resources} on {provider}"
                )]
            }
            StackResourceKind::Bucket => spec["server"]
                .as_str()
                .map(str::to_owned)
                .into_iter()
                .collect(),
            StackResourceKind::App => {
                let image = spec["container"]["docker"]["image"].as_str();
                let label = image
                    .or_else(|| spec["cmd"].as_str())
                    .or_else(|| spec["args"][0].as_str());
                let instances = spec["instances"].as_u64().unwrap_or(1);
                let published = spec["labels"]["ALLOT_PUBLISH"].as_str();
                let published = published.map(|ports| format!("publishes {ports}"));
                let runs = format!("{instances} × {}", first_line(label.unwrap_or_default()));
                [runs].into_iter().chain(published).collect()
            }
            StackResourceKind::Function => {
                let function: Definition = self.typed();
                let label = match function.code {
                    Code::Image { name, .. } => name,
                    Code::Zip(_) => function.runtime,
                };
                [label]
                    .into_iter()
                    .chain(function.triggers.iter().map(ToString::to_string))
                    .collect()
            }
            StackResourceKind::Schedule => {
                let it: StackSchedule = self.typed();
                vec![it.schedule, first_line(&it.job.command.join(" "))]
            }
            StackResourceKind::Job => {
                let job: StackJob = self.typed();
                let label = job
                    .submit
                    .map_or_else(|| job.command.join(" "), |_| "submit file".into());
                job.image.into_iter().chain([first_line(&label)]).collect()
            }
        };
        parts.join(", ")
    }
}
