//! TOSCA Simple Profile in YAML, with INDIGO's types built in. No import is fetched.
//!
//! - `functions`: `get_input` and the other functions.
//! - `containers`: Marathon apps and Chronos jobs. `cluster`: Mesos clusters, whose workers are pools.

mod cluster;
mod containers;
mod functions;

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::context::TemplateContext;
use super::fields::TemplateFields;
use super::inputs::{TemplateInput, TemplateInputType};
use super::tree::{TemplateMap, TemplateNode};
use super::{Front, native};
use crate::StackResourceKind;

const NO_ANSIBLE: &str = "Allotment runs containers, and provisions no virtual machines with Ansible or scripts; put the software into an image, and run it as a Marathon app";
/// The files that define the types which are built in.
const KNOWN_IMPORTS: [&str; 2] = ["custom_types.yaml", "allot-types.yaml"];
const DERIVATIONS_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ToscaNodeClass {
    Native(StackResourceKind),
    Marathon,
    Chronos,
    Runtime,
    /// With whether its addresses are lists, as INDIGO's are.
    Compute(bool),
    Worker,
    Master,
    Balancer,
    Elastic,
    Unsupported,
}

fn class(name: &str) -> ToscaNodeClass {
    if let Some(kind) = name.strip_prefix("allot.nodes.").and_then(native::kind) {
        return ToscaNodeClass::Native(kind);
    }
    match name.strip_prefix("tosca.nodes.indigo.") {
        Some("Container.Application.Docker.Marathon") => ToscaNodeClass::Marathon,
        Some("Container.Application.Docker.Chronos") => ToscaNodeClass::Chronos,
        Some("Container.Runtime.Docker") => ToscaNodeClass::Runtime,
        Some("Compute") => ToscaNodeClass::Compute(true),
        Some("MesosSlave" | "LRMS.WorkerNode.Mesos") => ToscaNodeClass::Worker,
        Some("MesosMaster" | "LRMS.FrontEnd.Mesos") => ToscaNodeClass::Master,
        Some("MesosLoadBalancer" | "MesosLoadBalancerMaster" | "MesosLoadBalancerSlave") => {
            ToscaNodeClass::Balancer
        }
        Some("ElasticCluster") => ToscaNodeClass::Elastic,
        _ if matches!(name, "tosca.nodes.Compute" | "tosca:Compute" | "Compute") => {
            ToscaNodeClass::Compute(false)
        }
        _ => ToscaNodeClass::Unsupported,
    }
}

/// A node template, not yet evaluated.
struct ToscaNodeTemplate {
    line: usize,
    type_name: String,
    class: ToscaNodeClass,
    /// With the defaults of the template's own node types.
    properties: TemplateNode,
    capabilities: TemplateNode,
    artifacts: TemplateNode,
    /// The name and the target of each.
    requirements: Vec<(String, String)>,
}

impl ToscaNodeTemplate {
    fn required(&self, name: &str) -> Option<&str> {
        self.requirements
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, target)| target.as_str())
    }
}

struct ToscaReader<'a> {
    cx: &'a TemplateContext,
    inputs: BTreeMap<String, TemplateNode>,
    nodes: BTreeMap<String, ToscaNodeTemplate>,
    /// The nodes that each node hosts.
    guests: BTreeMap<String, Vec<String>>,
    /// The ports that were chosen, each with its entry of `publish_ports`.
    targets: RefCell<BTreeMap<u32, String>>,
}

pub(super) fn read(cx: &TemplateContext, root: &TemplateNode) -> Front {
    let mut f = TemplateFields::of(cx, "", root);
    let line = f.line_of("tosca_definitions_version");
    if let Some(version) = f
        .required("tosca_definitions_version")
        .filter(|it| !it.starts_with("tosca_simple_yaml_1_"))
    {
        cx.refuse(line, format!("the version {version:.100} is not supported; use tosca_simple_yaml_1_0 to tosca_simple_yaml_1_3"));
    }
    for import in f.node("imports").items() {
        let text = import.json().to_string();
        if !KNOWN_IMPORTS.iter().any(|known| text.contains(known)) {
            cx.no_effect(
                import.line,
                format!(
                    "the import {text:.200}: only built-in types and those in this file are known"
                ),
            );
        }
    }
    let description = f.text("description");
    f.ignore(
        &[
            "metadata",
            "template_name",
            "template_author",
            "template_version",
        ],
        "it is for other tools",
    );
    f.ignore(
        &["repositories"],
        "images come from the registry in their name",
    );
    f.ignore(
        &[
            "data_types",
            "capability_types",
            "artifact_types",
            "relationship_types",
            "interface_types",
            "policy_types",
            "group_types",
        ],
        "only node types are read",
    );
    // Aliases have taken what they need from it.
    f.node("dsl_definitions");
    let types = f.nested("node_types").rest();
    f.require("topology_template");
    let mut topology = f.nested("topology_template");
    let description = topology.text("description").or(description);
    topology.ignore(
        &["groups", "relationship_templates", "substitution_mappings"],
        "only node templates are deployed",
    );
    topology.reject(&["workflows"], NO_ANSIBLE);
    for (name, policy) in topology
        .node("policies")
        .items()
        .iter()
        .flat_map(TemplateNode::entries)
    {
        cx.enter(name);
        match policy.get_str("type").unwrap_or_default() {
            kind if kind.contains("Placement") => cx.no_effect(
                policy.line,
                format!("{kind}: the stack runs on this cluster"),
            ),
            kind => cx.refuse(
                policy.line,
                format!("the policy type \"{kind:.100}\" is not supported; remove the policy"),
            ),
        }
    }
    cx.enter("");
    topology.require("node_templates");
    let [inputs, templates, outputs] =
        ["inputs", "node_templates", "outputs"].map(|key| topology.nested(key).rest());
    let inputs = inputs
        .iter()
        .map(|(name, node)| (name.to_string(), input(cx, name, node)))
        .collect();
    let nodes = templates
        .iter()
        .map(|(id, node)| (id.to_string(), declare(cx, id, node, &templates, &types)));
    let mut reader = ToscaReader {
        cx,
        inputs,
        nodes: nodes.collect(),
        guests: BTreeMap::new(),
        targets: RefCell::default(),
    };
    for (id, node) in &reader.nodes {
        if let Some(host) = node.required("host") {
            reader
                .guests
                .entry(host.to_owned())
                .or_default()
                .push(id.clone());
        }
    }
    reader
        .nodes
        .iter()
        .for_each(|(id, node)| reader.create(id, node));
    let outputs = outputs.iter().map(|(name, node)| {
        // No resource has this name, so references add no dependencies.
        cx.enter(&format!("output {name}"));
        let mut f = TemplateFields::of(cx, "", node);
        let _ = (f.node("description"), f.node("type"), f.require("value"));
        (name.to_string(), reader.evaluate("", &f.node("value")))
    });
    (description, outputs.collect())
}

/// TOSCA cannot mark an input as secret, so its name counts too.
fn looks_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('-', "_");
    let endings = [
        "password",
        "passwd",
        "_pass",
        "_pwd",
        "passphrase",
        "secret",
        "token",
        "credential",
        "credentials",
        "secret_key",
        "private_key",
        "api_key",
        "access_key",
    ];
    endings.iter().any(|ending| name.ends_with(ending))
}

fn input(cx: &TemplateContext, name: &str, node: &TemplateNode) -> TemplateNode {
    cx.enter(name);
    let mut f = TemplateFields::of(cx, "", node);
    let declared = f.text("type").unwrap_or_default();
    let kind = match declared.as_str() {
        "string" | "version" | "timestamp" | "password" => TemplateInputType::Text,
        "integer" | "PortDef" | "tosca.datatypes.network.PortDef" => TemplateInputType::Integer,
        "float" => TemplateInputType::Number,
        "boolean" => TemplateInputType::Flag,
        "scalar-unit.size" => TemplateInputType::Size,
        _ => TemplateInputType::Structure,
    };
    let metadata = f.node("metadata");
    let marked = f
        .flag("sensitive")
        .or_else(|| metadata.get("sensitive")?.as_flag());
    let may_be_secret = matches!(kind, TemplateInputType::Text | TemplateInputType::Structure);
    let is_secret =
        marked.unwrap_or_else(|| may_be_secret && (looks_secret(name) || looks_secret(&declared)));
    let constraints = f.node("constraints");
    let rules = constraints.items().iter().flat_map(TemplateNode::entries);
    let rules = rules
        .map(|(rule, argument)| (rule.to_owned(), argument.clone()))
        .collect();
    // These document the template. The entries are checked where they are used.
    let _ = (
        f.node("description"),
        f.node("status"),
        f.node("entry_schema"),
    );
    let (default, is_required) = (f.take("default"), f.flag("required").unwrap_or(true));
    TemplateInput {
        name,
        line: node.line,
        kind,
        default,
        is_required,
        is_secret,
        rules,
    }
    .value(cx)
}

fn declare(
    cx: &TemplateContext,
    id: &str,
    node: &TemplateNode,
    all: &TemplateMap,
    types: &TemplateMap,
) -> ToscaNodeTemplate {
    cx.declare(id, node.line);
    let mut f = TemplateFields::of(cx, "", node);
    let type_name = f.required("type").unwrap_or_default();
    let mut properties = f.nested("properties").rest();
    let mut base = type_name.clone();
    for _ in 0..DERIVATIONS_MAX {
        let Some(definition) = types
            .get(&*base)
            .filter(|_| class(&base) == ToscaNodeClass::Unsupported)
        else {
            break;
        };
        if !cx.afford(node.line, definition.weight) {
            break;
        }
        let mut definition = TemplateFields::of(cx, &base, definition);
        definition.reject(&["interfaces", "artifacts"], NO_ANSIBLE);
        for (key, property) in definition.nested("properties").rest() {
            if let Some(default) = property.get("default") {
                properties.entry(key).or_insert_with(|| default.clone());
            }
        }
        base = definition.text("derived_from").unwrap_or_default();
        definition.node("description");
        definition.ignore_rest("a node type only sets defaults");
    }
    f.reject(&["interfaces"], NO_ANSIBLE);
    f.node("description");
    f.ignore(&["metadata"], "it is for other tools");
    let mut requirements = Vec::new();
    for (name, value) in f
        .node("requirements")
        .items()
        .iter()
        .flat_map(TemplateNode::entries)
    {
        if value
            .get("relationship")
            .is_some_and(|it| it.get("interfaces").is_some())
        {
            cx.refuse(
                value.line,
                format!("the interfaces of {name} are not supported: {NO_ANSIBLE}"),
            );
        }
        match value.as_str().or_else(|| value.get_str("node")) {
            Some(target) if all.contains_key(target) => {
                cx.depend_on(target);
                requirements.push((name.to_owned(), target.to_owned()));
            }
            target => cx.refuse(value.line, format!("the requirement {name:.100} names the unknown node \"{:.100}\"; name a node template", target.unwrap_or_default())),
        }
    }
    ToscaNodeTemplate {
        line: node.line,
        type_name,
        class: class(&base),
        properties: TemplateNode::map(node.line, properties),
        capabilities: f.node("capabilities"),
        artifacts: f.node("artifacts"),
        requirements,
    }
}

impl ToscaReader<'_> {
    fn create(&self, id: &str, node: &ToscaNodeTemplate) {
        let (cx, line, name) = (self.cx, node.line, &node.type_name);
        cx.enter(id);
        if !matches!(
            node.class,
            ToscaNodeClass::Marathon | ToscaNodeClass::Chronos | ToscaNodeClass::Unsupported
        ) && !node.artifacts.is_null()
        {
            cx.refuse(
                node.artifacts.line,
                format!("artifacts are not supported here: {NO_ANSIBLE}"),
            );
        }
        match node.class {
            ToscaNodeClass::Native(kind) => {
                drop(self.capabilities(id));
                native::read(cx, kind, &self.evaluate(id, &node.properties));
            }
            ToscaNodeClass::Marathon | ToscaNodeClass::Chronos => self.container(id, node),
            ToscaNodeClass::Runtime => self.runtime(id, node),
            ToscaNodeClass::Compute(_) => self.compute(id, node),
            ToscaNodeClass::Worker
            | ToscaNodeClass::Master
            | ToscaNodeClass::Balancer
            | ToscaNodeClass::Elastic => self.provided(id, node),
            ToscaNodeClass::Unsupported if name.is_empty() => {}
            ToscaNodeClass::Unsupported => {
                let reason = match name {
                    _ if name.starts_with("allot.") => {
                        "Allotment's types are App, Job, Function, Pool, Team, Quota and Bucket"
                    }
                    _ if name.contains("Onedata") || name.contains("Dynafed") => {
                        "there is no data federation; pass its address and token as inputs"
                    }
                    _ if name.contains("Storage")
                        || name.contains("network")
                        || name.contains("VR") =>
                    {
                        "Allotment provisions no disks or networks for virtual machines"
                    }
                    _ => NO_ANSIBLE,
                };
                cx.refuse(line, format!("{name:.200} is not supported: {reason}"));
            }
        }
    }

    /// A node's evaluated properties.
    fn properties(&self, id: &str) -> TemplateFields<'_> {
        TemplateFields::of(self.cx, "", &self.evaluate(id, &self.nodes[id].properties))
    }

    /// The evaluated properties of each of a node's capabilities, by its name.
    fn capabilities(&self, id: &str) -> TemplateFields<'_> {
        let all = self.evaluate(id, &self.nodes[id].capabilities);
        let all = all.with_children(|one| {
            TemplateFields::of(self.cx, "capabilities", one).node("properties")
        });
        TemplateFields::of(self.cx, "", &all)
    }

    fn guests(&self, id: &str) -> impl Iterator<Item = (&str, &ToscaNodeTemplate)> {
        self.guests
            .get(id)
            .into_iter()
            .flatten()
            .map(|guest| (guest.as_str(), &self.nodes[guest]))
    }
}
