//! Version comparison: `8.10` sorts after `8.9`.

use crate::value::AdValue;

/// Compares like the C library's `strverscmp`: digit runs by numeric value, except that those with
/// a leading 0 compare as fractions. A negative result means that `a` sorts first.
fn compare(a: &str, b: &str) -> i64 {
    let (a, b) = (a.as_bytes(), b.as_bytes());
    let same = a.iter().zip(b).take_while(|(x, y)| x == y).count();
    let is_digit = |byte: &&u8| byte.is_ascii_digit();
    let before = a[..same].iter().rev().take_while(is_digit).count();
    let begin = same - before;
    let digits = |text: &[u8]| text[begin..].iter().take_while(is_digit).count();
    let (next_a, next_b) = (a.get(same), b.get(same));
    let begins_with_0 = |text: &[u8]| text.get(begin) == Some(&b'0');
    if digits(a) > 0 && digits(b) > 0 && !begins_with_0(a) && !begins_with_0(b) {
        let len = |text| i64::try_from(digits(text)).unwrap_or(i64::MAX);
        if len(a) != len(b) {
            return len(a) - len(b);
        }
    }
    let only_zeros = before > 0 && a[begin..same].iter().all(|byte| *byte == b'0');
    if only_zeros {
        let has_digit = |next: Option<&u8>| next.is_some_and(u8::is_ascii_digit);
        match (has_digit(next_a), has_digit(next_b)) {
            (true, false) => return -1,
            (false, true) => return 1,
            _ => {}
        }
    }
    let byte = |next: Option<&u8>| next.copied().map_or(0, i64::from);
    byte(next_a) - byte(next_b)
}

pub(super) fn call(name: &str, arguments: &[AdValue]) -> Option<AdValue> {
    let is_known = name.starts_with("version") && arguments.len() >= 2;
    if !is_known {
        return None;
    }
    if arguments
        .iter()
        .any(|value| matches!(value, AdValue::Undefined))
    {
        return Some(AdValue::Undefined);
    }
    if arguments
        .iter()
        .any(|value| matches!(value, AdValue::Error))
    {
        return None;
    }
    let texts: Vec<String> = arguments.iter().map(AdValue::to_text).collect();
    if let ("version_in_range", [version, low, high]) = (name, texts.as_slice()) {
        let is_in = compare(low, version) <= 0 && compare(version, high) <= 0;
        return Some(AdValue::Bool(is_in));
    }
    let [a, b] = texts.as_slice() else {
        return None;
    };
    let order = compare(a, b);
    Some(match name {
        "versioncmp" => AdValue::Int(order),
        "versiongt" => AdValue::Bool(order > 0),
        "versionge" => AdValue::Bool(order >= 0),
        "versionlt" => AdValue::Bool(order < 0),
        "versionle" => AdValue::Bool(order <= 0),
        "versioneq" => AdValue::Bool(order == 0),
        _ => return None,
    })
}
