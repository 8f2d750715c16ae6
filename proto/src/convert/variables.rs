//! Environment variables, whose value is either plain text or a secret.

use crate::mesos::environment::{Variable, variable};
use crate::mesos::secret;

/// The value of a variable, whether or not it is a secret.
///
/// # Errors
/// A clause with the variable as its subject. It never contains the value.
pub fn variable_from_wire(variable: &Variable) -> Result<&str, &'static str> {
    let is_secret = variable.r#type() == variable::Type::Secret;
    let secret = match (is_secret, &variable.value, &variable.secret) {
        (false, value, None) => return Ok(value.as_deref().unwrap_or_default()),
        (_, Some(_), Some(_)) => return Err("has both `value` and `secret`; set only one"),
        (false, None, Some(_)) => return Err("has a `secret`; set its `type` to SECRET"),
        (true, _, None) => return Err("has type SECRET but no `secret`; set it"),
        (true, None, Some(secret)) => secret,
    };
    if secret.r#type() == secret::Type::Reference || secret.reference.is_some() {
        return Err(
            "has a `secret.reference` that was not resolved; give a secret of type VALUE with \
             only `secret.value`",
        );
    }
    let value = secret.value.as_ref();
    let value = value.ok_or("has a secret without `secret.value`; set it")?;
    match std::str::from_utf8(&value.data) {
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(
            "has a secret that contains a NUL byte or is not valid UTF-8; encode it as text, or \
             use a volume of type SECRET",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(fields: &str) -> Result<String, &'static str> {
        let text = format!(r#"{{"name": "A", {fields}}}"#);
        let variable: Variable = crate::json::decode(text.as_bytes()).unwrap();
        variable_from_wire(&variable).map(str::to_owned)
    }

    #[test]
    fn a_variable_has_either_a_value_or_a_secret_that_is_text() {
        let of =
            |data: &str| format!(r#""secret": {{"type": "VALUE", "value": {{"data": "{data}"}}}}"#);
        let typed = |rest: &str| format!(r#""type": "SECRET", {rest}"#);
        assert_eq!(read(r#""value": "open""#).unwrap(), "open");
        assert_eq!(read(&typed(&of("aHVudGVyMg=="))).unwrap(), "hunter2");
        for (fields, error) in [
            (of("YQ=="), "set its `type`"),
            (typed(r#""value": "a""#), "no `secret`"),
            (typed(&format!(r#""value": "", {}"#, of("YQ=="))), "both"),
            (typed(&of("YQBi")), "NUL"),
            (typed(&of("/w==")), "UTF-8"),
            (typed(r#""secret": {"type": "VALUE"}"#), "`secret.value`"),
            (
                typed(r#""secret": {"type": "REFERENCE", "reference": {"name": "/a"}}"#),
                "not resolved",
            ),
        ] {
            assert!(read(&fields).unwrap_err().contains(error), "{fields}");
        }
    }
}
