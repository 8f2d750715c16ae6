//! Puts named arguments, as in `split(maxSplits => 1)`, and skipped ones in their positions.

use serde_json::Value;

use super::pair;
use super::parse::Expression;

/// Functions with one list of their parameters. A default stands where a later one may follow.
const SIGNATURES: [(&str, &str); 31] = [
    ("all any where", "collection predicate"),
    ("bool float int str", "value"),
    ("contains", "collection value"),
    ("containsKey get", "dict key default"),
    ("distinct toDict", "collection keySelector valueSelector"),
    ("first last", "collection default"),
    ("indexOf", "collection item"),
    ("indexOf", "string sub start length"),
    ("isDict isList isString", "arg"),
    ("isEmpty", "string trim=true chars"),
    ("join", "sequence separator"),
    ("join", "separator sequence"),
    ("join", "collection1 collection2 predicate selector"),
    ("len", "collection"),
    ("len", "dict"),
    ("len", "sequence"),
    ("len", "string"),
    ("limit skip take", "collection count"),
    ("matches", "string regexp"),
    ("max min", "a b"),
    ("max min sum", "collection initial"),
    ("orderBy orderByDescending", "collection selector"),
    ("range", "stop"),
    ("range", "start stop step"),
    ("replace", "collection position value count"),
    ("replace", "string old new count"),
    ("replace", "string replacements count"),
    ("select selectMany", "collection selector"),
    ("split", "string separator=null maxSplits"),
    ("substring", "string start length"),
    ("trim", "string chars"),
];

/// An argument that is left out before a comma. No function takes it as a value.
pub(super) const SKIPPED: Expression<'_> = Expression::Call(",", Vec::new());

/// A call. Arguments that fit no signature stay as they are.
pub(super) fn call<'a>(name: &'a str, arguments: Vec<Expression<'a>>) -> Expression<'a> {
    let mut signatures =
        (SIGNATURES.iter()).filter(|(names, _)| names.split(' ').any(|it| it == name));
    let ordered = signatures.find_map(|(_, parameters)| in_order(parameters, &arguments));
    Expression::Call(name, ordered.unwrap_or(arguments))
}

fn in_order<'a>(parameters: &str, arguments: &[Expression<'a>]) -> Option<Vec<Expression<'a>>> {
    let parameters = parameters
        .split(' ')
        .map(|it| it.split_once('=').unwrap_or((it, "")));
    let parameters = Vec::from_iter(parameters);
    let mut given = vec![None; parameters.len()];
    for (position, argument) in arguments.iter().enumerate() {
        let (position, value) = match (pair(argument), argument) {
            (Some([Expression::Constant(Value::String(name)), value]), _) => {
                (parameters.iter().position(|it| it.0 == name)?, value)
            }
            (_, Expression::Call(",", _)) => continue,
            _ => (position, argument),
        };
        given
            .get_mut(position)?
            .replace(value)
            .is_none()
            .then_some(())?;
    }
    given.truncate(given.iter().rposition(Option::is_some)? + 1);
    let fill = |(given, (_, default)): (Option<&Expression<'a>>, (&str, &str))| {
        given
            .cloned()
            .or_else(|| default.parse().ok().map(Expression::Constant))
    };
    given.into_iter().zip(parameters).map(fill).collect()
}
