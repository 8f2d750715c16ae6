//! String functions, including those for program arguments and environments.

use crate::evaluate::Evaluation;
use crate::value::Value;

use super::{nothing, string_lists};

pub(super) fn call(
    evaluation: &mut Evaluation<'_>,
    name: &str,
    arguments: &[Value],
) -> Option<Value> {
    if name == "join" {
        return join(evaluation, arguments);
    }
    let known = [
        "string",
        "strcat",
        "substr",
        "strcmp",
        "stricmp",
        "toupper",
        "tolower",
        "split",
        "splitusername",
        "splitslotname",
        "envv1tov2",
        "mergeenvironment",
        "listtoargs",
        "argstolist",
        "userhome",
    ];
    if !known.contains(&name) {
        return None;
    }
    if name == "userhome" {
        // The evaluator has no access to user accounts, so the result is the default argument.
        return Some(arguments.get(1).cloned().unwrap_or_default());
    }
    if name == "strcat"
        && let Some(first) = arguments.iter().find(|value| value.is_nothing())
    {
        return Some(first.clone());
    }
    let undefined = arguments
        .iter()
        .any(|value| matches!(value, Value::Undefined));
    if undefined && name.ends_with("cmp") {
        return Some(Value::Undefined);
    }
    if let Some(nothing) = nothing(arguments) {
        return Some(nothing);
    }
    let texts: Vec<String> = arguments.iter().map(Value::to_text).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    match (name, texts.as_slice()) {
        ("string", [text]) => Some(Value::text(text)),
        ("strcat", all) => Some(Value::text(all.concat())),
        ("substr", _) => substr(arguments),
        ("strcmp", [a, b]) => Some(Value::Int(a.cmp(b) as i64)),
        ("stricmp", [a, b]) => {
            let (a, b) = (a.to_ascii_lowercase(), b.to_ascii_lowercase());
            Some(Value::Int(a.cmp(&b) as i64))
        }
        ("toupper", [text]) => Some(Value::text(text.to_ascii_uppercase())),
        ("tolower", [text]) => Some(Value::text(text.to_ascii_lowercase())),
        ("split", [text]) => Some(list_of(&string_lists::items(text, " ,"))),
        ("split", [text, delimiters]) => Some(list_of(&string_lists::items(text, delimiters))),
        ("splitusername", [text]) => {
            let (user, domain) = text.split_once('@').unwrap_or((text, ""));
            Some(list_of(&[user, domain]))
        }
        ("splitslotname", [text]) => {
            let (slot, machine) = text.split_once('@').unwrap_or(("", text));
            Some(list_of(&[slot, machine]))
        }
        ("envv1tov2", [text]) => {
            let all = text.split(';').filter(|one| !one.is_empty()).map(quoted);
            Some(Value::text(all.collect::<Vec<_>>().join(" ")))
        }
        ("mergeenvironment", all) => {
            let mut merged: Vec<String> = Vec::new();
            for one in all.iter().flat_map(|text| words(text)) {
                let name = |text: &str| text.split('=').next().map(ToOwned::to_owned);
                match merged.iter_mut().find(|known| name(known) == name(&one)) {
                    Some(known) => *known = one,
                    None => merged.push(one),
                }
            }
            let merged: Vec<String> = merged.iter().map(|one| quoted(one)).collect();
            Some(Value::text(merged.join(" ")))
        }
        ("listtoargs", _) => {
            let [Value::List(list)] = arguments else {
                return None;
            };
            let all = evaluation.items(list);
            let all: Vec<String> = all.iter().map(|one| quoted(&one.to_text())).collect();
            Some(Value::text(all.join(" ")))
        }
        ("argstolist", [text]) => Some(Value::list(words(text).iter().map(Value::text))),
        _ => None,
    }
}

fn list_of(texts: &[&str]) -> Value {
    Value::list(texts.iter().map(Value::text))
}

/// Joins the other arguments, or the items of lists among them, with the first argument as
/// separator.
fn join(evaluation: &mut Evaluation<'_>, arguments: &[Value]) -> Option<Value> {
    let (between, rest) = match arguments {
        [only @ Value::List(_)] => (String::new(), std::slice::from_ref(only)),
        [between, rest @ ..] if !between.is_nothing() => (between.to_text(), rest),
        [Value::Undefined, ..] => return Some(Value::Undefined),
        _ => return None,
    };
    let mut all = Vec::new();
    for value in rest {
        match value {
            Value::List(list) => all.extend(evaluation.items(list)),
            other => all.push(other.clone()),
        }
    }
    if all.iter().any(|value| matches!(value, Value::Error)) {
        return None;
    }
    let there = all
        .iter()
        .filter(|value| !matches!(value, Value::Undefined));
    let there: Vec<String> = there.map(Value::to_text).collect();
    Some(Value::text(there.join(&between)))
}

/// A negative offset or length counts from the end of the string.
fn substr(arguments: &[Value]) -> Option<Value> {
    let (Value::Text(text), Value::Int(from)) = (arguments.first()?, arguments.get(1)?) else {
        return None;
    };
    let size = i64::try_from(text.len()).ok()?;
    let from = if *from < 0 {
        size.saturating_add(*from)
    } else {
        *from
    };
    let from = from.clamp(0, size);
    let to = match arguments.get(2..)? {
        [] => size,
        [Value::Int(len @ 0..)] => from.saturating_add(*len),
        [Value::Int(len)] => size.saturating_add(*len),
        _ => return None,
    };
    let to = to.clamp(from, size);
    let bytes = text.as_bytes();
    let part = bytes.get(usize::try_from(from).ok()?..usize::try_from(to).ok()?)?;
    Some(Value::text(String::from_utf8_lossy(part)))
}

/// Quotes a word in HTCondor's new syntax for arguments and environments: whitespace separates
/// words and single quotes group them.
fn quoted(word: &str) -> String {
    let mut text = String::new();
    for c in word.chars() {
        match c {
            '\'' => text.push_str("''''"),
            c if c.is_whitespace() => {
                text.push('\'');
                text.push(c);
                text.push('\'');
            }
            c => text.push(c),
        }
    }
    if text.is_empty() {
        "''".to_owned()
    } else {
        text
    }
}

fn words(text: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut word: Option<String> = None;
    let mut is_quoted = false;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c == '\'' {
            let doubled = is_quoted && chars.next_if_eq(&'\'').is_some();
            let word = word.get_or_insert_default();
            if doubled {
                word.push('\'');
            } else {
                is_quoted = !is_quoted;
            }
        } else if c.is_whitespace() && !is_quoted {
            all.extend(word.take());
        } else {
            word.get_or_insert_default().push(c);
        }
    }
    all.extend(word);
    all
}
