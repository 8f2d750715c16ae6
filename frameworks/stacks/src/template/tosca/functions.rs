//! TOSCA's functions, and the attributes of nodes.

use super::{ToscaNodeClass, ToscaReader};
use crate::StackResourceKind;
use crate::placeholder::{self, Placeholder};
use crate::template::context::{is_unknown, unknown};
use crate::template::native;
use crate::template::tree::TemplateNode;

const FUNCTIONS: [&str; 9] = [
    "get_input",
    "get_property",
    "get_attribute",
    "concat",
    "join",
    "token",
    "get_artifact",
    "get_operation_output",
    "get_nodes_of_type",
];

impl ToscaReader<'_> {
    /// With all function calls replaced by their results. `self_node` is the node that `SELF`
    /// means.
    pub(super) fn evaluate(&self, self_node: &str, node: &TemplateNode) -> TemplateNode {
        self.cx.evaluate(node, &|node| {
            let (name, raw) = node.only_entry()?;
            // A credential has a property `token`.
            let is_call = FUNCTIONS.contains(&name) && (name != "token" || raw.as_list().is_some());
            if name == "Ref" || name.starts_with("Fn::") {
                return Some(self.cx.invalid(
                    node.line,
                    format!(
                        "{name:.100} or its YAML tag is CloudFormation's; use TOSCA's functions"
                    ),
                ));
            }
            is_call.then(|| {
                self.call(self_node, name, &self.evaluate(self_node, raw), node.line)
                    .unwrap_or_else(|| {
                        self.cx.invalid(
                            node.line,
                            format!("the arguments of {name} have the wrong number or type"),
                        )
                    })
            })
        })
    }

    /// `None` for wrong arguments.
    fn call(
        &self,
        self_node: &str,
        name: &str,
        argument: &TemplateNode,
        line: usize,
    ) -> Option<TemplateNode> {
        let cx = self.cx;
        let texts = || {
            argument
                .items()
                .iter()
                .map(TemplateNode::as_str)
                .collect::<Option<Vec<_>>>()
        };
        Some(match (name, argument.items()) {
            ("concat", parts) => cx.join(line, parts, ""),
            ("join", [parts]) => cx.join(line, parts.items(), ""),
            ("join", [parts, separator]) => cx.join(line, parts.items(), separator.as_str()?),
            (_, all) if all.iter().any(is_unknown) => unknown(line),
            ("token", [text, separators, index]) => {
                let separators: std::collections::BTreeSet<char> =
                    separators.as_str()?.chars().collect();
                let index: usize = index.as_str()?.parse().ok()?;
                cx.transform(line, text.as_str()?, |text| {
                    match text.split(|c| separators.contains(&c)).nth(index) {
                        Some(token) => TemplateNode::text(line, token),
                        None => {
                            cx.invalid(line, format!("the text has no token {index}; count from 0"))
                        }
                    }
                })
            }
            ("get_input", [_, ..]) => {
                let path = texts()?;
                match self.inputs.get(path[0]) {
                    Some(value) => self.descend(value.clone(), &path[1..], line),
                    None => cx.invalid(
                        line,
                        format!(
                            "unknown input \"{:.100}\"; declare it under inputs",
                            path[0]
                        ),
                    ),
                }
            }
            ("get_property" | "get_attribute", [_, _, ..]) => {
                let path = texts()?;
                let id = match path[0] {
                    "SELF" => Some(self_node),
                    "HOST" => self
                        .nodes
                        .get(self_node)
                        .and_then(|node| node.required("host")),
                    id => Some(id),
                };
                let Some(id) = id.filter(|id| self.nodes.contains_key(*id)) else {
                    return Some(cx.invalid(
                        line,
                        format!(
                            "unknown node \"{:.100}\" in {name}; name a node template",
                            path[0]
                        ),
                    ));
                };
                if name == "get_property" {
                    return Some(self.property(id, &path[1..], line));
                }
                if id != self_node && *cx.subject() == *self_node {
                    cx.depend_on(id);
                }
                self.attribute(id, &path[1..], line)
            }
            ("get_artifact" | "get_operation_output" | "get_nodes_of_type", _) => cx.invalid(
                line,
                format!("the function {name} is not supported; write its value out"),
            ),
            _ => return None,
        })
    }

    fn descend(&self, value: TemplateNode, path: &[&str], line: usize) -> TemplateNode {
        path.iter().fold(value, |value, key| {
            let item = || value.as_list()?.get(key.parse::<usize>().ok()?);
            match value.get(key).or_else(item) {
                Some(inner) => inner.clone(),
                None if is_unknown(&value) => value.clone(),
                None => self
                    .cx
                    .invalid(line, format!("the value has no entry \"{key:.100}\"")),
            }
        })
    }

    /// The evaluated property of a node, or of one of its capabilities.
    pub(super) fn lookup(
        &self,
        id: &str,
        capability: Option<&str>,
        key: &str,
    ) -> Option<TemplateNode> {
        let node = self.nodes.get(id)?;
        let raw = match capability {
            Some(name) => node.capabilities.get(name)?.get("properties")?.get(key)?,
            None => node.properties.get(key)?,
        };
        let name = [Some(id), capability, Some(key)]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(".");
        let value = self.cx.guarded(name, raw.line, || self.evaluate(id, raw));
        Some(if key == "publish_ports" {
            self.with_targets(id, &value)
        } else {
            value
        })
    }

    fn find(&self, id: &str, path: &[&str], line: usize) -> Option<TemplateNode> {
        let (value, rest) = match (self.lookup(id, None, path.first()?), path) {
            (Some(value), [_, rest @ ..]) => (value, rest),
            (None, [first, key, rest @ ..]) => {
                let of_target = || {
                    let target = self.nodes[id].required(first)?;
                    self.lookup(target, None, key)
                        .or_else(|| self.lookup(target, Some(first), key))
                };
                (self.lookup(id, Some(first), key).or_else(of_target)?, rest)
            }
            _ => return None,
        };
        Some(self.descend(value, rest, line))
    }

    fn property(&self, id: &str, path: &[&str], line: usize) -> TemplateNode {
        self.find(id, path, line)
            .unwrap_or_else(|| match self.nodes[id].class {
                ToscaNodeClass::Unsupported => unknown(line),
                _ => self.cx.invalid(
                    line,
                    format!(
                        "{id} does not set {:.200}; set it, or check its spelling",
                        path.join(".")
                    ),
                ),
            })
    }

    fn attribute(&self, id: &str, path: &[&str], line: usize) -> TemplateNode {
        let (cx, class) = (self.cx, self.nodes[id].class);
        let name = |kind| {
            let declared = matches!(class, ToscaNodeClass::Native(_))
                .then(|| self.lookup(id, None, native::name_key(kind)));
            native::name(cx, kind, id, declared.flatten().as_ref())
        };
        // Every index gives the same address.
        let addresses = |fact: &str, is_list: bool| {
            let address = TemplateNode::text(line, Placeholder::Fact(fact).to_string());
            if is_list && path.len() == 1 {
                TemplateNode::list(line, [address])
            } else {
                address
            }
        };
        let builtin = match (class, path[0]) {
            (_, "tosca_name" | "tosca_id") => Some(id.to_owned()),
            (
                ToscaNodeClass::Marathon | ToscaNodeClass::Native(StackResourceKind::App),
                "load_balancer_ips",
            ) => {
                return addresses(placeholder::AGENT, true);
            }
            (ToscaNodeClass::Compute(is_list), "public_address" | "private_address") => {
                let hosts = |class| self.guests(id).any(|(_, guest)| guest.class == class);
                return match () {
                    () if hosts(ToscaNodeClass::Master) => addresses(placeholder::MASTER, is_list),
                    () if hosts(ToscaNodeClass::Worker) => addresses(
                        &format!("{}{}", placeholder::POOL, name(StackResourceKind::Pool)),
                        is_list,
                    ),
                    () => addresses(placeholder::AGENT, is_list),
                };
            }
            (ToscaNodeClass::Native(kind), attribute) => {
                native::attribute(cx, kind, &name(kind), attribute)
            }
            (ToscaNodeClass::Marathon, attribute) => native::attribute(
                cx,
                StackResourceKind::App,
                &name(StackResourceKind::App),
                attribute,
            ),
            (ToscaNodeClass::Compute(_), "endpoint" | "ctxt_log")
                if path.get(1).is_none_or(|it| *it == "credential") =>
            {
                cx.no_effect(
                    line,
                    format!(
                        "{id}.{}: there is no virtual machine to log in to",
                        path.join(".")
                    ),
                );
                Some("(none)".to_owned())
            }
            _ => None,
        };
        builtin.map_or_else(
            || self.property(id, path, line),
            |text| TemplateNode::text(line, text),
        )
    }
}
