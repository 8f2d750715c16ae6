//! `healthcheck` as a command health check.

use serde_json::{Value, json};

use super::error::ComposeError;
use super::fields::ComposeMapping;

pub(super) fn read(mut mapping: ComposeMapping<'_>) -> Result<Option<Value>, ComposeError> {
    let is_disabled = mapping.is_set("disable")?;
    // Without a test, the remaining keys adjust the image's own check, and are reported.
    let test = match mapping.take("test") {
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
    // Zero selects Docker's default.
    let or_default =
        |configured: Option<u64>, default: u64| configured.filter(|n| *n > 0).unwrap_or(default);
    Ok(Some(json!({
        "protocol": "COMMAND",
        "command": command,
        "delaySeconds": 0,
        "intervalSeconds": or_default(mapping.seconds("interval")?, 30),
        "timeoutSeconds": or_default(mapping.seconds("timeout")?, 30),
        "gracePeriodSeconds": or_default(mapping.seconds("start_period")?, 0),
        "maxConsecutiveFailures": or_default(mapping.number("retries")?, 3),
    })))
}
