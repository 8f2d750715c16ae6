//! Environment files: values for parameters, and the resource registry.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::template::context::TemplateContext;
use crate::template::fields::TemplateFields;
use crate::template::tree::{Content, TemplateNode};
use crate::template::yaml_1_1;

/// The most aliases between a type and its implementation.
const ALIASES_MAX: usize = 16;

/// What a resource's type stands for.
#[derive(Debug, Clone)]
pub(super) enum Implementation {
    Type(String),
    Template(PathBuf),
    /// A template's URL.
    Remote(String),
}

impl Implementation {
    /// `directory` is where a template's path starts.
    fn of(text: &str, directory: &Path) -> Self {
        let path = text.strip_prefix("file://").unwrap_or(text);
        match [".yaml", ".yml", ".template", ".json"]
            .iter()
            .any(|end| text.ends_with(end))
        {
            _ if path.contains("://") => Self::Remote(text.to_owned()),
            true => Self::Template(directory.join(path)),
            false => Self::Type(text.to_owned()),
        }
    }
}

/// All environment files, merged.
#[derive(Default)]
pub(super) struct Environment {
    /// For the top template.
    pub(super) parameters: BTreeMap<String, TemplateNode>,
    /// For all templates.
    pub(super) defaults: BTreeMap<String, TemplateNode>,
    /// By the pattern of a resource's name, which is empty for all, and then by type.
    registry: BTreeMap<String, BTreeMap<String, Implementation>>,
}

/// Heat's strategies `merge` and `deep_merge`.
fn merged(old: &TemplateNode, new: &TemplateNode, is_deep: bool, is_top: bool) -> TemplateNode {
    match (&old.content, &new.content) {
        (Content::Map(a), Content::Map(b)) => {
            let mut map = (**a).clone();
            for (key, value) in b.iter().filter(|(_, it)| !it.is_null()) {
                let inner = a
                    .get(key)
                    .filter(|_| is_deep)
                    .map(|it| merged(it, value, true, false));
                map.insert(key.clone(), inner.unwrap_or_else(|| value.clone()));
            }
            TemplateNode::map(new.line, map)
        }
        (Content::List(a), Content::List(b)) => {
            TemplateNode::list(new.line, a.iter().chain(b.iter()).cloned())
        }
        (Content::Text(a), Content::Text(b)) => TemplateNode::text(new.line, format!("{a}{b}")),
        (Content::Plain(a), Content::Plain(b)) if is_top => {
            match (a.parse::<f64>(), b.parse::<f64>()) {
                (Ok(a), Ok(b)) => TemplateNode::plain(new.line, a + b),
                _ => new.clone(),
            }
        }
        _ => new.clone(),
    }
}

/// The part of `text` that a `*` at the end of `pattern` stands for.
fn matched<'a>(pattern: &str, text: &'a str) -> Option<&'a str> {
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start)?.strip_suffix(end),
        None => (pattern == text).then_some(""),
    }
}

impl Environment {
    pub(super) fn read(cx: &TemplateContext) -> Self {
        let (mut environment, mut strategies) = (Self::default(), BTreeMap::new());
        for (path, root) in &cx.settings.inputs.environments {
            cx.within(Some(path.clone()), || {
                let mut f = TemplateFields::of(cx, "", &yaml_1_1::resolved(cx, root, &|_| false));
                let mut named = f.nested("parameter_merge_strategies");
                for (name, _) in root
                    .get("parameter_merge_strategies")
                    .iter()
                    .flat_map(|it| it.entries())
                {
                    strategies.extend(
                        named
                            .one_of(name, &["overwrite", "merge", "deep_merge"])
                            .map(|it| (name, it)),
                    );
                }
                let sections = [
                    ("parameters", &mut environment.parameters),
                    ("parameter_defaults", &mut environment.defaults),
                ];
                for (section, values) in sections {
                    for (name, value) in f.nested(section).rest() {
                        let strategy = strategies.get(&*name).or_else(|| strategies.get("default"));
                        let old = values
                            .get(&*name)
                            .zip(strategy.filter(|it| **it != "overwrite"));
                        let value = old.map_or_else(
                            || value.clone(),
                            |(old, it)| merged(old, &value, *it == "deep_merge", true),
                        );
                        values.insert(name.to_string(), value);
                    }
                }
                f.ignore(&["event_sinks"], "stacks send no events");
                f.ignore(
                    &["encrypted_param_names"],
                    "mark secret parameters as hidden",
                );
                let (registry, directory) =
                    (f.node("resource_registry"), path.parent().unwrap_or(path));
                environment.register(cx, "", &registry, directory);
            });
        }
        environment
    }

    fn register(
        &mut self,
        cx: &TemplateContext,
        resource: &str,
        types: &TemplateNode,
        directory: &Path,
    ) {
        let mut f = TemplateFields::of(cx, "resource_registry", types);
        f.reject(
            &["base_url"],
            "templates are not downloaded; give their local paths",
        );
        f.ignore(&["hooks"], "an apply does not pause; see its plan first");
        f.reject(
            &["restricted_actions"],
            "nothing would stop a change; see the plan before you apply",
        );
        if resource.is_empty() {
            for (pattern, types) in f.nested("resources").rest() {
                self.register(cx, &pattern, &types, directory);
            }
        }
        let known = self.registry.entry(resource.to_owned()).or_default();
        for (name, value) in types.entries() {
            if value.is_null() {
                known.remove(name);
            }
            known.extend(
                f.text(name)
                    .map(|it| (name.to_owned(), Implementation::of(&it, directory))),
            );
        }
    }

    /// The implementation of a resource's type. A template is not used for the types inside itself,
    /// so it can wrap the type that it replaces.
    pub(super) fn resolve(
        &self,
        resource: &str,
        type_name: &str,
        file: Option<&Path>,
        directory: &Path,
    ) -> Implementation {
        let mut current = Implementation::of(type_name, directory);
        for _ in 0..ALIASES_MAX {
            let Implementation::Type(name) = &current else {
                break;
            };
            let scopes = self
                .registry
                .iter()
                .rev()
                .filter(|(it, _)| it.is_empty() || matched(it, resource).is_some());
            let entries =
                scopes.flat_map(|(_, types)| types.get_key_value(name).into_iter().chain(types));
            let mut found =
                entries.filter_map(
                    |(pattern, target)| match (matched(pattern, name)?, target) {
                        (_, Implementation::Template(path)) if Some(path.as_path()) == file => None,
                        (rest, Implementation::Type(other)) => Some(other.replace('*', rest))
                            .filter(|it| it != name)
                            .map(Implementation::Type),
                        (_, other) => Some(other.clone()),
                    },
                );
            match found.next() {
                Some(next) => current = next,
                None => break,
            }
        }
        current
    }

    /// Rejects values for parameters that the top template lacks.
    pub(super) fn check_parameters(
        &self,
        cx: &TemplateContext,
        declared: &BTreeMap<String, TemplateNode>,
    ) {
        for name in self
            .parameters
            .keys()
            .filter(|it| !declared.contains_key(*it))
        {
            cx.enter("");
            cx.refuse(0, format!("the environment sets the unknown parameter {name:.100}; remove it, or move it to parameter_defaults"));
        }
    }
}
