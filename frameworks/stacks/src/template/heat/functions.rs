//! The intrinsic functions and conditions. Those that make text are in `text`.

use std::collections::BTreeSet;

use super::text::{self, comparable, python_text};
use super::{Scope, yaql};
use crate::placeholder;
use crate::template::context::{is_unknown, unknown};
use crate::template::fields::TemplateFields;
use crate::template::tree::{self, Content, NODE_WEIGHT, TemplateMap, TemplateNode};
use crate::template::{TEXT_LEN_MAX, code};

/// The functions that each version has added. An earlier version takes such a name as a plain key.
const FUNCTIONS: [(&str, &[&str]); 7] = [
    (
        "2013-05-23",
        &[
            "get_attr",
            "get_file",
            "get_param",
            "get_resource",
            "list_join",
            "resource_facade",
            "str_replace",
        ],
    ),
    ("2015-04-30", &["digest", "repeat"]),
    ("2015-10-15", &["str_split"]),
    ("2016-04-08", &["map_merge"]),
    ("2016-10-14", &["if", "map_replace", "yaql"]),
    ("2017-02-24", &["filter", "str_replace_strict"]),
    (
        "2017-09-01",
        &[
            "contains",
            "list_concat",
            "list_concat_unique",
            "make_url",
            "str_replace_vstrict",
        ],
    ),
];
const CONDITION_FUNCTIONS: [&str; 4] = ["and", "equals", "not", "or"];

/// The value at a path of keys and indexes.
pub(super) fn select(value: &TemplateNode, path: &[TemplateNode]) -> Option<TemplateNode> {
    let step = |value: TemplateNode, key: &TemplateNode| match (&value.content, key.as_str()?) {
        _ if is_unknown(&value) => Some(value.clone()),
        (Content::Map(map), key) => map.get(key).cloned(),
        (Content::List(items), key) => {
            let index = key.parse::<isize>().ok()?;
            items
                .get(
                    usize::try_from(index)
                        .ok()
                        .or_else(|| items.len().checked_add_signed(index))?,
                )
                .cloned()
        }
        _ => None,
    };
    path.iter().try_fold(value.clone(), step)
}

/// The items of a list, and none of null.
fn list_or_null(node: &TemplateNode) -> Option<&[TemplateNode]> {
    node.as_list()
        .or_else(|| (node.is_null() || node.as_str() == Some("")).then_some(&[][..]))
}

fn map_or_null(node: &TemplateNode) -> Option<TemplateMap> {
    node.as_map()
        .cloned()
        .or_else(|| node.is_null().then(TemplateMap::new))
}

impl Scope<'_> {
    /// With all function calls replaced by their results.
    pub(super) fn evaluate(&self, node: &TemplateNode) -> TemplateNode {
        self.evaluate_in(node, false)
    }

    fn evaluate_in(&self, node: &TemplateNode, is_condition: bool) -> TemplateNode {
        let (cx, line) = (self.cx, node.line);
        cx.evaluate(node, &|node| {
            if let Some((name, raw)) = node
                .only_entry()
                .filter(|(name, _)| self.is_function(name, line, is_condition))
            {
                let wrong = || {
                    cx.invalid(
                        line,
                        format!("the arguments of {name} have the wrong number or type"),
                    )
                };
                return Some(
                    self.call(name, raw, line, is_condition)
                        .unwrap_or_else(wrong),
                );
            }
            let child = |node: &TemplateNode| {
                (!self.is_omitted(node)).then(|| self.evaluate_in(node, is_condition))
            };
            match &node.content {
                Content::List(items) => {
                    Some(TemplateNode::list(line, items.iter().filter_map(child)))
                }
                Content::Map(map) => {
                    let entries = map
                        .iter()
                        .filter_map(|(key, value)| Some((key.clone(), child(value)?)));
                    Some(TemplateNode::map(line, entries.collect()))
                }
                _ => None,
            }
        })
    }

    /// Whether it is an `if` without a value for its false condition, which removes its item or key.
    fn is_omitted(&self, node: &TemplateNode) -> bool {
        match node
            .only_entry()
            .filter(|_| self.version >= "2021-04-16")
            .map(|(name, it)| (name, it.items()))
        {
            Some(("if", [condition, branches @ ..])) if matches!(branches.len(), 1 | 2) => branches
                .get(usize::from(!self.holds(condition)))
                .is_none_or(|it| self.is_omitted(it)),
            _ => false,
        }
    }

    fn is_function(&self, name: &str, line: usize, is_condition: bool) -> bool {
        match FUNCTIONS.iter().find(|(_, names)| names.contains(&name)) {
            Some((since, _)) if self.version < *since => {
                self.cx.note(line, format!("{name} is only a key here; as a function it needs heat_template_version {since}"));
                false
            }
            Some(_) => true,
            None => {
                name == "Ref"
                    || name.starts_with("Fn::")
                    || is_condition && CONDITION_FUNCTIONS.contains(&name)
            }
        }
    }

    /// Whether a condition holds: a name, a boolean or an expression.
    pub(super) fn holds(&self, node: &TemplateNode) -> bool {
        let (cx, line) = (self.cx, node.line);
        let value = self.evaluate_in(node, true);
        let name = match (&value.content, value.as_flag()) {
            (Content::Plain(_), Some(flag)) => return flag,
            _ if is_unknown(&value) => return false,
            (Content::Text(name), _) => &**name,
            _ => {
                cx.refuse(line, "this condition is neither true nor false");
                return false;
            }
        };
        if let Some(known) = self.decided.borrow().get(name) {
            return *known;
        }
        let Some(definition) = self.conditions.get(name) else {
            cx.refuse(
                line,
                format!("unknown condition {name:.100}; define it under conditions"),
            );
            return false;
        };
        let key = format!("condition {}", self.id(name));
        // Evaluating it counts the depth of a chain of names.
        let decide = || {
            cx.evaluate(definition, &|it| {
                Some(TemplateNode::plain(line, self.holds(it)))
            })
        };
        let holds = cx.guarded(key, line, decide).as_flag() == Some(true);
        self.decided.borrow_mut().insert(name.to_owned(), holds);
        holds
    }

    /// `None` for wrong arguments.
    fn call(
        &self,
        name: &str,
        raw: &TemplateNode,
        line: usize,
        is_condition: bool,
    ) -> Option<TemplateNode> {
        let cx = self.cx;
        let flag = |value: bool| Some(TemplateNode::plain(line, value));
        match (name, raw.items()) {
            // The other branch may refer to resources that do not exist.
            ("if", [condition, yes, no]) => {
                return Some(self.evaluate(if self.holds(condition) { yes } else { no }));
            }
            ("if", [condition, yes]) if self.version >= "2021-04-16" => {
                return Some(if self.holds(condition) {
                    self.evaluate(yes)
                } else {
                    TemplateNode::default()
                });
            }
            ("not", _) => return flag(!self.holds(raw)),
            ("and", all @ [_, _, ..]) => return flag(all.iter().all(|it| self.holds(it))),
            ("or", all @ [_, _, ..]) => return flag(all.iter().any(|it| self.holds(it))),
            ("get_attr" | "get_resource", _) if is_condition => {
                return Some(cx.invalid(
                    line,
                    format!("a condition cannot use {name}; use parameters"),
                ));
            }
            _ => {}
        }
        let argument = self.evaluate_in(raw, is_condition);
        let is_first_version = self.version == "2013-05-23";
        Some(match (name, argument.items()) {
            (_, all) if all.iter().any(is_unknown) => unknown(line),
            ("get_param", [parameter, path @ ..]) => match self.parameters.get(parameter.as_str()?)
            {
                Some(value) => select(value, path).unwrap_or_else(|| TemplateNode::text(line, "")),
                None => cx.invalid(
                    line,
                    format!(
                        "unknown parameter \"{:.100}\"; declare it under parameters",
                        parameter.as_str()?
                    ),
                ),
            },
            ("get_resource", [resource]) => {
                self.referenced(resource.as_str()?, line).reference(line)
            }
            ("get_attr", [resource, path @ ..]) => self
                .referenced(resource.as_str()?, line)
                .attribute(cx, path, line),
            ("get_file", [location]) => self.file_text(location.as_str()?, line),
            ("resource_facade", [key]) => match &self.parent {
                Some(parent) => match select(&parent.facade, std::slice::from_ref(key))? {
                    given if !given.is_null() => given,
                    _ if key.as_str()? == "deletion_policy" => TemplateNode::text(line, "Delete"),
                    _ => TemplateNode::map(line, TemplateMap::new()),
                },
                None => cx.invalid(
                    line,
                    "only a nested template has a resource_facade; remove it",
                ),
            },
            ("equals", [a, b]) => flag(comparable(cx, a) == comparable(cx, b))?,
            ("contains", [item, all]) => match all.as_str() {
                Some(text) => flag(
                    cx.reveal(line, text)
                        .contains(&cx.reveal(line, item.as_str()?)),
                )?,
                None => flag(
                    all.as_list()?
                        .iter()
                        .map(|it| comparable(cx, it))
                        .collect::<Vec<_>>()
                        .contains(&comparable(cx, item)),
                )?,
            },
            ("filter", [_, all]) if all.is_null() => all.clone(),
            ("filter", [removed, all]) => {
                let removed =
                    BTreeSet::from_iter(list_or_null(removed)?.iter().map(|it| comparable(cx, it)));
                TemplateNode::list(
                    line,
                    list_or_null(all)?
                        .iter()
                        .filter(|it| !removed.contains(&comparable(cx, it)))
                        .cloned(),
                )
            }
            ("list_concat" | "list_concat_unique", _) => {
                let lists = argument
                    .as_list()?
                    .iter()
                    .map(list_or_null)
                    .collect::<Option<Vec<_>>>()?;
                let mut seen = BTreeSet::new();
                let is_kept =
                    |it: &&TemplateNode| name == "list_concat" || seen.insert(comparable(cx, it));
                TemplateNode::list(line, lists.into_iter().flatten().filter(is_kept).cloned())
            }
            ("map_merge", _) => {
                let maps = argument
                    .as_list()?
                    .iter()
                    .map(map_or_null)
                    .collect::<Option<Vec<_>>>()?;
                TemplateNode::map(line, maps.into_iter().flatten().collect())
            }
            ("map_replace", [map, changes]) => {
                self.map_replace(&map_or_null(map)?, changes, line)?
            }
            ("repeat", _) => self.repeat(&argument, line)?,
            ("list_join", [separator, lists @ ..]) if !lists.is_empty() => {
                self.join(separator, lists, line)?
            }
            ("str_split", [separator, whole, index @ ..]) if index.len() < 2 => {
                text::split(cx, separator.as_str()?, whole, index)?
            }
            ("str_replace" | "str_replace_strict" | "str_replace_vstrict", _) => {
                text::replace_call(cx, name, &argument)?
            }
            ("digest", [algorithm, value]) => {
                text::digest(cx, algorithm.as_str()?, value.as_str()?, line)
            }
            ("yaql", _) => self.yaql(&argument, line, is_condition)?,
            ("make_url", _) => text::make_url(cx, &argument),
            ("Ref", [target]) if is_first_version => match self.parameters.get(target.as_str()?) {
                Some(value) => value.clone(),
                None => self.referenced(target.as_str()?, line).reference(line),
            },
            ("Fn::Join", [separator, list]) if is_first_version => {
                self.join(separator, std::slice::from_ref(list), line)?
            }
            ("Fn::Split", [separator, whole]) if is_first_version => {
                text::split(cx, separator.as_str()?, whole, &[])?
            }
            ("Fn::Replace", [values, template]) if is_first_version => {
                text::replace_all(cx, template.as_str()?, values.as_map()?, line).0
            }
            // Heat does not encode.
            ("Fn::Base64", [value]) if is_first_version => value.clone(),
            ("Fn::Select", [key, all]) if self.version < "2015-10-15" => {
                select(all, std::slice::from_ref(key))
                    .unwrap_or_else(|| TemplateNode::text(line, ""))
            }
            _ if name == "Ref" || name.starts_with("Fn::") => cx.invalid(
                line,
                format!(
                    "{name:.100} is not supported in this version of HOT; use HOT's own functions"
                ),
            ),
            _ => return None,
        })
    }

    fn yaql(
        &self,
        argument: &TemplateNode,
        line: usize,
        is_condition: bool,
    ) -> Option<TemplateNode> {
        let (cx, mut f) = (self.cx, TemplateFields::of(self.cx, "yaql", argument));
        let (expression, data) = (f.node("expression"), f.node("data"));
        let expression = expression.as_str()?;
        let root = TemplateNode::map(line, [("data".into(), data)].into());
        let root = match python_text(cx, &root) {
            // As with `equals`, a condition is not secret.
            text if is_condition => cx.reveal(line, &text),
            text => text,
        };
        Some(cx.transform(line, &root, |root| {
            let Ok(root) = serde_json::from_str(root) else {
                return cx.invalid(
                    line,
                    "the data of yaql has a number that JSON lacks; quote it",
                );
            };
            match yaql::evaluate(expression, &root, &|weight| cx.afford(line, weight)) {
                Ok(value) => tree::parse(&value.to_string()).map_or_else(
                    |(_, error)| cx.invalid(line, format!("the result of yaql: {error}")),
                    |(node, _)| node.at(line),
                ),
                Err(error) => cx.invalid(line, format!("cannot evaluate yaql: {error}")),
            }
        }))
    }

    fn file_text(&self, location: &str, line: usize) -> TemplateNode {
        let cx = self.cx;
        let location = location.strip_prefix("file://").unwrap_or(location);
        match cx
            .local(line, location)
            .map(|path| code::read_text(&path, TEXT_LEN_MAX))
        {
            Some(Ok(text)) => match placeholder::reserved(&text) {
                Some(reason) => cx.invalid(line, format!("{location}: {reason}")),
                None => TemplateNode::text(line, text),
            },
            Some(Err(error)) => cx.invalid(line, error.to_string()),
            None => unknown(line),
        }
    }

    fn join(
        &self,
        separator: &TemplateNode,
        lists: &[TemplateNode],
        line: usize,
    ) -> Option<TemplateNode> {
        let lists = lists.iter().map(list_or_null).collect::<Option<Vec<_>>>()?;
        let texts = lists
            .into_iter()
            .flatten()
            .map(|it| TemplateNode::text(line, python_text(self.cx, it)));
        Some(
            self.cx
                .join(line, &Vec::from_iter(texts), separator.as_str()?),
        )
    }

    fn map_replace(
        &self,
        map: &TemplateMap,
        changes: &TemplateNode,
        line: usize,
    ) -> Option<TemplateNode> {
        let mut f = TemplateFields::of(self.cx, "map_replace", changes);
        let (keys, values) = (
            map_or_null(&f.node("keys"))?,
            map_or_null(&f.node("values"))?,
        );
        let mut result = TemplateMap::new();
        for (old, value) in map {
            let key = keys.get(old).and_then(TemplateNode::as_str).unwrap_or(old);
            let value = value
                .as_str()
                .and_then(|it| values.get(it))
                .unwrap_or(value);
            if result.insert(key.into(), value.clone()).is_some()
                || key != &**old && map.contains_key(key)
            {
                return Some(self.cx.invalid(
                    line,
                    format!("map_replace would have the key {key:.100} twice; choose another"),
                ));
            }
        }
        Some(TemplateNode::map(line, result))
    }

    fn repeat(&self, argument: &TemplateNode, line: usize) -> Option<TemplateNode> {
        let cx = self.cx;
        let mut f = TemplateFields::of(cx, "repeat", argument);
        let (loops, template, is_product) = (
            f.node("for_each"),
            f.node("template"),
            f.flag("permutations").unwrap_or(true),
        );
        if loops.entries().any(|(_, it)| is_unknown(it)) {
            return Some(unknown(line));
        }
        let values = |node: &TemplateNode| match node.as_map() {
            Some(map) => Some(Vec::from_iter(map.keys().map(|key| key.to_string()))),
            None => Some(
                list_or_null(node)?
                    .iter()
                    .map(|it| python_text(cx, it))
                    .collect(),
            ),
        };
        let loops = loops
            .as_map()?
            .iter()
            .map(|(key, it)| Some((key, values(it)?)))
            .collect::<Option<Vec<_>>>()?;
        let mut lens = loops.iter().map(|(_, values)| values.len());
        let total = match is_product {
            true => lens.fold(1, usize::saturating_mul),
            false => lens.next().filter(|first| lens.all(|it| it == *first))?,
        };
        let cost = (template.weight + NODE_WEIGHT).saturating_mul(loops.len().max(1));
        let one = |index: usize| {
            let mut period = total;
            loops.iter().fold(template.clone(), |node, (key, values)| {
                period = if is_product { period / values.len() } else { 1 };
                text::replace_in_tree(
                    cx,
                    &node,
                    (key, &values[index / period % values.len()]),
                    true,
                )
            })
        };
        let total = if cx.afford(line, total.saturating_mul(cost)) {
            total
        } else {
            0
        };
        Some(TemplateNode::list(line, (0..total).map(one)))
    }
}
