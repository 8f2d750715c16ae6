//! The intrinsic functions, and conditions.

use base64::Engine as _;

use super::CloudFormationReader;
use crate::placeholder::Placeholder;
use crate::template::context::{is_unknown, unknown};
use crate::template::tree::{NODE_WEIGHT, TemplateNode};

/// An entry of `Mappings`. YAML 1.1 reads keys such as `True` and `yes` as `true`.
fn mapped<'a>(map: &'a TemplateNode, key: &str) -> Option<&'a TemplateNode> {
    let flag = key.parse::<bool>().ok();
    let is_same = |name: &str| flag.is_some() && TemplateNode::text(0, name).as_flag() == flag;
    map.get(key)
        .or_else(|| Some(map.entries().find(|(name, _)| is_same(name))?.1))
}

impl CloudFormationReader<'_> {
    /// With all function calls replaced by their results.
    pub(super) fn evaluate(&self, node: &TemplateNode) -> TemplateNode {
        self.cx.evaluate(node, &|node| {
            let (name, argument) = node.only_entry()?;
            // IAM's policies have a map with this key.
            let is_condition = name == "Condition" && argument.as_str().is_some();
            (name == "Ref" || name.starts_with("Fn::") || is_condition).then(|| {
                self.call(name, argument, node.line).unwrap_or_else(|| {
                    self.cx.invalid(
                        node.line,
                        format!("the arguments of {name} have the wrong number or type"),
                    )
                })
            })
        })
    }

    pub(super) fn condition(&self, name: &str, line: usize) -> bool {
        if let Some(known) = self.decided.borrow().get(name) {
            return *known;
        }
        let Some(node) = self.conditions.get(name) else {
            self.cx.refuse(
                line,
                format!("unknown condition {name:.100}; define it under Conditions"),
            );
            return false;
        };
        let value = self
            .cx
            .guarded(name.to_owned(), line, || self.evaluate(node));
        if value.as_flag().is_none() && !is_unknown(&value) {
            self.cx.refuse(
                node.line,
                format!("the condition {name} is neither true nor false"),
            );
        }
        let holds = value.as_flag() == Some(true);
        self.decided.borrow_mut().insert(name.to_owned(), holds);
        holds
    }

    /// `None` for wrong arguments.
    fn call(&self, name: &str, raw: &TemplateNode, line: usize) -> Option<TemplateNode> {
        let cx = self.cx;
        match (name, raw.items()) {
            // The other branch may refer to resources that do not exist.
            ("Fn::If", [condition, yes, no]) => {
                let holds = self.condition(condition.as_str()?, line);
                return Some(self.evaluate(if holds { yes } else { no }));
            }
            ("Condition", _) => {
                return Some(TemplateNode::plain(
                    line,
                    self.condition(raw.as_str()?, line),
                ));
            }
            _ => {}
        }
        let argument = self.evaluate(raw);
        let flag =
            |node: &TemplateNode| node.as_flag().or_else(|| is_unknown(node).then_some(false));
        let flags = |nodes: &[TemplateNode]| nodes.iter().map(flag).collect::<Option<Vec<_>>>();
        Some(match (name, argument.items()) {
            ("Fn::Sub", [text]) => self.substitute(text.as_str()?, &TemplateNode::default(), line),
            ("Fn::Sub", [text, variables]) => self.substitute(text.as_str()?, variables, line),
            ("Fn::Equals", [a, b]) => {
                let text = |node: &TemplateNode| {
                    node.as_str()
                        .map_or_else(|| node.json().to_string(), str::to_owned)
                };
                TemplateNode::plain(line, cx.reveal(line, &text(a)) == cx.reveal(line, &text(b)))
            }
            ("Fn::And", all) => TemplateNode::plain(line, !flags(all)?.contains(&false)),
            ("Fn::Or", all) => TemplateNode::plain(line, flags(all)?.contains(&true)),
            ("Fn::Not", [one]) => TemplateNode::plain(line, !flag(one)?),
            ("Fn::Join", [separator, parts]) => cx.join(line, parts.items(), separator.as_str()?),
            (_, all) if all.iter().any(is_unknown) && name != "Fn::Length" => unknown(line),
            ("Ref", [target]) => self.reference(target.as_str()?, line),
            ("Fn::GetAtt", [target]) => {
                self.reference(target.as_str().filter(|it| it.contains('.'))?, line)
            }
            ("Fn::GetAtt", [id, path @ ..]) => {
                self.attribute(id.as_str()?, Some(cx.join(line, path, ".").as_str()?), line)
            }
            ("Fn::Select", [index, list]) => {
                let (index, list) = (index.as_str()?.parse::<usize>().ok()?, list.as_list()?);
                let missing = || {
                    cx.invalid(
                        line,
                        format!(
                            "Fn::Select takes item {index} of {}; count from 0",
                            list.len()
                        ),
                    )
                };
                list.get(index).cloned().unwrap_or_else(missing)
            }
            ("Fn::Split", [separator, text]) => {
                let separator = separator.as_str().filter(|it| !it.is_empty())?;
                cx.transform(line, text.as_str()?, |text| {
                    let pieces = text
                        .split(separator)
                        .take_while(|_| cx.afford(line, NODE_WEIGHT));
                    TemplateNode::list(line, pieces.map(|piece| TemplateNode::text(line, piece)))
                })
            }
            ("Fn::Base64", [text]) => cx.transform(line, text.as_str()?, |text| {
                TemplateNode::text(line, base64::engine::general_purpose::STANDARD.encode(text))
            }),
            ("Fn::FindInMap", [map, first, second, rest @ ..]) => {
                let keys = [map.as_str()?, first.as_str()?, second.as_str()?];
                let found = keys.iter().try_fold(&self.mappings, |node, key| {
                    mapped(node, &cx.reveal(line, key))
                });
                let found = found.or_else(|| rest.first()?.get("DefaultValue"));
                let missing = || {
                    cx.invalid(
                        line,
                        format!("Mappings has no entry {:.300}; add it", keys.join(".")),
                    )
                };
                found.cloned().unwrap_or_else(missing)
            }
            ("Fn::Length", all) => TemplateNode::plain(line, all.len()),
            ("Fn::ToJsonString", _) => self.json_text(&argument, line),
            ("Fn::ImportValue", [export]) => {
                let export = export.as_str()?;
                cx.supplied_input(export).unwrap_or_else(|| {
                    cx.block(
                        line,
                        format!(
                            "stacks share no values; pass the import with --input {export}=VALUE"
                        ),
                    );
                    TemplateNode::text(line, Placeholder::Input(export).to_string())
                })
            }
            (
                "Ref" | "Fn::If" | "Fn::Sub" | "Fn::Equals" | "Fn::Not" | "Fn::Join" | "Fn::GetAtt"
                | "Fn::Select" | "Fn::Split" | "Fn::Base64" | "Fn::FindInMap" | "Fn::ImportValue",
                _,
            ) => return None,
            _ => cx.invalid(
                line,
                format!("the function {name:.100} is not supported; write its value out"),
            ),
        })
    }

    /// A secret must be escaped too, so the whole text becomes a secret.
    fn json_text(&self, value: &TemplateNode, line: usize) -> TemplateNode {
        fn revealed(reader: &CloudFormationReader<'_>, node: &TemplateNode) -> TemplateNode {
            match node
                .as_str()
                .filter(|text| crate::placeholder::has_secret(text))
            {
                Some(text) => TemplateNode::text(node.line, reader.cx.reveal(node.line, text)),
                None => node.with_children(|child| revealed(reader, child)),
            }
        }
        let text = value.json().to_string();
        self.cx.transform(line, &text, |_| {
            TemplateNode::text(line, revealed(self, value).json().to_string())
        })
    }

    fn substitute(&self, text: &str, variables: &TemplateNode, line: usize) -> TemplateNode {
        let mut pieces = text.split("${");
        let mut result = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let Some((name, rest)) = piece.split_once('}').filter(|_| !piece.starts_with('!'))
            else {
                result.extend(["${", piece.strip_prefix('!').unwrap_or(piece)]);
                continue;
            };
            let name = name.trim();
            let variable = variables.as_map().and_then(|map| map.get(name)).cloned();
            let value = variable.unwrap_or_else(|| self.reference(name, line));
            if !self.cx.afford(line, value.weight) {
                return TemplateNode::default();
            }
            if value.as_str().is_none() && !value.is_null() {
                return self
                    .cx
                    .invalid(line, format!("${{{name}}} is a list or map; use Fn::Join"));
            }
            result.extend([value.as_str().unwrap_or_default(), rest]);
        }
        TemplateNode::text(line, result)
    }
}
