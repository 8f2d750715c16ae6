//! Unquoted values as YAML 1.1 reads them. CloudFormation and Heat use that version.

use std::sync::LazyLock;

use regex::Regex;

use super::context::TemplateContext;
use super::tree::{Content, TemplateNode};

const INTEGER: &str = r"^[-+]?(0b[01_]+|0[0-7_]*|0x[0-9a-fA-F_]+|[1-9][0-9_]*(:[0-5]?[0-9])*)$";
const FLOAT: &str = r"^([-+]?[0-9][0-9_]*\.[0-9_]*|\.[0-9][0-9_]*)([eE][-+][0-9]+)?$";

/// The usual spelling of a boolean or a number.
fn canonical(text: &str) -> Option<String> {
    static PATTERNS: LazyLock<Option<[Regex; 2]>> =
        LazyLock::new(|| Some([Regex::new(INTEGER).ok()?, Regex::new(FLOAT).ok()?]));
    let [integer, float] = PATTERNS.as_ref()?;
    match text {
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => {
            Some("true".into())
        }
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            Some("false".into())
        }
        _ if float.is_match(text) => {
            Some(format!("{:?}", text.replace('_', "").parse::<f64>().ok()?))
        }
        _ if integer.is_match(text) => {
            let digits = text.trim_start_matches(['-', '+']).replace('_', "");
            let value = match digits.split_at_checked(2) {
                Some(("0b", rest)) => i128::from_str_radix(rest, 2).ok()?,
                Some(("0x", rest)) => i128::from_str_radix(rest, 16).ok()?,
                _ if digits.starts_with('0') => i128::from_str_radix(&digits, 8).ok()?,
                _ => digits.split(':').try_fold(0_i128, |sum, part| {
                    sum.checked_mul(60)?.checked_add(part.parse().ok()?)
                })?,
            };
            Some(if text.starts_with('-') { -value } else { value }.to_string())
        }
        _ => None,
    }
}

/// A tree in which only booleans and numbers are unquoted, in their usual spelling. The values for
/// which `is_exempt` holds stay as they are.
pub(super) fn resolved(
    cx: &TemplateContext,
    node: &TemplateNode,
    is_exempt: &dyn Fn(&TemplateNode) -> bool,
) -> TemplateNode {
    let line = node.line;
    match &node.content {
        _ if is_exempt(node) => node.clone(),
        Content::Plain(text) => match canonical(text) {
            Some(value) => {
                // The value may be a secret, so the note omits it.
                if !value.eq_ignore_ascii_case(text) && !["true", "false"].contains(&value.as_str())
                {
                    cx.note(line, "YAML 1.1 reads this value as a number, and changes its spelling; quote it if it is text");
                }
                TemplateNode::plain(line, value)
            }
            None => TemplateNode::text(line, text),
        },
        Content::List(items) => {
            TemplateNode::list(line, items.iter().map(|it| resolved(cx, it, is_exempt)))
        }
        _ => node.with_children(|child| resolved(cx, child, is_exempt)),
    }
}
