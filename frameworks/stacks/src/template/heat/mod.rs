//! Heat's templates (HOT). Each nested template is read in place, with a scope of its own.
//!
//! - `parameters`, `environment`: the values that users give, and the resource registry.
//! - `functions`, `text`, `yaql`: the intrinsic functions.
//! - `resources`: the types and their attributes. `container`, `random`: two of them.

mod container;
mod environment;
mod functions;
mod parameters;
mod random;
mod resources;
mod text;
mod yaql;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use self::environment::Environment;
use self::resources::Instance;
use super::context::TemplateContext;
use super::fields::TemplateFields;
use super::tree::{self, TemplateNode};
use super::{Front, TEXT_LEN_MAX, code, yaml_1_1};

/// Each version, and its other name.
const VERSIONS: [(&str, &str); 11] = [
    ("2013-05-23", ""),
    ("2014-10-16", ""),
    ("2015-04-30", ""),
    ("2015-10-15", ""),
    ("2016-04-08", ""),
    ("2016-10-14", "newton"),
    ("2017-02-24", "ocata"),
    ("2017-09-01", "pike"),
    ("2018-03-02", "queens"),
    ("2018-08-31", "rocky"),
    ("2021-04-16", "wallaby"),
];

/// What all templates of a stack share.
struct HeatReader<'a> {
    cx: &'a TemplateContext,
    environment: Environment,
    /// The nested templates that were read, or why they were not.
    templates: RefCell<BTreeMap<PathBuf, Result<TemplateNode, String>>>,
}

/// The resource that a nested template stands for.
struct Parent {
    id: String,
    file: PathBuf,
    properties: TemplateNode,
    /// The values of `resource_facade`.
    facade: TemplateNode,
    depth: usize,
}

/// One use of a template.
struct Scope<'a> {
    cx: &'a TemplateContext,
    reader: &'a HeatReader<'a>,
    parent: Option<Parent>,
    /// As a date, so that versions compare as text.
    version: &'static str,
    description: Option<String>,
    parameters: BTreeMap<String, TemplateNode>,
    conditions: TemplateNode,
    resources: TemplateNode,
    outputs: TemplateNode,
    decided: RefCell<BTreeMap<String, bool>>,
    instances: RefCell<BTreeMap<String, Rc<Instance>>>,
}

pub(super) fn read(cx: &TemplateContext, root: &TemplateNode) -> Front {
    let reader = HeatReader {
        cx,
        environment: Environment::read(cx),
        templates: RefCell::default(),
    };
    let scope = Scope::new(&reader, &yaml_1_1::resolved(cx, root, &|_| false), None);
    reader.environment.check_parameters(cx, &scope.parameters);
    let outputs = scope.create();
    (scope.description, outputs)
}

impl HeatReader<'_> {
    fn template(&self, path: &Path) -> Result<TemplateNode, String> {
        let load = |path: &PathBuf| {
            let text = code::read_text(path, TEXT_LEN_MAX).map_err(|error| error.to_string())?;
            let parsed = tree::parse(&text)
                .map_err(|(line, error)| format!("{}, line {line}: {error}", path.display()));
            let (root, warnings) = parsed?;
            Ok(self.cx.within(Some(path.clone()), || {
                self.cx.enter("");
                warnings
                    .into_iter()
                    .for_each(|(line, it)| self.cx.note(line, it.to_string()));
                yaml_1_1::resolved(self.cx, &root, &|_| false)
            }))
        };
        self.templates
            .borrow_mut()
            .entry(path.to_owned())
            .or_insert_with_key(load)
            .clone()
    }
}

impl<'a> Scope<'a> {
    fn new(reader: &'a HeatReader<'a>, root: &TemplateNode, parent: Option<Parent>) -> Self {
        let cx = reader.cx;
        let mut f = TemplateFields::of(cx, "", root);
        let (line, name) = (
            f.line_of("heat_template_version"),
            f.required("heat_template_version"),
        );
        let version = VERSIONS
            .iter()
            .find(|(date, alias)| name.as_ref().is_some_and(|it| it == date || it == alias));
        let (latest, _) = VERSIONS[VERSIONS.len() - 1];
        if let Some(name) = name.filter(|_| version.is_none()) {
            cx.refuse(
                line,
                format!("the version {name:.100} is unknown; use one of Heat's, such as {latest}"),
            );
        }
        // They arrange the forms of a dashboard.
        f.node("parameter_groups");
        let description = f.text("description");
        let mut section = |name: &str| TemplateNode::map(f.line_of(name), f.nested(name).rest());
        let declared = section("parameters");
        let mut scope = Self {
            cx,
            reader,
            parent,
            version: version.map_or(latest, |(date, _)| date),
            description,
            parameters: BTreeMap::new(),
            conditions: section("conditions"),
            resources: section("resources"),
            outputs: section("outputs"),
            decided: RefCell::default(),
            instances: RefCell::default(),
        };
        scope.parameters = scope.read_parameters(&declared);
        scope
    }

    fn file(&self) -> Option<PathBuf> {
        self.parent.as_ref().map(|it| it.file.clone())
    }

    /// The name in the whole stack of one of its resources, parameters or conditions.
    fn id(&self, name: &str) -> String {
        self.parent
            .as_ref()
            .map_or_else(|| name.to_owned(), |it| format!("{}-{name}", it.id))
    }

    /// Creates all resources, and returns the outputs.
    fn create(&self) -> Vec<(String, TemplateNode)> {
        for (name, node) in self.conditions.entries() {
            self.cx.enter(&self.id(name));
            self.holds(&TemplateNode::text(node.line, name));
        }
        for (name, node) in self.resources.entries() {
            self.instance(name, node.line);
        }
        let output = |(name, node): (&str, &TemplateNode)| {
            // No resource has this name, so references add no dependencies.
            self.cx.enter(&format!("output {}", self.id(name)));
            let mut f = TemplateFields::of(self.cx, "", node);
            if !node.entries().any(|(key, _)| key == "value") {
                f.require("value");
            }
            let (_, value) = (f.node("description"), f.node("value"));
            let is_enabled = f.take("condition").is_none_or(|it| self.holds(&it));
            (
                name.to_owned(),
                if is_enabled {
                    self.evaluate(&value)
                } else {
                    TemplateNode::default()
                },
            )
        };
        self.outputs.entries().map(output).collect()
    }
}
