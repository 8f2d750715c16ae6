//! `unresolved`: the names that an attribute refers to and its ad does not have.

use std::collections::BTreeSet;

use super::patterns::compiled;
use crate::ad::{AdAttributeName, ClassAd};
use crate::evaluate::AdScope;
use crate::expression::AdExpression;
use crate::value::AdValue;

const TARGET: &str = "target.";

fn names_scope(expression: &AdExpression, scope: &str) -> bool {
    matches!(expression, AdExpression::Name(name) if name.eq_ignore_ascii_case(scope))
}

/// The names that `expression` refers to and `lookup` does not find, following the attributes that
/// it does find.
pub(crate) fn missing<'a>(
    expression: &'a AdExpression,
    lookup: impl Fn(&str) -> Option<&'a AdExpression>,
) -> Vec<String> {
    let (mut missing, mut followed) = (BTreeSet::new(), BTreeSet::new());
    // Each pending expression with its enclosing ads.
    let mut open: Vec<(&AdExpression, Vec<&ClassAd>)> = vec![(expression, Vec::new())];
    while let Some((expression, mut within)) = open.pop() {
        let is_inner = |name: &str| within.iter().any(|ad| ad.get(name).is_some());
        let is_known = |name: &str| is_inner(name) || lookup(name).is_some();
        let (name, parts): (Option<&str>, Vec<&AdExpression>) = match expression {
            AdExpression::Literal(_) => continue,
            AdExpression::Name(name) if is_inner(name) => continue,
            AdExpression::Name(name) | AdExpression::Root(name) => (Some(name), Vec::new()),
            AdExpression::Of(of, name) if names_scope(of, "my") => (Some(name), Vec::new()),
            AdExpression::Of(of, name) if names_scope(of, "target") => {
                missing.insert(AdAttributeName::from(format!("{TARGET}{name}").as_str()));
                continue;
            }
            AdExpression::Of(of, _) if matches!(&**of, AdExpression::Name(of) if !is_known(of)) => {
                missing.insert(AdAttributeName::from(expression.to_string().as_str()));
                continue;
            }
            AdExpression::Of(inside, _)
            | AdExpression::Unary(_, inside)
            | AdExpression::Group(inside) => (None, vec![inside]),
            AdExpression::At { of: a, index: b } => (None, vec![a, b]),
            AdExpression::Chain(first, rest) => (
                None,
                rest.iter().map(|(_, e)| e).chain([&**first]).collect(),
            ),
            AdExpression::Choice {
                condition: a,
                then: b,
                otherwise: c,
            } => (None, [&**a, &**c].into_iter().chain(b.as_deref()).collect()),
            AdExpression::Call(_, all) => (None, all.iter().collect()),
            AdExpression::List(all) => (None, all.iter().collect()),
            AdExpression::Ad(ad) => {
                within.push(ad);
                (None, ad.iter().map(|(_, e)| e).collect())
            }
        };
        open.extend(parts.into_iter().map(|part| (part, within.clone())));
        if let Some(name) = name.filter(|name| followed.insert(AdAttributeName::from(*name))) {
            match lookup(name) {
                Some(found) => open.push((found, Vec::new())),
                None => missing.extend([AdAttributeName::from(name)]),
            }
        }
    }
    // Sorted with their scope and returned without it, as in HTCondor.
    let names = missing
        .iter()
        .map(|name| name.as_str().trim_start_matches(TARGET));
    let mut seen = BTreeSet::new();
    names
        .filter(|name| seen.insert(AdAttributeName::from(*name)))
        .map(str::to_owned)
        .collect()
}

/// The unresolved names, separated by commas. With a pattern, whether any of them matches it.
pub(super) fn unresolved(
    attribute: &AdExpression,
    pattern: Option<AdValue>,
    scope: Option<&AdScope>,
) -> AdValue {
    let name = match attribute {
        AdExpression::Name(name) => name,
        AdExpression::Of(of, name) if names_scope(of, "my") => name,
        _ => return AdValue::Error,
    };
    let lookup = |name: &str| scope?.find(name);
    let Some(expression) = lookup(name) else {
        return AdValue::Undefined;
    };
    let missing = missing(expression, lookup);
    let mut names = missing.iter().map(String::as_str);
    match pattern {
        None => AdValue::text(names.collect::<Vec<_>>().join(",")),
        Some(AdValue::Text(pattern)) => compiled(&pattern, "i").map_or(AdValue::Error, |pattern| {
            AdValue::Bool(names.any(|name| pattern.is_match(name)))
        }),
        Some(_) => AdValue::Error,
    }
}
