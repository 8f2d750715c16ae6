//! `healthcheck` as a command health check.

use serde_json::{Value, json};

use super::error::ComposeError;
use super::fields::ComposeMapping;

pub(super) fn read(mut f: ComposeMapping<'_>) -> Result<Option<Value>, ComposeError> {
    let is_disabled = f.is_set("disable")?;
    // Without a test, the remaining keys adjust the image's own check, and are reported.
    let test = match f.take("test") {
        None => return Ok(None),
        Some(Value::Array(words)) => words,
        Some(line) => vec![json!("CMD-SHELL"), line],
    };
    let words = test.iter().map(|word| f.text_of("test", word));
    let words = words.collect::<Result<Vec<_>, _>>()?;
    let command = match words.as_slice() {
        [kind, ..] if is_disabled || kind == "NONE" => {
            f.discard();
            return Ok(None);
        }
        [] => return Ok(None),
        [kind, argv @ ..] if kind == "CMD" && !argv.is_empty() => json!({ "argv": argv }),
        [kind, line, ignored @ ..] if kind == "CMD-SHELL" => {
            if !ignored.is_empty() {
                f.note(
                    "test",
                    "runs only the first string after CMD-SHELL, as in Docker",
                );
            }
            json!({ "value": line })
        }
        _ => {
            return Err(f.invalid(
                "test",
                &test.into(),
                "CMD or CMD-SHELL with a command, or NONE",
            ));
        }
    };
    // Zero selects Docker's default.
    let or = |given: Option<u64>, default: u64| given.filter(|n| *n > 0).unwrap_or(default);
    Ok(Some(json!({
        "protocol": "COMMAND",
        "command": command,
        "delaySeconds": 0,
        "intervalSeconds": or(f.seconds("interval")?, 30),
        "timeoutSeconds": or(f.seconds("timeout")?, 30),
        "gracePeriodSeconds": or(f.seconds("start_period")?, 0),
        "maxConsecutiveFailures": or(f.number("retries")?, 3),
    })))
}
