//! From a template to a [`Stack`], with a finding for everything that is not simply created.
//!
//! - `tree`: YAML and JSON with lines. `yaml_1_1`: its scalars. `fields`: typed properties. `inputs`: their values.
//! - `cloudformation`, `heat`, `tosca`: the readers. `native`: the types that all offer.
//! - `context`: what the readers collect. `order`: dependencies. [`code`]: local files.

mod cloudformation;
pub mod code;
mod context;
mod fields;
mod heat;
mod inputs;
mod native;
mod order;
mod schedule;
mod tosca;
mod tree;
mod yaml_1_1;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::Serialize;

use self::context::TemplateContext;
pub use self::inputs::{InputsFileError, TemplateInputs};
use self::tree::TemplateNode;
pub use self::tree::TemplateYamlError;
use crate::placeholder::{self, Placeholder, PlaceholderValues};
use crate::{Resource, Stack, StackName};

/// The largest template or inputs file.
pub const TEXT_LEN_MAX: usize = 4 << 20;
const RESOURCES_MAX: usize = 5000;
/// One definition must fit a value of the store.
const SPEC_LEN_MAX: usize = 512 << 10;
/// A revision is written in one commit, and all stacks share one namespace.
const STACK_LEN_MAX: usize = 4 << 20;
const OUTPUTS_LEN_MAX: usize = 128 << 10;
/// Each is read with its own request.
const SECRETS_MAX: usize = 100;

/// The settings that a template reader needs in addition to the text.
#[derive(Debug, Clone)]
pub struct TemplateSettings {
    /// The stack's name.
    pub stack: StackName,
    /// Where relative paths start.
    pub directory: PathBuf,
    /// The values that the user gave.
    pub inputs: TemplateInputs,
    /// Only a secured cluster has teams.
    pub is_secured: bool,
    /// The provider of the pools that TOSCA's worker nodes become.
    pub pool_provider: String,
    /// Its options.
    pub pool_options: BTreeMap<String, String>,
    /// Where buckets are.
    pub s3: Option<S3>,
}

/// An S3 server.
#[derive(Clone)]
pub struct S3 {
    /// Its address.
    pub url: String,
    /// The access key's id.
    pub key_id: String,
    /// Its secret.
    pub secret: String,
}

impl std::fmt::Debug for S3 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.url)
    }
}

/// The effect of a finding on the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The template cannot be planned.
    Refused,
    /// An input needs a value.
    Missing,
    /// The template can be planned, but not applied.
    Blocked,
    /// The cluster already has this.
    Provided,
    /// This is accepted and does nothing.
    NoEffect,
    /// This works, but not quite as elsewhere.
    Note,
}

/// Something to tell about one place of a template.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct TemplateFinding {
    /// Counted from 1; 0 if it has no place.
    pub line: usize,
    /// The resource, input or output; empty for the whole template.
    pub subject: String,
    /// Its effect on the plan.
    pub severity: Severity,
    /// One sentence.
    pub text: String,
}

impl std::fmt::Display for TemplateFinding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.line > 0 {
            write!(f, "line {}: ", self.line)?;
        }
        if !self.subject.is_empty() {
            write!(f, "{}: ", self.subject)?;
        }
        f.write_str(&self.text)
    }
}

/// A template that can be planned.
#[derive(Debug)]
pub struct StackTemplate {
    /// The stack that it describes.
    pub stack: Stack,
    /// By line. None is a refusal.
    pub findings: Vec<TemplateFinding>,
    /// The line of each resource.
    pub lines: BTreeMap<String, usize>,
    /// The given values, and the template's secrets.
    pub values: PlaceholderValues,
    /// The parts of each function's code, by its hash.
    pub code: BTreeMap<String, Vec<code::CodePart>>,
}

/// A description and outputs.
type Front = (Option<String>, Vec<(String, TemplateNode)>);

/// Reads a template of any dialect. `values` has the secrets of earlier applies.
///
/// # Errors
/// All refusals and missing inputs, by line.
pub fn read(
    text: &str,
    settings: TemplateSettings,
    values: PlaceholderValues,
) -> Result<StackTemplate, Vec<TemplateFinding>> {
    let cx = TemplateContext::new(settings, values);
    let (description, outputs) = document(&cx, text).unwrap_or_default();
    order::assign(&cx);
    let mut resources = cx.resources.take();
    resources.sort_by(|a, b| (a.kind, &a.name).cmp(&(b.kind, &b.name)));
    check(&cx, &resources);
    let outputs = printed(&cx, outputs);
    let mut findings: Vec<_> = cx.findings.take().into_iter().collect();
    if findings
        .iter()
        .any(|finding| finding.severity == Severity::Refused)
    {
        findings.retain(|finding| finding.severity <= Severity::Missing);
        return Err(findings);
    }
    let description = format!("{:.1000}", description.unwrap_or_default().trim());
    let archives = cx.archives.take().into_iter();
    Ok(StackTemplate {
        stack: Stack {
            description,
            resources,
            outputs,
        },
        findings,
        lines: cx.lines.take(),
        values: cx.values.take(),
        code: archives
            .filter_map(|(parts, hash)| Some((hash.ok()?, parts)))
            .collect(),
    })
}

fn document(cx: &TemplateContext, text: &str) -> Option<Front> {
    let (root, warnings) = tree::parse(text)
        .map_err(|(line, error)| cx.refuse(line, error.to_string()))
        .ok()?;
    warnings
        .into_iter()
        .for_each(|(line, warning)| cx.note(line, warning.to_string()));
    let section = |key: &str| root.as_map().and_then(|map| map.get(key));
    let is_heat = section("heat_template_version").is_some();
    if !is_heat && !cx.settings.inputs.environments.is_empty() {
        cx.refuse(
            0,
            "only Heat templates have environment files; use --inputs",
        );
    }
    let front = if is_heat {
        heat::read(cx, &root)
    } else if section("tosca_definitions_version")
        .or_else(|| section("topology_template"))
        .is_some()
    {
        tosca::read(cx, &root)
    } else if section("Resources")
        .or_else(|| section("AWSTemplateFormatVersion"))
        .is_some()
    {
        cloudformation::read(cx, &root)
    } else {
        cx.refuse(root.line, "this is not a template; TOSCA needs `tosca_definitions_version`, CloudFormation `Resources`, and Heat `heat_template_version`");
        return None;
    };
    cx.enter("");
    let requested = cx.requested_inputs.borrow();
    for name in cx
        .settings
        .inputs
        .names()
        .filter(|name| !requested.contains(*name))
    {
        let known: Vec<&str> = requested.iter().map(String::as_str).collect();
        let known = if known.is_empty() {
            "none".to_owned()
        } else {
            known.join(", ")
        };
        cx.refuse(
            0,
            format!("the template has no input {name:.100}; it has {known}"),
        );
    }
    Some(front)
}

/// The limits of the store, and names, routes and ports that are used twice.
fn check(cx: &TemplateContext, resources: &[Resource]) {
    let (lines, values) = (cx.lines.borrow(), cx.values.borrow());
    let refuse = |resource: &Resource, text: String| {
        cx.enter(&resource.id);
        cx.refuse(lines.get(&resource.id).copied().unwrap_or(0), text);
    };
    for pair in resources
        .windows(2)
        .filter(|pair| pair[0].key() == pair[1].key())
    {
        let Resource { id, kind, name, .. } = &pair[0];
        refuse(
            &pair[1],
            format!("{id} is also the {kind} {name}; give one of them another name"),
        );
    }
    let (path, mut secrets, mut total) = (cx.settings.stack.secrets_path(), BTreeSet::new(), 0);
    let mut claimed = BTreeMap::new();
    for resource in resources {
        for claim in resource.claims() {
            let other = claimed.insert(claim.clone(), &resource.id);
            if let Some(other) = other.filter(|_| !cx.has_missing_inputs.get()) {
                refuse(
                    resource,
                    format!("{other} also has {claim}; change one of them"),
                );
            }
        }
        let inserted = placeholder::all(&resource.spec)
            .into_iter()
            .filter_map(|it| values.get(it));
        let len = resource.spec.to_string().len() + inserted.map(str::len).sum::<usize>();
        if len > SPEC_LEN_MAX || resource.name.len() > 512 {
            refuse(
                resource,
                format!(
                    "the definition has {len} bytes, and the limits are {SPEC_LEN_MAX}, and 512 for its name; move large values to files"
                ),
            );
        }
        total += len;
        secrets.extend(resource.secrets(&path));
    }
    secrets.extend(values.generated.iter().map(String::as_str));
    cx.enter("");
    for (noun, n, limit) in [
        ("resources", resources.len(), RESOURCES_MAX),
        ("bytes of definitions", total, STACK_LEN_MAX),
        ("secret values", secrets.len(), SECRETS_MAX),
    ] {
        if n > limit {
            cx.refuse(
                0,
                format!("the stack has {n} {noun}, and the limit is {limit}; split it"),
            );
        }
    }
}

/// Outputs as text, without their secrets.
fn printed(cx: &TemplateContext, outputs: Vec<(String, TemplateNode)>) -> BTreeMap<String, String> {
    let hide = |found: Placeholder<'_>| match found {
        // The user has no other way to learn it.
        Placeholder::Secret(id) if id.starts_with(placeholder::GENERATED) => Some(format!(
            "(secret {}/{id})",
            cx.settings.stack.secrets_path()
        )),
        Placeholder::Secret(_) => Some("(secret)".to_owned()),
        Placeholder::Input(_) | Placeholder::Fact(_) => None,
    };
    let text = |node: &TemplateNode| match node.as_str() {
        Some(text) => placeholder::replace(text, hide),
        None if node.is_null() => String::new(),
        None => placeholder::replace(&node.json().to_string(), hide),
    };
    let outputs: BTreeMap<_, _> = outputs
        .into_iter()
        .map(|(name, node)| (name, native::with_own_origins(&text(&node))))
        .collect();
    let len = serde_json::to_vec(&outputs).map_or(0, |bytes| bytes.len());
    if len > OUTPUTS_LEN_MAX {
        cx.refuse(
            0,
            format!(
                "the outputs have {len} bytes, and the limit is {OUTPUTS_LEN_MAX}; remove some"
            ),
        );
    }
    outputs
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    StackTemplate as Template, TemplateFinding as Finding, TemplateInputs as Inputs,
    TemplateSettings as Settings,
};
