//! `unresolved`: the names that an attribute refers to and its ad does not have.

use std::collections::BTreeSet;

use super::patterns::compiled;
use crate::ad::{Ad, Name};
use crate::evaluate::Scope;
use crate::expression::Expression;
use crate::value::Value;

const TARGET: &str = "target.";

fn is(expression: &Expression, scope: &str) -> bool {
    matches!(expression, Expression::Name(name) if name.eq_ignore_ascii_case(scope))
}

/// The names that `expression` refers to and `own` does not find, following the attributes that it
/// does find.
pub(crate) fn missing<'a>(
    expression: &'a Expression,
    own: impl Fn(&str) -> Option<&'a Expression>,
) -> Vec<String> {
    let (mut missing, mut followed) = (BTreeSet::new(), BTreeSet::new());
    // Each pending expression with its enclosing ads.
    let mut open: Vec<(&Expression, Vec<&Ad>)> = vec![(expression, Vec::new())];
    while let Some((expression, mut within)) = open.pop() {
        let is_inner = |name: &str| within.iter().any(|ad| ad.get(name).is_some());
        let is_known = |name: &str| is_inner(name) || own(name).is_some();
        let (name, parts): (Option<&str>, Vec<&Expression>) = match expression {
            Expression::Literal(_) => continue,
            Expression::Name(name) if is_inner(name) => continue,
            Expression::Name(name) | Expression::Root(name) => (Some(name), Vec::new()),
            Expression::Of(of, name) if is(of, "my") => (Some(name), Vec::new()),
            Expression::Of(of, name) if is(of, "target") => {
                missing.insert(Name::from(format!("{TARGET}{name}").as_str()));
                continue;
            }
            Expression::Of(of, _) if matches!(&**of, Expression::Name(of) if !is_known(of)) => {
                missing.insert(Name::from(expression.to_string().as_str()));
                continue;
            }
            Expression::Of(inside, _)
            | Expression::Unary(_, inside)
            | Expression::Group(inside) => (None, vec![inside]),
            Expression::At { of: a, index: b } => (None, vec![a, b]),
            Expression::Chain(first, rest) => (
                None,
                rest.iter().map(|(_, e)| e).chain([&**first]).collect(),
            ),
            Expression::Choice {
                condition: a,
                then: b,
                otherwise: c,
            } => (None, [&**a, &**c].into_iter().chain(b.as_deref()).collect()),
            Expression::Call(_, all) => (None, all.iter().collect()),
            Expression::List(all) => (None, all.iter().collect()),
            Expression::Ad(ad) => {
                within.push(ad);
                (None, ad.iter().map(|(_, e)| e).collect())
            }
        };
        open.extend(parts.into_iter().map(|part| (part, within.clone())));
        if let Some(name) = name.filter(|name| followed.insert(Name::from(*name))) {
            match own(name) {
                Some(found) => open.push((found, Vec::new())),
                None => missing.extend([Name::from(name)]),
            }
        }
    }
    // Sorted with their scope and returned without it, as in HTCondor.
    let names = missing
        .iter()
        .map(|name| name.as_str().trim_start_matches(TARGET));
    let mut told = BTreeSet::new();
    names
        .filter(|name| told.insert(Name::from(*name)))
        .map(str::to_owned)
        .collect()
}

/// The unresolved names, separated by commas. With a pattern, whether any of them matches it.
pub(super) fn unresolved(
    attribute: &Expression,
    pattern: Option<Value>,
    scope: Option<&Scope>,
) -> Value {
    let name = match attribute {
        Expression::Name(name) => name,
        Expression::Of(of, name) if is(of, "my") => name,
        _ => return Value::Error,
    };
    let own = |name: &str| scope?.find(name);
    let Some(expression) = own(name) else {
        return Value::Undefined;
    };
    let missing = missing(expression, own);
    let mut names = missing.iter().map(String::as_str);
    match pattern {
        None => Value::text(names.collect::<Vec<_>>().join(",")),
        Some(Value::Text(pattern)) => compiled(&pattern, "i").map_or(Value::Error, |pattern| {
            Value::Bool(names.any(|name| pattern.is_match(name)))
        }),
        Some(_) => Value::Error,
    }
}
