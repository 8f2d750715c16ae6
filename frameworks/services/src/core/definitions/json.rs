//! Parses user-written JSON, with size limits, type errors by path, and warnings for unknown
//! fields.

use serde_json::{Map, Value};

use allotment_types::text;

use crate::core::response::{ServicesResponse, ValidationProblems};

/// The largest body that is read, in bytes.
pub const BODY_LEN_MAX: usize = 1024 * 1024;
/// The deepest nesting that is read.
pub const DEPTH_MAX: usize = 64;

/// Why a request body or a file is not accepted as JSON.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JsonBodyError {
    #[error("it has {len} bytes; the limit is {BODY_LEN_MAX}")]
    TooLarge { len: usize },
    #[error(transparent)]
    Decode(#[from] text::TextError),
    #[error("it is nested {depth} levels deep; the limit is {DEPTH_MAX}")]
    TooDeep { depth: usize },
    #[error("it is empty")]
    Empty,
    #[error(
        "{error}: JSON has no comments; remove the line, or use a field such as \"_comment\": \
         \"...\""
    )]
    Comment { error: serde_json::Error },
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
}

/// Parses a request body.
///
/// # Errors
/// 400 in Marathon's form if [`parse`] rejects it.
pub fn read(body: &[u8]) -> Result<Value, ServicesResponse> {
    parse(body).map_err(|error| {
        let body = serde_json::json!({ "message": "Invalid JSON", "details": error.to_string() });
        ServicesResponse::json(400, body)
    })
}

/// Parses a body or a file in any common text encoding.
///
/// # Errors
/// The text is not JSON, is nested too deeply or is too large.
pub fn parse(body: &[u8]) -> Result<Value, JsonBodyError> {
    if body.len() > BODY_LEN_MAX {
        return Err(JsonBodyError::TooLarge { len: body.len() });
    }
    let text = text::decode(body)?;
    // Checked before parsing, because the parser is recursive.
    let depth = depth(text.as_bytes());
    if depth > DEPTH_MAX {
        return Err(JsonBodyError::TooDeep { depth });
    }
    serde_json::from_str(&text).map_err(|error| {
        if text.trim().is_empty() {
            return JsonBodyError::Empty;
        }
        let line = text.lines().nth(error.line().saturating_sub(1));
        let line = line.unwrap_or_default().trim_start();
        if ["//", "/*", "#"].iter().any(|mark| line.starts_with(mark)) {
            return JsonBodyError::Comment { error };
        }
        JsonBodyError::Syntax(error)
    })
}

/// How deep brackets nest outside of strings.
fn depth(body: &[u8]) -> usize {
    let (mut depth, mut deepest, mut in_string, mut escaped) = (0_usize, 0, false, false);
    for byte in body {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

/// A value's type, for error messages.
pub fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

/// A reader for the fields of one object.
#[derive(Debug)]
pub struct JsonFieldReader<'a> {
    path: String,
    map: &'a Map<String, Value>,
    known_keys: Vec<&'static str>,
}

impl<'a> JsonFieldReader<'a> {
    /// The fields of `value`, which must be an object.
    pub fn new(
        path: impl Into<String>,
        value: &'a Value,
        problems: &mut ValidationProblems,
    ) -> Option<Self> {
        let path = path.into();
        match value {
            Value::Object(map) => Some(Self {
                path,
                map,
                known_keys: Vec::new(),
            }),
            other => {
                let at = if path.is_empty() { "/" } else { &path };
                problems.type_error(at, format!("expected an object, got {}", kind(other)));
                None
            }
        }
    }

    /// The path of one field.
    pub fn field_path(&self, key: &str) -> String {
        format!("{}/{key}", self.path)
    }

    /// A field of any type. `null` counts as absent.
    pub fn value(&mut self, key: &'static str) -> Option<&'a Value> {
        self.known_keys.push(key);
        self.map.get(key).filter(|value| !value.is_null())
    }

    fn typed<T>(
        &mut self,
        key: &'static str,
        expected_type: &str,
        problems: &mut ValidationProblems,
        read: impl Fn(&'a Value) -> Option<T>,
    ) -> Option<T> {
        let value = self.value(key)?;
        let parsed = read(value);
        if parsed.is_none() {
            problems.type_error(
                self.field_path(key),
                format!("expected {expected_type}, got {}", kind(value)),
            );
        }
        parsed
    }

    /// A string.
    pub fn text(&mut self, key: &'static str, problems: &mut ValidationProblems) -> Option<String> {
        self.typed(key, "a string", problems, |v| v.as_str().map(str::to_owned))
    }

    /// A boolean.
    pub fn flag(&mut self, key: &'static str, problems: &mut ValidationProblems) -> Option<bool> {
        self.typed(key, "a boolean", problems, Value::as_bool)
    }

    /// A number.
    pub fn number(&mut self, key: &'static str, problems: &mut ValidationProblems) -> Option<f64> {
        if let Some(Value::String(text)) = self.value(key)
            && text.parse::<f64>().is_ok()
        {
            let message = format!("expected a number, got a string; write {text} without quotes");
            problems.type_error(self.field_path(key), message);
            return None;
        }
        self.typed(key, "a number", problems, Value::as_f64)
    }

    /// A whole number between `min` and `max`; `3.0` counts as 3.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "the range is checked first and lies far below 2^53"
    )]
    pub fn integer(
        &mut self,
        key: &'static str,
        (min, max): (u64, u64),
        problems: &mut ValidationProblems,
    ) -> Option<u64> {
        let number = self.number(key, problems)?;
        if number.fract() != 0.0 {
            problems.type_error(
                self.field_path(key),
                format!("expected a whole number, got {number}"),
            );
            return None;
        }
        if number < min as f64 || number > max as f64 {
            problems.rule_error(
                self.field_path(key),
                format!("must be between {min} and {max}, got {number}"),
            );
            return None;
        }
        Some(number as u64)
    }

    /// A whole number within `range`, converted to a smaller integer type that must hold the range.
    pub fn integer_as<T: TryFrom<u64>>(
        &mut self,
        key: &'static str,
        range: (u64, u64),
        problems: &mut ValidationProblems,
    ) -> Option<T> {
        T::try_from(self.integer(key, range, problems)?).ok()
    }

    /// An array of objects, each parsed by `read`. Empty if the field is absent.
    pub fn objects<T>(
        &mut self,
        key: &'static str,
        problems: &mut ValidationProblems,
        read: impl Fn(&mut JsonFieldReader<'_>, &mut ValidationProblems) -> T,
    ) -> Vec<T> {
        let mut items = Vec::new();
        for (i, value) in self.list(key, problems).into_iter().flatten().enumerate() {
            if let Some(mut inner) =
                JsonFieldReader::new(format!("{}({i})", self.field_path(key)), value, problems)
            {
                items.push(read(&mut inner, problems));
                inner.finish(problems);
            }
        }
        items
    }

    /// An array.
    pub fn list(
        &mut self,
        key: &'static str,
        problems: &mut ValidationProblems,
    ) -> Option<&'a Vec<Value>> {
        self.typed(key, "an array", problems, Value::as_array)
    }

    /// An array of strings.
    pub fn texts(
        &mut self,
        key: &'static str,
        problems: &mut ValidationProblems,
    ) -> Option<Vec<String>> {
        let list = self.list(key, problems)?;
        let mut texts = Vec::with_capacity(list.len());
        for (i, item) in list.iter().enumerate() {
            match item.as_str() {
                Some(text) => texts.push(text.to_owned()),
                None => problems.type_error(
                    format!("{}({i})", self.field_path(key)),
                    format!("expected a string, got {}", kind(item)),
                ),
            }
        }
        Some(texts)
    }

    /// An object.
    pub fn object(
        &mut self,
        key: &'static str,
        problems: &mut ValidationProblems,
    ) -> Option<&'a Map<String, Value>> {
        self.typed(key, "an object", problems, Value::as_object)
    }

    /// A reader for a nested object.
    pub fn nested(
        &mut self,
        key: &'static str,
        problems: &mut ValidationProblems,
    ) -> Option<JsonFieldReader<'a>> {
        let value = self.value(key)?;
        JsonFieldReader::new(self.field_path(key), value, problems)
    }

    /// Rejects `key` unless it is absent or `harmless`.
    pub fn reject_unsupported(
        &mut self,
        key: &'static str,
        harmless: impl Fn(&Value) -> bool,
        message: &str,
        problems: &mut ValidationProblems,
    ) {
        if let Some(value) = self.value(key)
            && !harmless(value)
        {
            problems.rule_error(self.field_path(key), message);
        }
    }

    /// Warns about every unread field, instead of rejecting it, because users keep comments and
    /// notes for other tools in their definitions. `null` counts as absent here too.
    pub fn finish(self, problems: &mut ValidationProblems) {
        for (key, value) in self.map {
            if value.is_null() || self.known_keys.contains(&key.as_str()) {
                continue;
            }
            let truncated: String = key.chars().take(80).collect();
            let suggestion = self
                .known_keys
                .iter()
                .find(|known| is_typo(&truncated, known));
            let suggestion =
                suggestion.map_or_else(String::new, |known| format!("; did you mean {known:?}?"));
            problems.ignored(
                format!("{}/{truncated}", self.path),
                format!("{truncated:?} is not a known field and is ignored{suggestion}"),
            );
        }
    }
}

/// Whether `typed` equals `known` except for case and one typo: an extra, missing or wrong
/// character, or two transposed ones.
fn is_typo(typed: &str, known: &str) -> bool {
    strsim::osa_distance(&typed.to_ascii_lowercase(), &known.to_ascii_lowercase()) <= 1
}

/// Whether a value is an empty array or object.
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

/// Whether a value holds nothing but empty arrays and objects, `null` and `false`.
pub fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(items) => items.iter().all(is_blank),
        Value::Object(map) => map.values().all(is_blank),
        Value::Bool(true) | Value::Number(_) | Value::String(_) => false,
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{JsonFieldReader as Fields, is_blank as says_nothing};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_nesting_is_refused_before_it_is_parsed() {
        let deep = "[".repeat(100_000);
        assert_eq!(read(deep.as_bytes()).unwrap_err().status, 400);
        let fine = format!("{}{}", "[".repeat(64), "]".repeat(64));
        assert!(read(fine.as_bytes()).is_ok());
        let over = format!("{}{}", "[".repeat(65), "]".repeat(65));
        assert_eq!(read(over.as_bytes()).unwrap_err().status, 400);
        assert!(read(format!("\"{}\\\"[\"", "[".repeat(500)).as_bytes()).is_ok());
    }

    #[test]
    fn a_syntax_error_is_400_with_the_parsers_text() {
        for body in [
            &b""[..],
            b"{",
            b"{\"a\":NaN}",
            b"{\"a\":1e999}",
            b"\xff",
            b"{}x",
        ] {
            let answer = read(body).unwrap_err();
            assert_eq!(answer.status, 400);
            let body = answer.body.unwrap();
            assert_eq!(body["message"], "Invalid JSON");
            assert!(body["details"].is_string());
        }
    }

    #[test]
    fn a_body_may_be_saved_by_any_editor() {
        let plain = read("{\"id\": \"/x\",\n \"env\": {\"A\": \"é\"}}".as_bytes()).unwrap();
        let text = "\u{feff}{\"id\": \"/x\",\r\n \"env\": {\"A\": \"é\"}}";
        assert_eq!(read(text.as_bytes()).unwrap(), plain);
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16).unwrap(), plain);
        let latin = parse(b"{\"id\":\n\"/\xe9\"}").unwrap_err().to_string();
        assert!(
            latin.contains("line 2") && latin.contains("UTF-8"),
            "{latin}"
        );
    }

    #[test]
    fn comments_get_their_own_error() {
        let error = parse(b"{\n  // the shop\n  \"id\": \"/x\"\n}")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("_comment") && error.contains("line 2"),
            "{error}"
        );
        assert!(
            !parse(b"{\"id\": }")
                .unwrap_err()
                .to_string()
                .contains("_comment")
        );
    }

    #[test]
    fn one_typo_is_recognized_and_two_are_not() {
        for typed in [
            "instnaces",
            "instance",
            "instancess",
            "inztances",
            "Instances",
        ] {
            assert!(is_typo(typed, "instances"), "{typed}");
        }
        for typed in ["_comment", "stances", "instnacse", ""] {
            assert!(!is_typo(typed, "instances"), "{typed}");
        }
    }

    #[test]
    fn a_huge_body_is_refused() {
        assert_eq!(read(&vec![b' '; BODY_LEN_MAX + 1]).unwrap_err().status, 400);
    }
}
