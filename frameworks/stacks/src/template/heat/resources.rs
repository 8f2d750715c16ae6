//! What each resource type becomes, and the attributes of the result.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::environment::Implementation;
use super::functions::select;
use super::parameters::{TYPES, converted};
use super::text::replace_in_tree;
use super::{Parent, Scope, container, random};
use crate::StackResourceKind;
use crate::template::context::{TemplateContext, is_unknown, unknown};
use crate::template::fields::TemplateFields;
use crate::template::tree::{TemplateMap, TemplateNode};
use crate::template::{RESOURCES_MAX, native};

/// Of templates and groups. Heat's default is 5.
const DEPTH_MAX: usize = 10;
const USE_A_POOL: &str = "Allotment provisions no servers, networks or volumes; deploy this template with Heat itself (`openstack stack create`). For machines that run Allotment, give Heat our packaging/heat/cluster.yaml, or use an Allot::Pool with the provider openstack";
const MACHINE_SERVICES: [&str; 6] = [
    "OS::Nova::",
    "OS::Neutron::",
    "OS::Cinder::",
    "OS::Manila::",
    "OS::Octavia::",
    "AWS::EC2::",
];
/// Parts of the names of Heat's own types that only configure or scale servers.
const MACHINE_HELPERS: [&str; 8] = [
    "Config",
    "Deploy",
    "Software",
    "Mime",
    "WaitCondition",
    "Scaling",
    "InstanceGroup",
    "SwiftSignal",
];

/// A resource that was read.
pub(super) enum Instance {
    /// It was rejected.
    Unknown,
    /// Its condition is false, or its type is `OS::Heat::None`.
    Absent,
    /// With its name in the cluster.
    Native(StackResourceKind, String),
    /// With the id of its app, and its own name.
    Container(String, String),
    /// With the value of `get_resource`, and its attribute `value`.
    Value(TemplateNode, TemplateNode),
    Group {
        id: String,
        members: Vec<(String, Rc<Self>)>,
        removed: Vec<String>,
    },
    Nested {
        id: String,
        outputs: TemplateMap,
        members: BTreeMap<String, Rc<Self>>,
    },
}

/// The evaluated parts of a resource that its type may use.
struct Definition<'a> {
    /// Its name in its template.
    name: &'a str,
    type_name: &'a str,
    properties: TemplateNode,
    facade: TemplateNode,
    depth: usize,
}

fn map_of<'a>(
    line: usize,
    entries: impl IntoIterator<Item = (&'a str, TemplateNode)>,
) -> TemplateNode {
    TemplateNode::map(
        line,
        entries
            .into_iter()
            .map(|(key, value)| (key.into(), value))
            .collect(),
    )
}

/// The vertex that waits for all parts of a group or nested template.
fn end_of(id: &str) -> String {
    format!("{id} and its parts")
}

/// Makes the current subject wait for a resource.
fn wait_for(cx: &TemplateContext, id: &str) {
    cx.depend_on(id);
    cx.depend_on(&end_of(id));
}

fn close(cx: &TemplateContext, id: &str, line: usize, parts: impl Iterator<Item = String>) {
    cx.declare(&end_of(id), line);
    parts.for_each(|part| wait_for(cx, &part));
}

fn unsupported(type_name: &str) -> &'static str {
    let is_helper = type_name.starts_with("OS::Heat::")
        && MACHINE_HELPERS.iter().any(|it| type_name.contains(it));
    match type_name.split("::").next() {
        _ if is_helper || MACHINE_SERVICES.iter().any(|it| type_name.starts_with(it)) => USE_A_POOL,
        Some("Allot") => "Allotment's types are App, Job, Function, Pool, Team, Quota and Bucket",
        Some("OS" | "AWS") => {
            "Allotment does not have this service; run an equivalent as an Allot::App"
        }
        _ => "no environment maps it to a type or template; pass one with --environment",
    }
}

impl Instance {
    /// The value of `get_resource`.
    pub(super) fn reference(&self, line: usize) -> TemplateNode {
        match self {
            Self::Unknown => unknown(line),
            Self::Absent => TemplateNode::default(),
            Self::Value(reference, _) => reference.clone(),
            Self::Nested { outputs, .. } if outputs.contains_key("OS::stack_id") => {
                outputs["OS::stack_id"].clone()
            }
            Self::Native(_, name) | Self::Container(name, _) => TemplateNode::text(line, name),
            Self::Group { id, .. } | Self::Nested { id, .. } => {
                TemplateNode::text(line, crate::name::uuid(id))
            }
        }
    }

    fn attribute_names(&self) -> Vec<&str> {
        match self {
            Self::Unknown | Self::Absent => Vec::new(),
            Self::Native(kind, _) => native::attribute_names(*kind).to_vec(),
            Self::Container(..) => vec!["name", "addresses"],
            Self::Value(..) => vec!["value"],
            Self::Group { .. } => vec!["refs", "refs_map", "removed_rsrc_list"],
            Self::Nested { outputs, .. } => outputs.keys().map(|it| &**it).collect(),
        }
    }

    /// The value of `get_attr`. `path` starts with the attribute, and is empty for all of them.
    pub(super) fn attribute(
        &self,
        cx: &TemplateContext,
        path: &[TemplateNode],
        line: usize,
    ) -> TemplateNode {
        let text = |text: &str| TemplateNode::text(line, text);
        let (key, rest) = match (self, path.split_first()) {
            (Self::Unknown | Self::Absent, _) => return self.reference(line),
            (_, Some((key, rest))) => (key.as_str().unwrap_or_default(), rest),
            (_, None) => {
                return map_of(
                    line,
                    self.attribute_names()
                        .into_iter()
                        .map(|it| (it, self.attribute(cx, &[text(it)], line))),
                );
            }
        };
        if let Some(target) = key.strip_prefix("resource.") {
            let (name, inner) = target
                .split_once('.')
                .map_or((target, None), |(name, it)| (name, Some(text(it))));
            let member = match self {
                Self::Group { members, .. } => {
                    members.iter().find(|(it, _)| it == name).map(|(_, it)| it)
                }
                Self::Nested { members, .. } => members.get(name),
                _ => None,
            };
            return match (
                member,
                Vec::from_iter(inner.into_iter().chain(rest.iter().cloned())),
            ) {
                (Some(member), path) if path.is_empty() => member.reference(line),
                (Some(member), path) => member.attribute(cx, &path, line),
                (None, _) => cx.invalid(
                    line,
                    format!("it has no member {name:.100}; check the name or the count"),
                ),
            };
        }
        let value = match (self, key) {
            (Self::Native(kind, name), _) => {
                native::attribute(cx, *kind, name, key).map(|it| text(&it))
            }
            (Self::Container(_, name), "name") => Some(text(name)),
            (Self::Container(app, _), "addresses") => {
                Some(container::addresses(cx, app, rest.first(), line))
            }
            (Self::Value(_, value), "value") => Some(value.clone()),
            (Self::Nested { outputs, .. }, _) => outputs.get(key).cloned(),
            (
                Self::Group {
                    members, removed, ..
                },
                _,
            ) => {
                let each = |path: &[TemplateNode]| {
                    let value = |it: &Self| {
                        if path.is_empty() {
                            it.reference(line)
                        } else {
                            it.attribute(cx, path, line)
                        }
                    };
                    let all = members.iter().map(|(name, it)| (name.as_str(), value(it)));
                    Vec::from_iter(all.take_while(|(_, it)| cx.afford(line, it.weight)))
                };
                let list =
                    |path| TemplateNode::list(line, each(path).into_iter().map(|(_, it)| it));
                Some(match key {
                    "refs" => list(&[]),
                    "refs_map" => map_of(line, each(&[])),
                    "removed_rsrc_list" => {
                        TemplateNode::list(line, removed.iter().map(|it| text(it)))
                    }
                    "attributes" => return map_of(line, each(rest)),
                    _ => return list(path),
                })
            }
            _ => None,
        };
        match value {
            Some(value) => select(&value, rest).unwrap_or_default(),
            None => cx.invalid(
                line,
                format!(
                    "the resource has no attribute {key:.100}; it has {:.500}",
                    self.attribute_names().join(", ")
                ),
            ),
        }
    }
}

impl Scope<'_> {
    /// A resource that the current subject refers to, and therefore waits for.
    pub(super) fn referenced(&self, name: &str, line: usize) -> Rc<Instance> {
        let instance = self.instance(name, line);
        if !matches!(*instance, Instance::Unknown) {
            wait_for(self.cx, &self.id(name));
        }
        instance
    }

    /// Reads a resource once, when it is first needed.
    pub(super) fn instance(&self, name: &str, line: usize) -> Rc<Instance> {
        let cx = self.cx;
        let known = || self.instances.borrow().get(name).cloned();
        match self.resources.get(name) {
            None => cx.refuse(
                line,
                format!("unknown resource \"{name:.100}\"; check its spelling"),
            ),
            Some(_) if known().is_some() => {}
            Some(node) => drop(cx.guarded(self.id(name), line, || {
                let instance = cx.within(self.file(), || self.declare(name, node));
                self.instances
                    .borrow_mut()
                    .insert(name.to_owned(), Rc::new(instance));
                TemplateNode::default()
            })),
        }
        known().unwrap_or_else(|| Rc::new(Instance::Unknown))
    }

    /// Makes `id` the subject. It starts when `parent` does.
    fn begin(&self, id: &str, parent: Option<&str>, line: usize) -> bool {
        let cx = self.cx;
        let (is_taken, n_known) = (cx.lines.borrow().contains_key(id), cx.lines.borrow().len());
        if n_known > 4 * RESOURCES_MAX {
            cx.enter("");
            cx.within(None, || cx.refuse(0, format!("the groups and nested templates have too many members; a stack has at most {RESOURCES_MAX} resources")));
            return false;
        }
        cx.declare(id, line);
        if is_taken {
            cx.refuse(
                line,
                "a member of a group or nested template has this name too; rename one",
            );
        }
        parent.into_iter().for_each(|parent| cx.depend_on(parent));
        !is_taken
    }

    fn declare(&self, name: &str, node: &TemplateNode) -> Instance {
        let (cx, line, id) = (self.cx, node.line, self.id(name));
        if !self.begin(&id, self.parent.as_ref().map(|it| it.id.as_str()), line) {
            return Instance::Unknown;
        }
        let mut f = TemplateFields::of(cx, "", node);
        let type_name = f.required("type");
        if !f.take("condition").is_none_or(|it| self.holds(&it)) {
            f.rest();
            cx.no_effect(line, "its condition is false");
            return Instance::Absent;
        }
        f.node("description");
        f.reject(
            &["external_id"],
            "it names a resource of OpenStack; remove it",
        );
        for other in f.texts("depends_on") {
            match self.resources.get(&other) {
                Some(_) => wait_for(cx, &self.id(&other)),
                None => cx.refuse(
                    line,
                    format!(
                        "depends_on names the unknown resource \"{other:.100}\"; check its spelling"
                    ),
                ),
            }
        }
        let [properties, metadata, update_policy, deletion_policy] =
            ["properties", "metadata", "update_policy", "deletion_policy"].map(|key| f.node(key));
        let Some(type_name) = type_name else {
            return Instance::Unknown;
        };
        // The details of a rejected resource would only hide the reason.
        if let Implementation::Type(known) = self.implementation(name, &type_name)
            && !is_supported(&known)
        {
            cx.refuse(
                line,
                format!("{known:.100} is not supported: {}", unsupported(&known)),
            );
            return Instance::Unknown;
        }
        let facade = [
            ("metadata", metadata),
            ("update_policy", update_policy),
            ("deletion_policy", deletion_policy),
        ];
        let facade = map_of(
            line,
            facade.map(|(key, value)| (key, self.evaluate(&value))),
        );
        let (properties, is_retained) = (
            self.evaluate(&properties).at(line),
            match facade.get_str("deletion_policy") {
                None | Some("Delete" | "delete") => false,
                Some("Retain" | "retain") => true,
                Some(other) => {
                    cx.refuse(
                        line,
                        format!("deletion_policy is \"{other:.100}\"; use Delete or Retain"),
                    );
                    false
                }
            },
        );
        let (n_before, depth) = (
            cx.resources.borrow().len(),
            self.parent.as_ref().map_or(0, |it| it.depth),
        );
        let instance = self.build(
            &id,
            Definition {
                name,
                type_name: &type_name,
                properties,
                facade,
                depth,
            },
        );
        cx.resources.borrow_mut()[n_before..]
            .iter_mut()
            .for_each(|it| it.retain |= is_retained);
        instance
    }

    fn implementation(&self, name: &str, type_name: &str) -> Implementation {
        let file = self.parent.as_ref().map(|it| it.file.as_path());
        let directory = file
            .and_then(Path::parent)
            .unwrap_or(&self.cx.settings.directory);
        self.reader
            .environment
            .resolve(name, type_name, file, directory)
    }

    /// Creates the current subject.
    fn build(&self, id: &str, definition: Definition<'_>) -> Instance {
        let (cx, properties) = (self.cx, &definition.properties);
        let (line, f) = (properties.line, || TemplateFields::of(cx, "", properties));
        let type_name = match self.implementation(definition.name, definition.type_name) {
            _ if definition.depth >= DEPTH_MAX => {
                cx.refuse(
                    line,
                    format!(
                        "templates and groups are nested more than {DEPTH_MAX} deep; flatten them"
                    ),
                );
                return Instance::Unknown;
            }
            Implementation::Template(file) => return self.nested(id, file, definition),
            Implementation::Remote(url) => {
                cx.refuse(
                    line,
                    format!("the template is at {url:.200}; download it, and give its local path"),
                );
                return Instance::Unknown;
            }
            Implementation::Type(name) => name,
        };
        for key in ["metadata", "update_policy"] {
            definition.facade.get(key).inspect(|it| {
                cx.no_effect(
                    it.line,
                    format!("{key}: only a nested template can read it"),
                )
            });
        }
        match type_name.as_str() {
            "OS::Heat::None" => Instance::Absent,
            "OS::Heat::RandomString" => {
                let value = random::string(cx, id, properties);
                Instance::Value(value.clone(), value)
            }
            "OS::Heat::ResourceGroup" => self.group(id, f(), definition.depth),
            "OS::Heat::Value" => {
                let mut f = f();
                let (kind, raw) = (f.one_of("type", &TYPES), f.node("value"));
                // Heat checks the type, and converts nothing.
                if let Some(kind) =
                    kind.filter(|it| !raw.is_null() && converted(cx, it, &raw).is_none())
                {
                    cx.refuse(raw.line, format!("value is not of the type {kind}"));
                }
                Instance::Value(
                    TemplateNode::text(line, cx.settings.stack.derive(id, 255)),
                    raw,
                )
            }
            "OS::Zun::Container" => container::create(cx, id, f()),
            other => match other.strip_prefix("Allot::").and_then(native::kind) {
                Some(kind) => {
                    native::read(cx, kind, properties);
                    Instance::Native(
                        kind,
                        native::name(cx, kind, id, properties.get(native::name_key(kind))),
                    )
                }
                None => {
                    cx.refuse(
                        line,
                        format!("{other:.100} is not supported: {}", unsupported(other)),
                    );
                    Instance::Unknown
                }
            },
        }
    }

    fn group(&self, id: &str, mut f: TemplateFields<'_>, depth: usize) -> Instance {
        let (cx, line) = (self.cx, f.line);
        let (count, variable) = (
            f.integer("count").unwrap_or(1),
            f.text("index_var").unwrap_or_else(|| "%index%".to_owned()),
        );
        f.ignore(
            &["removal_policies_mode"],
            "only the current removal_policies count",
        );
        let policies = f.node("removal_policies");
        let listed = policies
            .items()
            .iter()
            .flat_map(|it| TemplateFields::of(cx, "removal_policies", it).texts("resource_list"));
        let removed = BTreeSet::from_iter(listed);
        for name in removed.iter().filter(|it| it.parse::<u32>().is_err()) {
            cx.refuse(
                policies.line,
                format!("resource_list has \"{name:.100}\"; use the member's index"),
            );
        }
        f.require("resource_def");
        let mut member = f.nested("resource_def");
        let (type_name, properties) = (member.text("type"), member.node("properties"));
        let facade = map_of(
            line,
            ["metadata", "update_policy", "deletion_policy"].map(|key| (key, member.node(key))),
        );
        let Some(type_name) = type_name.filter(|it| !is_unknown(&TemplateNode::text(0, it))) else {
            member.require("type");
            return Instance::Unknown;
        };
        // One error stands for all members.
        if let Implementation::Type(known) = self.implementation("", &type_name)
            && !is_supported(&known)
        {
            cx.refuse(
                member.line,
                format!("{known:.100} is not supported: {}", unsupported(&known)),
            );
            return Instance::Unknown;
        }
        let names = (0_u64..)
            .map(|index| index.to_string())
            .filter(|it| !removed.contains(it));
        let build = |name: String| {
            let member_id = format!("{id}-{name}");
            (cx.afford(line, properties.weight) && self.begin(&member_id, Some(id), line)).then(
                || {
                    let properties = replace_in_tree(cx, &properties, (&variable, &name), false);
                    let definition = Definition {
                        name: &name,
                        type_name: &type_name,
                        properties,
                        facade: facade.clone(),
                        depth: depth + 1,
                    };
                    let instance = Rc::new(self.build(&member_id, definition));
                    (name, instance)
                },
            )
        };
        let members = Vec::from_iter(names.take(count as usize).map_while(build));
        close(
            cx,
            id,
            line,
            members.iter().map(|(name, _)| format!("{id}-{name}")),
        );
        Instance::Group {
            id: id.to_owned(),
            members,
            removed: removed.into_iter().collect(),
        }
    }

    fn nested(&self, id: &str, file: PathBuf, definition: Definition<'_>) -> Instance {
        let Definition {
            properties,
            facade,
            depth,
            ..
        } = definition;
        let (cx, line) = (self.cx, properties.line);
        let root = match self.reader.template(&file) {
            Ok(root) if cx.afford(line, root.weight) => root,
            Ok(_) => return Instance::Unknown,
            Err(reason) => {
                cx.refuse(line, reason);
                return Instance::Unknown;
            }
        };
        // Dropping it rejects the properties that are no parameters.
        let mut given = TemplateFields::of(cx, "", &properties);
        for (name, _) in root.get("parameters").iter().flat_map(|it| it.entries()) {
            given.node(name);
        }
        drop(given);
        cx.within(Some(file.clone()), || {
            let parent = Parent {
                id: id.to_owned(),
                file,
                properties,
                facade,
                depth: depth + 1,
            };
            let scope = Scope::new(self.reader, &root, Some(parent));
            let outputs = scope
                .create()
                .into_iter()
                .map(|(name, value)| (name.into(), value))
                .collect();
            close(
                cx,
                id,
                line,
                scope.resources.entries().map(|(name, _)| scope.id(name)),
            );
            Instance::Nested {
                id: id.to_owned(),
                outputs,
                members: scope.instances.take(),
            }
        })
    }
}

fn is_supported(type_name: &str) -> bool {
    let own = [
        "OS::Heat::None",
        "OS::Heat::RandomString",
        "OS::Heat::ResourceGroup",
        "OS::Heat::Value",
        "OS::Zun::Container",
    ];
    own.contains(&type_name)
        || type_name
            .strip_prefix("Allot::")
            .and_then(native::kind)
            .is_some()
}
