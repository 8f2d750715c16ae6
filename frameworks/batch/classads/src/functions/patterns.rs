//! Regular expression functions. A pattern matches any substring unless it is anchored.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use regex::{Regex, RegexBuilder};

use crate::evaluate::AdEvaluation;
use crate::value::AdValue;

use super::string_lists;

/// The size limit of one compiled pattern.
const SIZE_MAX: usize = 256 * 1024;

fn pattern(text: &AdValue, options: Option<&AdValue>) -> Option<Rc<Regex>> {
    let AdValue::Text(text) = text else {
        return None;
    };
    let options = match options {
        None => "",
        Some(AdValue::Text(options)) => options,
        Some(_) => return None,
    };
    compiled(text, options)
}

/// Compiles a pattern, with a cache. Compiling takes a hundred times as long as matching, and one
/// pattern is matched against every machine.
pub(crate) fn compiled(text: &str, options: &str) -> Option<Rc<Regex>> {
    const CACHE_SIZE: usize = 64;
    thread_local! {
        static MADE: RefCell<BTreeMap<[String; 2], Option<Rc<Regex>>>> = RefCell::default();
    }
    MADE.with_borrow_mut(|cache| {
        if cache.len() > CACHE_SIZE {
            cache.clear();
        }
        let known = cache.entry([text, options].map(str::to_owned));
        known
            .or_insert_with(|| compile(text, options).map(Rc::new))
            .clone()
    })
}

fn compile(text: &str, options: &str) -> Option<Regex> {
    let has_option = |letter: char| options.to_ascii_lowercase().contains(letter);
    let built = RegexBuilder::new(text)
        .case_insensitive(has_option('i'))
        .multi_line(has_option('m'))
        .dot_matches_new_line(has_option('s'))
        .ignore_whitespace(has_option('x'))
        .size_limit(SIZE_MAX)
        .build();
    built.ok()
}

/// Expands a replacement string, in which `\1` is the first capture group.
pub(crate) fn expand_captures(captures: &regex::Captures<'_>, with: &str) -> String {
    let mut text = String::new();
    let mut chars = with.chars().peekable();
    while let Some(c) = chars.next() {
        let digit = if c == '\\' {
            chars.peek().and_then(|c| c.to_digit(10))
        } else {
            None
        };
        match digit {
            Some(digit) => {
                chars.next();
                let group = captures.get(digit as usize);
                text.push_str(group.map_or("", |group| group.as_str()));
            }
            None => text.push(c),
        }
    }
    text
}

pub(super) fn call(
    evaluation: &mut AdEvaluation<'_>,
    name: &str,
    arguments: &[AdValue],
) -> Option<AdValue> {
    let takes = match name {
        "regexp" | "regexpmember" | "stringlist_regexpmember" => 2,
        "regexps" | "replace" | "replaceall" => 3,
        _ => return None,
    };
    let (required, options) = arguments.split_at_checked(takes)?;
    if let Some(nothing) = super::propagated(required) {
        return Some(nothing);
    }
    let options = match (name, options) {
        (_, []) => None,
        // This function takes delimiters before the options.
        ("stringlist_regexpmember", [_, options]) => Some(options),
        ("stringlist_regexpmember", [_]) => None,
        (_, [options]) => Some(options),
        _ => return None,
    };
    let pattern = pattern(required.first()?, options)?;
    let text = required.get(1)?;
    if let ("regexpmember", AdValue::List(list)) = (name, text) {
        let mut found = false;
        for item in evaluation.items(list) {
            let AdValue::Text(item) = item else {
                return None;
            };
            found |= pattern.is_match(&item);
        }
        return Some(AdValue::Bool(found));
    }
    let AdValue::Text(text) = text else {
        return None;
    };
    let with = match required.get(2) {
        None => "",
        Some(AdValue::Text(with)) => with,
        Some(_) => return None,
    };
    Some(match name {
        "regexp" => AdValue::Bool(pattern.is_match(text)),
        "stringlist_regexpmember" => {
            let delimiters = match arguments.get(2) {
                Some(AdValue::Text(delimiters)) => delimiters,
                _ => " ,",
            };
            let items = string_lists::items(text, delimiters);
            AdValue::Bool(items.iter().any(|item| pattern.is_match(item)))
        }
        "regexps" => {
            let found = pattern.captures(text);
            AdValue::text(found.map_or_else(String::new, |found| expand_captures(&found, with)))
        }
        "replace" => AdValue::text(pattern.replace(text, |found: &regex::Captures<'_>| {
            expand_captures(found, with)
        })),
        "replaceall" => {
            let by = |found: &regex::Captures<'_>| expand_captures(found, with);
            AdValue::text(pattern.replace_all(text, by))
        }
        _ => return None,
    })
}
