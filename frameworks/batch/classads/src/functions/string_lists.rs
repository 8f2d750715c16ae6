//! Functions on lists that are written as one string: `"a, b, c"`.

use crate::value::AdValue;

use super::lists::summary;
use super::numbers::leading_number;

/// The items between spaces and commas, or other delimiters.
pub(super) fn items<'a>(text: &'a str, delimiters: &'a str) -> Vec<&'a str> {
    let items = text.split(|c| delimiters.contains(c)).map(str::trim);
    items.filter(|item| !item.is_empty()).collect()
}

fn same(a: &str, b: &str, any_case: bool) -> bool {
    a == b || (any_case && a.eq_ignore_ascii_case(b))
}

pub(super) fn call(name: &str, arguments: &[AdValue]) -> Option<AdValue> {
    let name = name.strip_prefix("stringlist")?;
    let takes = match name {
        "size" | "sum" | "avg" | "min" | "max" => 1,
        "member" | "imember" | "sintersect" | "siintersect" | "subsetmatch" | "isubsetmatch" => 2,
        _ => return None,
    };
    let (lists, delimiters) = arguments.split_at_checked(takes)?;
    let delimiters = match delimiters {
        [] => " ,",
        [AdValue::Text(delimiters)] => delimiters,
        _ => return None,
    };
    let texts = lists.iter().map(|value| match value {
        AdValue::Text(text) => Some(&**text),
        _ => None,
    });
    let Some(texts) = texts.collect::<Option<Vec<&str>>>() else {
        return match lists {
            [AdValue::Text(_), AdValue::Undefined] | [AdValue::Undefined, AdValue::Text(_)]
                if name.ends_with("member") =>
            {
                Some(AdValue::Bool(false))
            }
            [AdValue::Undefined] | [AdValue::Undefined, AdValue::Undefined] => {
                Some(AdValue::Undefined)
            }
            _ => None,
        };
    };
    let any_case = name.starts_with('i') || name == "siintersect";
    match (name, texts.as_slice()) {
        ("size", [list]) => Some(AdValue::Int(
            i64::try_from(items(list, delimiters).len()).ok()?,
        )),
        (_, [list]) => {
            let list = items(list, delimiters);
            let is_whole = list.iter().all(|item| !item.contains(['.', 'e', 'E']));
            let numbers = list
                .iter()
                .map(|item| leading_number(item).map(AdValue::Real));
            let numbers: Vec<AdValue> = numbers.collect::<Option<_>>()?;
            if numbers.is_empty() {
                let none = matches!(name, "min" | "max");
                return Some(if none {
                    AdValue::Undefined
                } else {
                    AdValue::Real(0.0)
                });
            }
            let found = summary(name, &numbers)?;
            Some(match found {
                AdValue::Real(x) if is_whole => AdValue::Int(super::numbers::truncate(x)),
                other => other,
            })
        }
        ("member" | "imember", [item, list]) => {
            let mut list = items(list, delimiters).into_iter();
            Some(AdValue::Bool(list.any(|known| same(known, item, any_case))))
        }
        (_, [some, all]) => {
            let (some, all) = (items(some, delimiters), items(all, delimiters));
            let is_there = |item: &&str| all.iter().any(|known| same(known, item, any_case));
            let mut some = some.iter();
            Some(AdValue::Bool(if name.ends_with("subsetmatch") {
                some.all(is_there)
            } else {
                some.any(is_there)
            }))
        }
        _ => None,
    }
}
