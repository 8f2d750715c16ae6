//! YAML and JSON as a tree with line numbers. Aliases share their nodes, and their total is bounded.

use std::collections::BTreeMap;
use std::rc::Rc;

use granit_parser::{Event, Parser, ScalarStyle, Tag};
use indexmap::IndexMap;
use serde_json::Value;

const DEPTH_MAX: usize = 64;
/// The most that a document may weigh with its aliases expanded.
const WEIGHT_MAX: usize = 32 << 20;
/// Bounds the time that [`with_quoted_hyphens`] takes.
const REREAD_LEN_MAX: usize = 16 << 20;
/// The weight of a node without its text: about its size in memory.
pub(super) const NODE_WEIGHT: usize = 32;

pub(super) type TemplateMap = IndexMap<Rc<str>, TemplateNode>;
/// A line number and the error or warning for that line.
pub(super) type Remark = (usize, TemplateYamlError);

/// An error or a warning about a YAML or JSON document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TemplateYamlError {
    /// The parser rejected the text.
    #[error(
        "invalid YAML or JSON in column {column}: {detail}{}",
        no_break_space_hint(*no_break_space_line)
    )]
    Syntax {
        /// The column, counted from 1.
        column: usize,
        /// The parser's message.
        detail: String,
        /// The first line with a no-break space, which is a likely cause.
        no_break_space_line: Option<usize>,
    },
    /// A map has the same key twice.
    #[error("the key {key:.100} repeats line {first_line}, and replaces it")]
    RepeatedKey {
        /// The key.
        key: String,
        /// The line of its earlier occurrence.
        first_line: usize,
    },
    /// A key is not a scalar.
    #[error("a key must be text; quote a value that starts with `{{{{`")]
    KeyNotText,
    /// The value of a merge key is not a map.
    #[error("`<<` merges only maps")]
    MergeNotMap,
    /// Values are nested too deeply.
    #[error("values are nested more than {DEPTH_MAX} deep; flatten them")]
    TooDeep,
    /// A scalar could be mistaken for a placeholder.
    #[error("{reason}")]
    ReservedText {
        /// The explanation from the placeholder syntax check.
        reason: String,
    },
    /// An alias is inside the value that it refers to.
    #[error("an alias refers to the value that contains it; remove it")]
    RecursiveAlias,
    /// The expanded document is too large.
    #[error(
        "with its YAML aliases expanded, the template exceeds {} MiB; use fewer aliases, or \
         split it",
        WEIGHT_MAX >> 20
    )]
    TooLarge,
    /// The file has more than one document.
    #[error("the file has a second YAML document; keep one")]
    SecondDocument,
}

fn no_break_space_hint(line: Option<usize>) -> String {
    let hint =
        |line| format!("; line {line} has a no-break space, which YAML does not treat as a space");
    line.map(hint).unwrap_or_default()
}

#[derive(Debug, Clone, Default)]
pub(super) enum Content {
    #[default]
    Null,
    /// Without quotes, so it may be a number or a boolean. It keeps its spelling, as in `16.10`.
    Plain(Rc<str>),
    Text(Rc<str>),
    List(Rc<[TemplateNode]>),
    Map(Rc<TemplateMap>),
}

#[derive(Debug, Clone, Default)]
pub(super) struct TemplateNode {
    /// In a map, the line of its key.
    pub(super) line: usize,
    pub(super) content: Content,
    /// Its size with all aliases expanded.
    pub(super) weight: usize,
    depth: usize,
}

impl TemplateNode {
    pub(super) fn new(line: usize, content: Content) -> Self {
        let add = |(weight, depth): (usize, usize), (key, child): (usize, &Self)| {
            (
                weight.saturating_add(key + child.weight),
                depth.max(child.depth + 1),
            )
        };
        let (weight, depth) = match &content {
            Content::Null => (0, 0),
            Content::Plain(text) | Content::Text(text) => (text.len(), 0),
            Content::List(items) => items.iter().map(|item| (0, item)).fold((0, 0), add),
            Content::Map(map) => map
                .iter()
                .map(|(key, item)| (key.len(), item))
                .fold((0, 0), add),
        };
        Self {
            line,
            content,
            weight: weight.saturating_add(NODE_WEIGHT),
            depth,
        }
    }

    pub(super) fn text(line: usize, text: impl AsRef<str>) -> Self {
        Self::new(line, Content::Text(text.as_ref().into()))
    }

    pub(super) fn plain(line: usize, value: impl ToString) -> Self {
        Self::new(line, Content::Plain(value.to_string().into()))
    }

    pub(super) fn list(line: usize, items: impl IntoIterator<Item = Self>) -> Self {
        Self::new(line, Content::List(items.into_iter().collect()))
    }

    pub(super) fn map(line: usize, map: TemplateMap) -> Self {
        Self::new(line, Content::Map(Rc::new(map)))
    }

    pub(super) fn at(self, line: usize) -> Self {
        Self { line, ..self }
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.content, Content::Null)
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        match &self.content {
            Content::Plain(text) | Content::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Also with YAML 1.1's words, which templates use.
    pub(super) fn as_flag(&self) -> Option<bool> {
        match self.as_str()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Some(true),
            "false" | "no" | "off" => Some(false),
            _ => None,
        }
    }

    pub(super) fn as_list(&self) -> Option<&[Self]> {
        match &self.content {
            Content::List(items) => Some(items),
            _ => None,
        }
    }

    pub(super) fn as_map(&self) -> Option<&TemplateMap> {
        match &self.content {
            Content::Map(map) => Some(map),
            _ => None,
        }
    }

    /// The items of a list. Anything else but null is one item.
    pub(super) fn items(&self) -> &[Self] {
        match &self.content {
            Content::Null => &[],
            Content::List(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        self.as_map()
            .into_iter()
            .flatten()
            .map(|(key, value)| (&**key, value))
    }

    /// The entry of a map that has only one, as a function call has.
    pub(super) fn only_entry(&self) -> Option<(&str, &Self)> {
        self.as_map().filter(|map| map.len() == 1)?;
        self.entries().next()
    }

    /// The entry of a map, unless it is null.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.as_map()?.get(key).filter(|value| !value.is_null())
    }

    pub(super) fn get_str(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// With each child replaced. An item that becomes null leaves its list.
    pub(super) fn with_children(&self, change: impl Fn(&Self) -> Self) -> Self {
        match &self.content {
            Content::List(items) => Self::list(
                self.line,
                items.iter().map(change).filter(|item| !item.is_null()),
            ),
            Content::Map(map) => {
                let entries = map.iter().map(|(key, value)| (key.clone(), change(value)));
                Self::map(self.line, entries.collect())
            }
            _ => self.clone(),
        }
    }

    /// As JSON, without the null entries of maps.
    pub(super) fn json(&self) -> Value {
        match &self.content {
            Content::Null => Value::Null,
            Content::Text(text) => (**text).into(),
            Content::Plain(text) => match &**text {
                "true" | "True" | "TRUE" => true.into(),
                "false" | "False" | "FALSE" => false.into(),
                text => text.parse().map_or_else(|_| text.into(), Value::Number),
            },
            Content::List(items) => items.iter().map(Self::json).collect(),
            Content::Map(_) => {
                let entries = self.entries().filter(|(_, value)| !value.is_null());
                entries.map(|(key, value)| (key, value.json())).collect()
            }
        }
    }
}

/// A list or map whose end has not been read. A map's keys and values alternate.
struct OpenCollection {
    line: usize,
    is_map: bool,
    anchor: usize,
    function: Option<String>,
    children: Vec<TemplateNode>,
}

/// The function that a tag such as `!Ref` or `!Sub` abbreviates.
fn function(tag: Option<&Tag>) -> Option<String> {
    let name = tag.filter(|tag| tag.handle() == "!")?.suffix();
    match name {
        "" => None,
        "Ref" | "Condition" => Some(name.to_owned()),
        _ => Some(format!("Fn::{name}")),
    }
}

fn called(function: Option<String>, argument: TemplateNode) -> TemplateNode {
    match function {
        Some(name) => TemplateNode::map(argument.line, [(name.into(), argument)].into()),
        None => argument,
    }
}

fn map_of(
    line: usize,
    children: &[TemplateNode],
    warnings: &mut Vec<Remark>,
) -> Result<TemplateNode, Remark> {
    let (mut map, mut merged) = (TemplateMap::with_capacity(children.len() / 2), Vec::new());
    for pair in children.chunks_exact(2) {
        let (line, value) = (pair[0].line, &pair[1]);
        match &pair[0].content {
            Content::Plain(key) if &**key == "<<" => merged.extend(value.items()),
            Content::Plain(key) | Content::Text(key) => {
                if let Some(earlier) = map.insert(key.clone(), value.clone().at(line)) {
                    let first = earlier.line;
                    warnings.push((
                        line,
                        TemplateYamlError::RepeatedKey {
                            key: key.to_string(),
                            first_line: first,
                        },
                    ));
                }
            }
            _ => {
                return Err((line, TemplateYamlError::KeyNotText));
            }
        }
    }
    for other in merged {
        let other = other
            .as_map()
            .ok_or((other.line, TemplateYamlError::MergeNotMap))?;
        for (key, value) in other {
            map.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    Ok(TemplateNode::map(line, map))
}

/// YAML forbids the bare hyphen in `!Join [-, …]`, but AWS takes it. This quotes each that the
/// parser stumbles over.
fn with_quoted_hyphens(text: &str) -> String {
    let mut text = text.to_owned();
    for _ in 0..REREAD_LEN_MAX / text.len().max(1) {
        let Some(error) = text
            .contains("-,")
            .then(|| Parser::new_from_str(&text).find_map(Result::err))
            .flatten()
        else {
            break;
        };
        match text.char_indices().nth(error.marker().index()) {
            Some((at, _)) if text[at..].starts_with("-,") => text.replace_range(at..=at, "'-'"),
            _ => break,
        }
    }
    text
}

/// Reads one document, and what is doubtful in it.
pub(super) fn parse(text: &str) -> Result<(TemplateNode, Vec<Remark>), Remark> {
    let options = granit_parser::options! { emit_comments: false };
    let (mut open, mut anchors) = (
        Vec::<OpenCollection>::new(),
        BTreeMap::<usize, TemplateNode>::new(),
    );
    let (mut root, mut warnings, mut weight) = (TemplateNode::default(), Vec::new(), 0);
    let too_deep = |line| (line, TemplateYamlError::TooDeep);
    for event in Parser::new_from_str_with_options(&with_quoted_hyphens(text), options) {
        let (event, span) = event.map_err(|error| {
            let position = error.marker();
            let no_break_space = text.lines().position(|line| line.contains('\u{a0}'));
            let syntax = TemplateYamlError::Syntax {
                column: position.col() + 1,
                detail: error.info().to_string(),
                no_break_space_line: no_break_space.map(|at| at + 1),
            };
            (position.line(), syntax)
        })?;
        let (line, is_map) = (span.start.line(), matches!(event, Event::MappingStart(..)));
        let (node, anchor) = match event {
            Event::SequenceStart(_, anchor, tag) | Event::MappingStart(_, anchor, tag) => {
                if open.len() >= DEPTH_MAX {
                    return Err(too_deep(line));
                }
                let function = function(tag.as_deref());
                open.push(OpenCollection {
                    line,
                    is_map,
                    anchor,
                    function,
                    children: Vec::new(),
                });
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(done) = open.pop() else { continue };
                let node = match done.is_map {
                    true => map_of(done.line, &done.children, &mut warnings)?,
                    false => TemplateNode::list(done.line, done.children),
                };
                weight += NODE_WEIGHT;
                (called(done.function, node), done.anchor)
            }
            Event::Scalar(text, style, anchor, tag) => {
                if let Some(reason) = crate::placeholder::reserved(&text) {
                    return Err((line, TemplateYamlError::ReservedText { reason }));
                }
                let is_text = tag.as_ref().is_some_and(|tag| {
                    !tag.is_yaml_core_schema() || tag.is_yaml_core_schema_tag("str")
                });
                let node = match &*text {
                    _ if style != ScalarStyle::Plain || is_text => TemplateNode::text(line, text),
                    "" | "~" | "null" | "Null" | "NULL" => TemplateNode::new(line, Content::Null),
                    text => TemplateNode::plain(line, text),
                };
                weight += node.weight;
                (called(function(tag.as_deref()), node), anchor)
            }
            Event::Alias(anchor) => {
                let node = anchors
                    .get(&anchor)
                    .ok_or((line, TemplateYamlError::RecursiveAlias))?;
                weight += node.weight;
                (node.clone().at(line), 0)
            }
            _ => continue,
        };
        if weight > WEIGHT_MAX {
            return Err((line, TemplateYamlError::TooLarge));
        }
        if node.depth + open.len() > DEPTH_MAX {
            return Err(too_deep(line));
        }
        if anchor != 0 {
            anchors.insert(anchor, node.clone());
        }
        match open.last_mut() {
            Some(parent) => parent.children.push(node),
            None if node.is_null() => {}
            None if root.is_null() => root = node,
            None => {
                return Err((node.line, TemplateYamlError::SecondDocument));
            }
        }
    }
    Ok((root, warnings))
}
