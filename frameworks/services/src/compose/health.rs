//! `healthcheck` and an image's `HEALTHCHECK` as a command health check.

use serde_json::{Value, json};

use super::error::ComposeError;
use super::fields::ComposeMapping;

const SECOND_NS: u64 = 1_000_000_000;

/// The keys override those of the image's check, which is as Docker stores it, or null.
pub(super) fn read(
    mut mapping: ComposeMapping<'_>,
    of_image: &Value,
) -> Result<Option<Value>, ComposeError> {
    let is_disabled = mapping.is_set("disable")?;
    let own = mapping.take("test").filter(|it| it != &json!([]));
    // Without any test, the remaining keys are reported.
    let test = match own.or_else(|| of_image.get("Test").filter(|it| it.is_array()).cloned()) {
        None => return Ok(None),
        Some(Value::Array(words)) => words,
        Some(line) => vec![json!("CMD-SHELL"), line],
    };
    let words = test.iter().map(|word| mapping.text_of("test", word));
    let words = words.collect::<Result<Vec<_>, _>>()?;
    let command = match words.as_slice() {
        [kind, ..] if is_disabled || kind == "NONE" => {
            mapping.discard();
            return Ok(None);
        }
        [] => return Ok(None),
        [kind, argv @ ..] if kind == "CMD" && !argv.is_empty() => json!({ "argv": argv }),
        [kind, line, ignored @ ..] if kind == "CMD-SHELL" => {
            if !ignored.is_empty() {
                mapping.note(
                    "test",
                    "runs only the first string after CMD-SHELL, as in Docker",
                );
            }
            json!({ "value": line })
        }
        _ => {
            return Err(mapping.invalid(
                "test",
                &test.into(),
                "CMD or CMD-SHELL with a command, or NONE",
            ));
        }
    };
    // Zero selects the image's value, or else Docker's default.
    let choose = |own: Option<u64>, key: &str, unit: u64, default: u64| {
        let inherited = of_image[key].as_u64().map(|it| it.div_ceil(unit));
        own.into_iter()
            .chain(inherited)
            .find(|n| *n > 0)
            .unwrap_or(default)
    };
    Ok(Some(json!({
        "protocol": "COMMAND",
        "command": command,
        "delaySeconds": 0,
        "intervalSeconds": choose(mapping.seconds("interval")?, "Interval", SECOND_NS, 30),
        "timeoutSeconds": choose(mapping.seconds("timeout")?, "Timeout", SECOND_NS, 30),
        "gracePeriodSeconds": choose(mapping.seconds("start_period")?, "StartPeriod", SECOND_NS, 0),
        "maxConsecutiveFailures": choose(mapping.number("retries")?, "Retries", 1, 3),
    })))
}
