//! A task's launch settings: `cmd` or `args`, `env`, `user`, and labels, which are added to the
//! environment.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::core::json::{JsonFieldReader, is_empty, kind};
use crate::core::response::ValidationProblems;
use crate::core::secret::AppEnvValue;

/// Linux' MAX_ARG_STRLEN. A longer argument or variable, including its NUL, cannot be passed to any
/// program.
const TEXT_LEN_MAX: usize = 128 * 1024 - 1;

/// `cmd` or `args`. Neither is required with an image, which has its own command.
pub(super) fn command(
    f: &mut JsonFieldReader<'_>,
    has_image: bool,
    p: &mut ValidationProblems,
) -> (Option<String>, Option<Vec<String>>) {
    // Web forms send an empty `cmd` when the image's command should run.
    let cmd = f
        .text("cmd", p)
        .filter(|cmd| !(has_image && cmd.is_empty()));
    let args = f.texts("args", p).filter(|args| !args.is_empty());
    // A value of the wrong type was already reported.
    let is_set = |value: Option<&Value>| value.is_some_and(|value| !is_empty(value));
    let is_wrong = is_set(f.value("cmd")) || is_set(f.value("args"));
    match (&cmd, &args) {
        (None, None) if is_wrong || has_image => {}
        (Some(_), Some(_)) => p.rule_error("/", "set cmd or args, not both"),
        (None, None) => p.rule_error(
            "/",
            "a command is required: set cmd (a shell command) or args",
        ),
        (Some(line), None) if line.chars().count() < 2 => {
            p.rule_error("/cmd", "must be longer than 1 character");
        }
        _ => {}
    }
    let line = cmd.iter().map(|cmd| ("/cmd".to_owned(), cmd));
    let each = args.iter().flatten().enumerate();
    for (at, text) in line.chain(each.map(|(i, arg)| (format!("/args({i})"), arg))) {
        if text.len() > TEXT_LEN_MAX {
            p.rule_error(at, too_long_text(text.len()));
        }
    }
    let nul = |text: &str| text.contains('\0');
    if cmd.as_deref().is_some_and(nul) {
        p.rule_error("/cmd", "must not contain a NUL character");
    }
    if let Some(args) = &args {
        if args.iter().any(|a| nul(a)) {
            p.rule_error("/args", "must not contain a NUL character");
        }
        if !has_image && args.first().is_some_and(String::is_empty) {
            p.rule_error(
                "/args(0)",
                "must not be empty, because it is the program to run",
            );
        }
    }
    (cmd, args)
}

/// Rejects a string that cannot be passed to a program.
pub(super) fn check_text(at: &str, text: &str, p: &mut ValidationProblems) {
    if text.len() > TEXT_LEN_MAX {
        p.rule_error(at, too_long_text(text.len()));
    } else if text.contains('\0') {
        p.rule_error(at, "must not contain a NUL character");
    }
}

/// The path of a custom executor, or empty for the agent's own.
pub(super) fn executor(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> String {
    let path = f
        .text("executor", p)
        .filter(|path| path != "//cmd")
        .unwrap_or_default();
    check_text("/executor", &path, p);
    if path.contains("//") || path.ends_with('/') {
        p.rule_error("/executor", "must be //cmd or the path of a program");
    }
    path
}

pub(super) fn user(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<String> {
    let user = f.text("user", p).filter(|user| !user.is_empty())?;
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-.$".contains(c);
    if user.len() > 64 || !user.chars().all(plain) {
        p.rule_error(f.field_path("user"), "must be the name of a Unix user");
    }
    Some(user)
}

pub(super) fn labels(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    p: &mut ValidationProblems,
) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for (name, value) in f.object(key, p).into_iter().flatten() {
        match value {
            // In a task's environment, a NUL marks the placeholder of a secret.
            Value::String(text) if text.contains('\0') => p.rule_error(
                format!("{}/{name}", f.field_path(key)),
                "must not contain a NUL character",
            ),
            Value::String(text) => {
                labels.insert(name.clone(), text.clone());
            }
            other => p.type_error(format!("{}/{name}", f.field_path(key)), not_quoted(other)),
        }
    }
    labels
}

pub(super) fn env(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    p: &mut ValidationProblems,
) -> BTreeMap<String, AppEnvValue> {
    let mut env = BTreeMap::new();
    for (name, value) in f.object(key, p).into_iter().flatten() {
        let at = format!("{}/{name}", f.field_path(key));
        if name.trim().is_empty() || name.contains(['=', '\0']) {
            p.rule_error(
                at.clone(),
                "a variable name must not be empty or contain `=` or NUL",
            );
        }
        match value {
            Value::String(text) if text.contains('\0') => {
                p.rule_error(at, "must not contain a NUL character");
            }
            Value::String(text) if name.len() + 1 + text.len() > TEXT_LEN_MAX => {
                p.rule_error(at, too_long_text(name.len() + 1 + text.len()));
            }
            Value::String(text) => {
                env.insert(name.clone(), AppEnvValue::Text(text.clone()));
            }
            Value::Object(_) => {
                let secret = JsonFieldReader::new(at, value, p).and_then(|inner| secret(inner, p));
                env.extend(secret.map(|secret| (name.clone(), AppEnvValue::Secret { secret })));
            }
            Value::Null => {}
            other => p.type_error(at, not_quoted(other)),
        }
    }
    env
}

/// Parses `{"secret": NAME}` in place of a string.
fn secret(mut f: JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<String> {
    let secret = f.text("secret", p);
    if secret.is_none() {
        p.rule_error(
            f.field_path("secret"),
            "is undefined; specify one of the app's secrets",
        );
    }
    f.finish(p);
    secret
}

/// The error message for a value that must be a string.
fn not_quoted(value: &Value) -> String {
    let hint = match value {
        Value::Number(_) | Value::Bool(_) => format!("; write \"{value}\""),
        _ => String::new(),
    };
    format!("expected a string, got {}{hint}", kind(value))
}

fn too_long_text(len: usize) -> String {
    format!(
        "has {len} bytes, and the Linux limit for one argument or variable is {TEXT_LEN_MAX}; \
         put it in a file and list that file in fetch"
    )
}
