//! Parameters: their sources, types and constraints.

use std::collections::BTreeMap;

use super::Scope;
use super::text::python_text;
use crate::placeholder::{self, Placeholder};
use crate::template::Severity;
use crate::template::context::{TemplateContext, is_unknown};
use crate::template::fields::TemplateFields;
use crate::template::inputs::satisfies;
use crate::template::tree::{self, TemplateMap, TemplateNode};

pub(super) const TYPES: [&str; 5] = [
    "string",
    "number",
    "boolean",
    "comma_delimited_list",
    "json",
];

/// A value as one of [`TYPES`]. `None` if it is not one.
pub(super) fn converted(
    cx: &TemplateContext,
    kind: &str,
    raw: &TemplateNode,
) -> Option<TemplateNode> {
    let (line, text) = (raw.line, raw.as_str());
    let as_text = |node: &TemplateNode| TemplateNode::text(line, python_text(cx, node));
    match (kind, text) {
        _ if is_unknown(raw) => Some(raw.clone()),
        ("string", Some(_)) => Some(as_text(raw)),
        ("comma_delimited_list", Some("")) => Some(TemplateNode::list(line, [])),
        ("comma_delimited_list", Some(text)) if !placeholder::has_secret(text) => Some(
            TemplateNode::list(line, text.split(',').map(|it| TemplateNode::text(line, it))),
        ),
        (_, Some(text)) if placeholder::has_secret(text) => {
            let value = converted(cx, kind, &TemplateNode::text(line, cx.reveal(line, text)))?;
            Some(cx.seal("derived", &value))
        }
        ("number", Some(text)) => match (text.trim().parse::<i128>(), text.trim().parse::<f64>()) {
            (Ok(whole), _) => Some(TemplateNode::plain(line, whole)),
            (_, number) => Some(TemplateNode::plain(
                line,
                format!("{:?}", number.ok().filter(|it| it.is_finite())?),
            )),
        },
        ("boolean", Some(text)) => match text.trim().to_ascii_lowercase().as_str() {
            "1" | "t" | "true" | "on" | "y" | "yes" => Some(TemplateNode::plain(line, true)),
            "0" | "f" | "false" | "off" | "n" | "no" => Some(TemplateNode::plain(line, false)),
            _ => None,
        },
        ("comma_delimited_list", None) => {
            Some(TemplateNode::list(line, raw.as_list()?.iter().map(as_text)))
        }
        ("json", Some("")) | ("json", None) => Some(raw.clone()),
        ("json", Some(text)) => {
            serde_json::from_str::<serde::de::IgnoredAny>(text).ok()?;
            Some(tree::parse(text).ok()?.0.at(line))
        }
        _ => None,
    }
}

/// The value of a nested template's parameter whose property is null.
fn empty(kind: &str, line: usize) -> TemplateNode {
    match kind {
        "number" => TemplateNode::plain(line, 0),
        "boolean" => TemplateNode::plain(line, false),
        "comma_delimited_list" => TemplateNode::list(line, []),
        "json" => TemplateNode::map(line, TemplateMap::new()),
        _ => TemplateNode::text(line, ""),
    }
}

/// The description of a constraint that a value violates. `None` if it holds.
fn violation(
    cx: &TemplateContext,
    constraint: &TemplateNode,
    value: &TemplateNode,
) -> Option<String> {
    let mut f = TemplateFields::of(cx, "constraints", constraint);
    let (description, mut rules) = (f.text("description"), Vec::new());
    f.ignore(&["custom_constraint"], "only OpenStack can check it");
    for (key, names) in [
        ("length", ["min_length", "max_length"]),
        ("range", ["greater_or_equal", "less_or_equal"]),
    ] {
        let mut bounds = f.nested(key);
        rules.extend(
            names
                .into_iter()
                .zip(["min", "max"])
                .filter_map(|(rule, bound)| Some((rule, bounds.take(bound)?))),
        );
    }
    if f.contains("modulo") {
        let mut modulo = f.nested("modulo");
        rules.push((
            "modulo",
            TemplateNode::list(f.line, ["step", "offset"].map(|key| modulo.node(key))),
        ));
    }
    rules.extend(f.take("allowed_values").map(|it| ("valid_values", it)));
    rules.extend(f.take("allowed_pattern").map(|it| ("pattern", it)));
    let revealed = value.as_str().filter(|it| placeholder::has_secret(it));
    let value = revealed.map_or_else(
        || value.clone(),
        |it| TemplateNode::text(f.line, cx.reveal(f.line, it)),
    );
    if value
        .as_str()
        .is_some_and(|it| placeholder::within(it).next().is_some())
    {
        return None;
    }
    let is_violated = rules.iter().any(|(rule, argument)| {
        let items = value.as_list().filter(|_| *rule == "valid_values");
        let holds = satisfies(
            items.unwrap_or_else(|| std::slice::from_ref(&value)),
            rule,
            argument,
        );
        if holds.is_none() {
            cx.no_effect(argument.line, "this constraint cannot be checked");
        }
        holds == Some(false)
    });
    is_violated.then(|| description.unwrap_or_else(|| constraint.json().to_string()))
}

impl Scope<'_> {
    pub(super) fn read_parameters(
        &self,
        declared: &TemplateNode,
    ) -> BTreeMap<String, TemplateNode> {
        let (cx, stack) = (self.cx, &self.cx.settings.stack);
        let name = self
            .parent
            .as_ref()
            .map_or_else(|| stack.flat(), |it| format!("{}-{}", stack.flat(), it.id));
        let pseudo = [
            ("OS::stack_id", crate::name::uuid(&name)),
            ("OS::stack_name", name),
            ("OS::project_id", stack.team().unwrap_or("admin").to_owned()),
        ];
        let pseudo = pseudo.map(|(key, value)| (key.to_owned(), TemplateNode::text(0, value)));
        let read = |(name, node): (&str, _)| {
            (
                name.to_owned(),
                cx.within(self.file(), || self.parameter(name, node)),
            )
        };
        declared.entries().map(read).chain(pseudo).collect()
    }

    /// The value that the user or the parent resource gives.
    fn given(&self, name: &str, kind: &str, has_default: bool) -> Option<TemplateNode> {
        let environment = &self.reader.environment;
        let default = || environment.defaults.get(name).cloned();
        let Some(parent) = &self.parent else {
            return self
                .cx
                .supplied_input(name)
                .or_else(|| environment.parameters.get(name).cloned())
                .or_else(default);
        };
        match parent.properties.as_map().and_then(|map| map.get(name)) {
            Some(null) if null.is_null() => {
                default().or_else(|| (!has_default).then(|| empty(kind, null.line)))
            }
            value => value.cloned().or_else(default),
        }
    }

    fn parameter(&self, name: &str, node: &TemplateNode) -> TemplateNode {
        let (cx, line) = (self.cx, node.line);
        cx.enter(&self.id(name));
        let mut f = TemplateFields::of(cx, "", node);
        f.require("type");
        let kind = f.one_of("type", &TYPES).unwrap_or("json");
        // These document the template.
        let _ = (f.node("label"), f.node("description"), f.node("tags"));
        if f.flag("immutable") == Some(true) {
            cx.no_effect(
                f.line_of("immutable"),
                "immutable: earlier inputs are not remembered, so see the plan",
            );
        }
        let (is_hidden, constraints, default) = (
            f.flag("hidden") == Some(true),
            f.node("constraints"),
            f.take("default"),
        );
        let (fix, severity) = match self.parent {
            Some(_) => (format!("set the property {name}"), Severity::Refused),
            None => (format!("pass --input {name}=VALUE"), Severity::Missing),
        };
        let Some(raw) = self.given(name, kind, default.is_some()).or(default) else {
            cx.has_missing_inputs.set(true);
            cx.report(
                severity,
                line,
                format!("this parameter has no default; {fix}"),
            );
            return TemplateNode::text(line, Placeholder::Input(name).to_string());
        };
        let description = match raw.as_str() {
            Some(text) if !is_hidden => format!("the value \"{text:.100}\""),
            _ => "the value".to_owned(),
        };
        let Some(value) = converted(cx, kind, &raw.at(line)) else {
            return cx.invalid(
                line,
                format!("{description} is not of the type {kind}; {fix}"),
            );
        };
        for constraint in constraints.items() {
            if let Some(rule) = violation(cx, constraint, &value) {
                cx.refuse(
                    line,
                    format!(
                        "{description} violates a constraint: {}; {fix}",
                        rule.trim().trim_end_matches('.')
                    ),
                );
            }
        }
        let is_sealed = placeholder::within(&value.json().to_string())
            .next()
            .is_some();
        if is_hidden && kind != "boolean" && !is_sealed {
            cx.seal(name, &value)
        } else {
            value
        }
    }
}
