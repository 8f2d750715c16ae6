//! String functions, including those for program arguments and environments.

use crate::evaluate::AdEvaluation;
use crate::value::AdValue;

use super::{propagated, string_lists};

pub(super) fn call(
    evaluation: &mut AdEvaluation<'_>,
    name: &str,
    arguments: &[AdValue],
) -> Option<AdValue> {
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
        && let Some(first) = arguments.iter().find(|value| value.is_undefined_or_error())
    {
        return Some(first.clone());
    }
    let undefined = arguments
        .iter()
        .any(|value| matches!(value, AdValue::Undefined));
    if undefined && name.ends_with("cmp") {
        return Some(AdValue::Undefined);
    }
    if let Some(nothing) = propagated(arguments) {
        return Some(nothing);
    }
    let texts: Vec<String> = arguments.iter().map(AdValue::to_text).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    match (name, texts.as_slice()) {
        ("string", [text]) => Some(AdValue::text(text)),
        ("strcat", all) => Some(AdValue::text(all.concat())),
        ("substr", _) => substr(arguments),
        ("strcmp", [a, b]) => Some(AdValue::Int(a.cmp(b) as i64)),
        ("stricmp", [a, b]) => {
            let (a, b) = (a.to_ascii_lowercase(), b.to_ascii_lowercase());
            Some(AdValue::Int(a.cmp(&b) as i64))
        }
        ("toupper", [text]) => Some(AdValue::text(text.to_ascii_uppercase())),
        ("tolower", [text]) => Some(AdValue::text(text.to_ascii_lowercase())),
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
            let all = text
                .split(';')
                .filter(|one| !one.is_empty())
                .map(quote_word);
            Some(AdValue::text(all.collect::<Vec<_>>().join(" ")))
        }
        ("mergeenvironment", all) => {
            let mut merged: Vec<String> = Vec::new();
            for one in all.iter().flat_map(|text| split_words(text)) {
                let name = |text: &str| text.split('=').next().map(ToOwned::to_owned);
                match merged.iter_mut().find(|known| name(known) == name(&one)) {
                    Some(known) => *known = one,
                    None => merged.push(one),
                }
            }
            let merged: Vec<String> = merged.iter().map(|one| quote_word(one)).collect();
            Some(AdValue::text(merged.join(" ")))
        }
        ("listtoargs", _) => {
            let [AdValue::List(list)] = arguments else {
                return None;
            };
            let all = evaluation.items(list);
            let all: Vec<String> = all.iter().map(|one| quote_word(&one.to_text())).collect();
            Some(AdValue::text(all.join(" ")))
        }
        ("argstolist", [text]) => Some(AdValue::list(split_words(text).iter().map(AdValue::text))),
        _ => None,
    }
}

fn list_of(texts: &[&str]) -> AdValue {
    AdValue::list(texts.iter().map(AdValue::text))
}

/// Joins the other arguments, or the items of lists among them, with the first argument as
/// separator.
fn join(evaluation: &mut AdEvaluation<'_>, arguments: &[AdValue]) -> Option<AdValue> {
    let (separator, rest) = match arguments {
        [only @ AdValue::List(_)] => (String::new(), std::slice::from_ref(only)),
        [separator, rest @ ..] if !separator.is_undefined_or_error() => (separator.to_text(), rest),
        [AdValue::Undefined, ..] => return Some(AdValue::Undefined),
        _ => return None,
    };
    let mut all = Vec::new();
    for value in rest {
        match value {
            AdValue::List(list) => all.extend(evaluation.items(list)),
            other => all.push(other.clone()),
        }
    }
    if all.iter().any(|value| matches!(value, AdValue::Error)) {
        return None;
    }
    let defined = all
        .iter()
        .filter(|value| !matches!(value, AdValue::Undefined));
    let defined: Vec<String> = defined.map(AdValue::to_text).collect();
    Some(AdValue::text(defined.join(&separator)))
}

/// A negative offset or length counts from the end of the string.
fn substr(arguments: &[AdValue]) -> Option<AdValue> {
    let (AdValue::Text(text), AdValue::Int(from)) = (arguments.first()?, arguments.get(1)?) else {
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
        [AdValue::Int(len @ 0..)] => from.saturating_add(*len),
        [AdValue::Int(len)] => size.saturating_add(*len),
        _ => return None,
    };
    let to = to.clamp(from, size);
    let bytes = text.as_bytes();
    let part = bytes.get(usize::try_from(from).ok()?..usize::try_from(to).ok()?)?;
    Some(AdValue::text(String::from_utf8_lossy(part)))
}

/// Quotes a word in HTCondor's new syntax for arguments and environments: whitespace separates
/// words and single quotes group them.
fn quote_word(word: &str) -> String {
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

fn split_words(text: &str) -> Vec<String> {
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
