//! The functions that make or take apart text, with Python's spelling of values.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest;

use super::functions::select;
use crate::placeholder::{self, CLOSE, OPEN};
use crate::template::context::{TemplateContext, is_unknown, unknown};
use crate::template::fields::TemplateFields;
use crate::template::tree::{Content, NODE_WEIGHT, TemplateMap, TemplateNode};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'_')
    .remove(b'.')
    .remove(b'-')
    .remove(b'~');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');
const RESERVED_IN_HOST: &AsciiSet = &RESERVED.remove(b':');

/// Changes the text between placeholders, and that inside secrets, which stay secret.
fn rewrite(cx: &TemplateContext, text: &str, mut change: impl FnMut(&str) -> String) -> String {
    let mut result = String::new();
    for piece in text.split_inclusive(CLOSE) {
        let (plain, sealed) = piece.split_at(piece.find(OPEN).unwrap_or(piece.len()));
        result += &change(plain);
        let secret = placeholder::has_secret(sealed).then(|| cx.reveal(0, sealed));
        match secret
            .map(|old| (change(&old), old))
            .filter(|(new, old)| new != old)
        {
            Some((new, _)) => {
                result += cx
                    .seal("derived", &TemplateNode::text(0, cx.reveal(0, &new)))
                    .as_str()
                    .unwrap_or_default()
            }
            None => result += sealed,
        }
    }
    result
}

/// As Python's `json.dumps` with sorted keys.
fn write_json(cx: &TemplateContext, node: &TemplateNode, out: &mut String) {
    let escape = |text: &str| {
        let quoted = serde_json::Value::from(text).to_string();
        quoted[1..quoted.len() - 1]
            .encode_utf16()
            .fold(String::new(), |mut all, unit| {
                match u8::try_from(unit).ok().filter(u8::is_ascii) {
                    Some(byte) => all.push(byte.into()),
                    None => drop(write!(all, "\\u{unit:04x}")),
                }
                all
            })
    };
    let (brackets, entries) = match &node.content {
        Content::Null => return out.push_str("null"),
        Content::Plain(text) => return out.push_str(text),
        Content::Text(text) => return out.extend(["\"", &rewrite(cx, text, escape), "\""]),
        Content::List(items) => (
            ['[', ']'],
            Vec::from_iter(items.iter().map(|it| (None, it))),
        ),
        Content::Map(_) => {
            let mut entries = Vec::from_iter(node.entries().map(|(key, it)| (Some(key), it)));
            entries.sort_by_key(|(key, _)| *key);
            (['{', '}'], entries)
        }
    };
    out.push(brackets[0]);
    for (at, (key, value)) in entries.into_iter().enumerate() {
        out.push_str(if at > 0 { ", " } else { "" });
        out.extend(key.map(|key| format!("\"{}\": ", rewrite(cx, key, escape))));
        write_json(cx, value, out);
    }
    out.push(brackets[1]);
}

/// A value as Heat inserts it into a text.
pub(super) fn python_text(cx: &TemplateContext, node: &TemplateNode) -> String {
    match &node.content {
        Content::Null => String::new(),
        Content::Plain(text) if &**text == "true" => "True".to_owned(),
        Content::Plain(text) if &**text == "false" => "False".to_owned(),
        Content::Plain(text) | Content::Text(text) => text.to_string(),
        Content::List(_) | Content::Map(_) => {
            let mut text = String::new();
            write_json(cx, node, &mut text);
            text
        }
    }
}

/// A text that is the same for equal values. It may contain secrets.
pub(super) fn comparable(cx: &TemplateContext, node: &TemplateNode) -> String {
    match &node.content {
        Content::Plain(text) => text.strip_suffix(".0").unwrap_or(text).to_owned(),
        Content::Text(text) => format!("\"{}", cx.reveal(node.line, text)),
        Content::Null => "null".to_owned(),
        Content::List(_) | Content::Map(_) => cx.reveal(node.line, &python_text(cx, node)),
    }
}

/// Replaces the longest keys first, and never inside a value. Also returns the keys that occur.
pub(super) fn replace_all<'a>(
    cx: &TemplateContext,
    template: &str,
    values: &'a TemplateMap,
    line: usize,
) -> (TemplateNode, BTreeSet<&'a str>) {
    let mut pairs = Vec::from_iter(values.iter().map(|(key, it)| (&**key, python_text(cx, it))));
    pairs.retain(|(key, _)| !key.is_empty());
    pairs.sort_by_key(|(key, _)| (std::cmp::Reverse(key.chars().count()), *key));
    let mut used = BTreeSet::new();
    let text = rewrite(cx, template, |text| {
        // Each piece is a value, or text that may still have keys.
        let mut pieces = vec![(false, text)];
        for (key, value) in &pairs {
            if !cx.afford(line, 1 + text.len() / 16 + pieces.len()) {
                return String::new();
            }
            for (is_value, piece) in std::mem::take(&mut pieces) {
                let parts = piece.splitn(if is_value { 1 } else { usize::MAX }, key);
                for (at, part) in parts
                    .enumerate()
                    .take_while(|(at, _)| *at == 0 || cx.afford(line, value.len() + NODE_WEIGHT))
                {
                    if at > 0 {
                        used.insert(*key);
                        pieces.push((true, value));
                    }
                    pieces.push((is_value, part));
                }
            }
        }
        pieces.into_iter().map(|(_, piece)| piece).collect()
    });
    (TemplateNode::text(line, text), used)
}

/// `str_replace` and its strict forms.
pub(super) fn replace_call(
    cx: &TemplateContext,
    name: &str,
    argument: &TemplateNode,
) -> Option<TemplateNode> {
    let (mut f, line) = (TemplateFields::of(cx, name, argument), argument.line);
    let (template, values) = (f.node("template"), f.node("params"));
    if is_unknown(&values) || is_unknown(&template) {
        return Some(unknown(line));
    }
    let (text, used) = replace_all(cx, template.as_str()?, values.as_map()?, line);
    for (key, value) in values.entries().filter(|_| name != "str_replace") {
        if !used.contains(key) {
            cx.refuse(
                value.line,
                format!("the template of {name} lacks {key:.100}; remove it from params"),
            );
        } else if name == "str_replace_vstrict"
            && ["", "[]", "{}"].contains(&python_text(cx, value).as_str())
        {
            cx.refuse(
                value.line,
                format!("the value of {key:.100} is empty, which {name} forbids; give one"),
            );
        }
    }
    Some(text)
}

/// Replaces one key in all texts of a tree, and in its keys too if `has_keys`.
pub(super) fn replace_in_tree(
    cx: &TemplateContext,
    node: &TemplateNode,
    pair: (&str, &str),
    has_keys: bool,
) -> TemplateNode {
    let ((key, value), line) = (pair, node.line);
    let replace = |text: &str| {
        rewrite(cx, text, |text| {
            match cx.afford(line, text.matches(key).count().saturating_mul(value.len())) {
                true => text.replace(key, value),
                false => String::new(),
            }
        })
    };
    let child = |node| replace_in_tree(cx, node, pair, has_keys);
    match &node.content {
        Content::Text(text) => TemplateNode::text(line, replace(text)),
        Content::List(items) => TemplateNode::list(line, items.iter().map(child)),
        Content::Map(map) => {
            let entries = map.iter().map(|(key, it)| {
                (
                    if has_keys {
                        replace(key).into()
                    } else {
                        key.clone()
                    },
                    child(it),
                )
            });
            TemplateNode::map(line, entries.collect())
        }
        Content::Null | Content::Plain(_) => node.clone(),
    }
}

pub(super) fn split(
    cx: &TemplateContext,
    separator: &str,
    whole: &TemplateNode,
    index: &[TemplateNode],
) -> Option<TemplateNode> {
    if whole.is_null() {
        return Some(whole.clone());
    }
    let (text, line) = (
        whole.as_str().filter(|_| !separator.is_empty())?,
        whole.line,
    );
    let all = cx.transform(line, text, |text| {
        let pieces = text
            .split(separator)
            .take_while(|_| cx.afford(line, NODE_WEIGHT));
        TemplateNode::list(line, pieces.map(|piece| TemplateNode::text(line, piece)))
    });
    let missing = || {
        cx.invalid(
            line,
            format!(
                "str_split has {} items, and not that index; count from 0",
                all.items().len()
            ),
        )
    };
    Some(select(&all, index).unwrap_or_else(missing))
}

pub(super) fn digest(
    cx: &TemplateContext,
    algorithm: &str,
    value: &str,
    line: usize,
) -> TemplateNode {
    let algorithm = match algorithm.to_ascii_lowercase().as_str() {
        "md5" => None,
        "sha1" => Some(&digest::SHA1_FOR_LEGACY_USE_ONLY),
        "sha256" => Some(&digest::SHA256),
        "sha384" => Some(&digest::SHA384),
        "sha512" => Some(&digest::SHA512),
        other => return cx.invalid(line, format!("the algorithm {other:.100} is not supported; use md5, sha1, sha256, sha384 or sha512")),
    };
    cx.transform(line, value, |text| {
        match text
            .chars()
            .map(u8::try_from)
            .collect::<Result<Vec<_>, _>>()
        {
            Ok(bytes) => TemplateNode::text(
                line,
                match algorithm {
                    Some(algorithm) => hex::encode(digest::digest(algorithm, &bytes)),
                    None => hex::encode(*md5::compute(&bytes)),
                },
            ),
            Err(_) => cx.invalid(line, "digest takes only Latin-1 characters, as in Heat"),
        }
    })
}

pub(super) fn make_url(cx: &TemplateContext, argument: &TemplateNode) -> TemplateNode {
    let (mut f, line) = (TemplateFields::of(cx, "make_url", argument), argument.line);
    let quote = |text: &str, reserved| {
        rewrite(cx, text, |it| utf8_percent_encode(it, reserved).to_string())
    };
    let around = |before: &str, text: String, after: &str| {
        if text.is_empty() {
            text
        } else {
            format!("{before}{text}{after}")
        }
    };
    let (port, query) = (f.text("port").unwrap_or_default(), f.nested("query").rest());
    if !port.is_empty()
        && placeholder::within(&port).next().is_none()
        && !port.parse::<u16>().is_ok_and(|it| it > 0)
    {
        return cx.invalid(
            line,
            format!("the port of make_url is \"{port:.100}\"; use 1 to 65535"),
        );
    }
    let [scheme, user, password, host, path, fragment] =
        ["scheme", "username", "password", "host", "path", "fragment"]
            .map(|key| f.text(key).unwrap_or_default());
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let is_ipv6 = host.contains(':') && placeholder::within(host).next().is_none();
    let host = if is_ipv6 {
        around("[", quote(host, RESERVED_IN_HOST), "]")
    } else {
        quote(host, RESERVED_IN_HOST)
    };
    let login = around(
        "",
        quote(&user, RESERVED) + &around(":", quote(&password, RESERVED), ""),
        "@",
    );
    let authority = login + &host + &around(":", port, "");
    let form = |text: &str| {
        rewrite(cx, text, |it| {
            utf8_percent_encode(it, RESERVED_IN_PATH)
                .to_string()
                .replace("%20", "+")
        })
    };
    let query = Vec::from_iter(
        query
            .iter()
            .map(|(key, it)| format!("{}={}", form(key), form(&python_text(cx, it)))),
    );
    let has_authority =
        !authority.is_empty() || ["file", "ftp", "http", "https"].contains(&scheme.as_str());
    let slash = if has_authority && !path.is_empty() && !path.starts_with('/') {
        "/"
    } else {
        ""
    };
    let parts = [
        around("", scheme, ":"),
        if has_authority {
            format!("//{authority}{slash}")
        } else {
            String::new()
        },
        quote(&path, RESERVED_IN_PATH),
        around("?", query.join("&"), ""),
        around("#", quote(&fragment, RESERVED_IN_PATH), ""),
    ];
    TemplateNode::text(line, parts.concat())
}
