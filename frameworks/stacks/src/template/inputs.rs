//! The values of a template's inputs: given, default or missing, and checked.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::Severity;
use super::context::TemplateContext;
use super::fields::mib;
use super::tree::{self, TemplateNode, TemplateYamlError};
use crate::placeholder::Placeholder;

/// The values that the user gave.
#[derive(Clone, Default)]
pub struct TemplateInputs {
    values: BTreeMap<String, TemplateNode>,
    /// Heat's environment files.
    pub(super) environments: Vec<(PathBuf, TemplateNode)>,
}

impl std::fmt::Debug for TemplateInputs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.values.keys()).finish()
    }
}

/// Why an inputs file is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InputsFileError {
    /// The YAML is invalid or ambiguous.
    #[error("line {line}: {error}")]
    Yaml {
        /// The line in the file.
        line: usize,
        /// The cause.
        error: TemplateYamlError,
    },
    /// A list item lacks `ParameterKey` or `ParameterValue`.
    #[error("line {line}: write each input as `NAME: VALUE`")]
    InvalidItem {
        /// The line in the file.
        line: usize,
    },
}

impl TemplateInputs {
    /// Sets one input. A list or a map is written in YAML.
    pub fn set(&mut self, name: &str, value: &str) {
        self.values
            .insert(name.to_owned(), TemplateNode::text(0, value));
    }

    /// Adds those of a file: a map, or CloudFormation's list of `ParameterKey` and `ParameterValue`.
    ///
    /// # Errors
    /// The file is invalid. The error contains none of its values.
    pub fn read(&mut self, text: &str) -> Result<(), InputsFileError> {
        let at_line = |(line, error)| InputsFileError::Yaml { line, error };
        let (root, warnings) = tree::parse(text).map_err(at_line)?;
        warnings.into_iter().map(at_line).try_for_each(Err)?;
        if root.as_map().is_some() {
            self.values.extend(
                root.entries()
                    .map(|(name, value)| (name.to_owned(), value.clone())),
            );
            return Ok(());
        }
        for item in root.items() {
            let pair = item.get_str("ParameterKey").zip(item.get("ParameterValue"));
            let (name, value) = pair.ok_or(InputsFileError::InvalidItem { line: item.line })?;
            self.values.insert(name.to_owned(), value.clone());
        }
        Ok(())
    }

    /// Adds an environment file of Heat. Its relative paths start at `path`.
    ///
    /// # Errors
    /// It is not valid YAML.
    pub fn add_environment(&mut self, path: PathBuf, text: &str) -> Result<(), InputsFileError> {
        let at_line = |(line, error)| InputsFileError::Yaml { line, error };
        let (root, warnings) = tree::parse(text).map_err(at_line)?;
        warnings.into_iter().map(at_line).try_for_each(Err)?;
        self.environments.push((path, root));
        Ok(())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.values.keys()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemplateInputType {
    Text,
    Integer,
    Number,
    Flag,
    Size,
    /// CloudFormation's list: texts with commas between them.
    Commas,
    /// A list, a map or a data type.
    Structure,
}

/// A constraint, by TOSCA's name, and its argument.
pub(super) type InputConstraint = (String, TemplateNode);

pub(super) struct TemplateInput<'a> {
    pub(super) name: &'a str,
    pub(super) line: usize,
    pub(super) kind: TemplateInputType,
    pub(super) default: Option<TemplateNode>,
    pub(super) is_required: bool,
    pub(super) is_secret: bool,
    pub(super) rules: Vec<InputConstraint>,
}

impl TemplateContext {
    /// The value that the user supplied for this name.
    pub(super) fn supplied_input(&self, name: &str) -> Option<TemplateNode> {
        self.requested_inputs.borrow_mut().insert(name.to_owned());
        let value = self.settings.inputs.values.get(name)?;
        if let Some(reason) = value.as_str().and_then(crate::placeholder::reserved) {
            return Some(self.invalid(0, reason));
        }
        Some(value).filter(|value| !value.is_null()).cloned()
    }
}

impl TemplateInput<'_> {
    pub(super) fn value(&self, cx: &TemplateContext) -> TemplateNode {
        let (name, line) = (self.name, self.line);
        let supplied = cx.supplied_input(name);
        let is_given = supplied.is_some();
        let Some(raw) = supplied.or_else(|| self.default.clone()) else {
            if !self.is_required {
                return TemplateNode::default();
            }
            cx.has_missing_inputs.set(true);
            cx.report(
                Severity::Missing,
                line,
                format!("this input has no default; pass --input {name}=VALUE"),
            );
            return TemplateNode::text(line, Placeholder::Input(name).to_string());
        };
        let description = match raw.as_str() {
            Some(text) if !self.is_secret => format!("the value \"{text:.100}\""),
            _ => "the value".to_owned(),
        };
        let value = match self.typed(&raw) {
            Ok(value) => value,
            Err(wanted) => {
                return cx.invalid(
                    line,
                    format!("{description} is not {wanted}; pass --input {name}=VALUE"),
                );
            }
        };
        for (rule, argument) in &self.rules {
            let items = if self.kind == TemplateInputType::Commas {
                value.items()
            } else {
                std::slice::from_ref(&value)
            };
            match satisfies(items, rule, argument) {
                Some(true) => {}
                Some(false) => {
                    // A default is often a reminder to pass a value.
                    let severity = if is_given {
                        Severity::Refused
                    } else {
                        Severity::Missing
                    };
                    let allowed = if self.is_secret {
                        String::new()
                    } else {
                        format!(" {}", argument.json())
                    };
                    cx.report(
                        severity,
                        line,
                        format!(
                            "{description} violates {rule}{allowed}; pass --input {name}=VALUE"
                        ),
                    );
                }
                None => cx.no_effect(
                    argument.line,
                    format!("the constraint {rule} cannot be checked"),
                ),
            }
        }
        if self.is_secret {
            cx.seal(name, &value)
        } else {
            value
        }
    }

    fn typed(&self, raw: &TemplateNode) -> Result<TemplateNode, &'static str> {
        let line = self.line;
        let checked = |is_valid: fn(&str) -> bool| {
            raw.as_str()
                .map(str::trim)
                .filter(|text| is_valid(text))
                .map(|text| TemplateNode::plain(line, text))
        };
        match (self.kind, raw.as_str()) {
            (TemplateInputType::Text, text) => text
                .map(|text| TemplateNode::text(line, text))
                .ok_or("a text"),
            (TemplateInputType::Integer, _) => {
                checked(|text| text.parse::<i64>().is_ok()).ok_or("a whole number")
            }
            (TemplateInputType::Number, _) => {
                checked(|text| text.parse().is_ok_and(f64::is_finite)).ok_or("a number")
            }
            (TemplateInputType::Size, _) => {
                checked(|text| mib(text).is_some()).ok_or("a size such as 2 GB")
            }
            (TemplateInputType::Flag, _) => raw
                .as_flag()
                .map(|flag| TemplateNode::plain(line, flag))
                .ok_or("true or false"),
            (TemplateInputType::Commas, Some(text)) => Ok(TemplateNode::list(
                line,
                text.split(',')
                    .map(|item| TemplateNode::text(line, item.trim())),
            )),
            (TemplateInputType::Structure, Some(text))
                if text.trim_start().starts_with(['[', '{']) =>
            {
                tree::parse(text)
                    .map(|(root, _)| root)
                    .map_err(|_| "valid YAML")
            }
            (TemplateInputType::Commas | TemplateInputType::Structure, _) => Ok(raw.clone()),
        }
    }
}

/// Whether all values satisfy a rule; `None` if that cannot be determined.
pub(super) fn satisfies(
    values: &[TemplateNode],
    rule: &str,
    argument: &TemplateNode,
) -> Option<bool> {
    let amount = |node: &TemplateNode| {
        node.as_str()
            .and_then(|text| text.parse().ok().or_else(|| mib(text)))
    };
    let same = |a: &TemplateNode, b: &TemplateNode| {
        let is_typed = matches!(a.content, tree::Content::Plain(_));
        a.json() == b.json()
            || (a.as_str().is_some() && a.as_str() == b.as_str())
            || (is_typed && amount(a).is_some() && amount(a) == amount(b))
            || (is_typed && a.as_flag().is_some() && a.as_flag() == b.as_flag())
    };
    let pattern = match rule {
        "pattern" => Some(regex::Regex::new(&format!("^(?:{})$", argument.as_str()?)).ok()?),
        _ => None,
    };
    // Bounds the comparisons of a long list with a long list.
    if values.len().saturating_mul(argument.weight) > 1 << 24 {
        return None;
    }
    let one = |value: &TemplateNode| {
        let len = value.as_str().map_or_else(
            || {
                value
                    .as_map()
                    .map_or_else(|| value.items().len(), tree::TemplateMap::len)
            },
            |text| text.chars().count(),
        );
        let bound = || argument.as_str()?.parse::<usize>().ok();
        Some(match (rule, argument.items()) {
            ("valid_values" | "equal", allowed) => allowed.iter().any(|other| same(value, other)),
            ("greater_than", _) => amount(value)? > amount(argument)?,
            ("greater_or_equal", _) => amount(value)? >= amount(argument)?,
            ("less_than", _) => amount(value)? < amount(argument)?,
            ("less_or_equal", _) => amount(value)? <= amount(argument)?,
            ("in_range", [least, most]) => {
                (amount(least)?..=amount(most).unwrap_or(f64::MAX)).contains(&amount(value)?)
            }
            ("modulo", [step, offset]) => (amount(value)? - amount(offset)?) % amount(step)? == 0.0,
            ("length", _) => len == bound()?,
            ("min_length", _) => len >= bound()?,
            ("max_length", _) => len <= bound()?,
            _ => pattern.as_ref()?.is_match(value.as_str()?),
        })
    };
    values
        .iter()
        .try_fold(true, |all, value| Some(all && one(value)?))
}
