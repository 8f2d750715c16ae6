//! `.env` and `env_file` in the dialect of Docker Compose.
//!
//! The dotenv crates follow other dialects: they lack `${A:-x}`, `NAME: value` and unquoted spaces.

use std::path::Path;

use allotment_types::text;

use super::Project;
use super::error::{ComposeError, EnvEntryError, EnvFileError};
use super::fields::{ComposeMapping, ComposeWarnings};
use super::variables::{ComposeVariables, interpolate};

/// The variables for interpolation: those of `.env`, overridden by the caller's environment.
pub(super) fn project_variables(
    directory: &Path,
    overrides: &ComposeVariables,
    notes: &ComposeWarnings,
) -> Result<ComposeVariables, EnvFileError> {
    let (path, mut variables) = (directory.join(".env"), ComposeVariables::new());
    // A directory of this name is usually a Python environment.
    if path.is_file() {
        read(&path, false, overrides, &mut variables, notes)?;
    }
    variables.extend(overrides.clone());
    Ok(variables)
}

/// A service's environment: its `env_file`s in order, then `environment`.
pub(super) fn service(
    mapping: &mut ComposeMapping<'_>,
    project: &Project<'_>,
) -> Result<ComposeVariables, ComposeError> {
    let mut service_env = mapping.pairs("environment")?;
    for (name, value) in &mut service_env {
        if value.is_none() {
            *value = project.variables.get(name).cloned();
        }
    }
    let defined = service_env
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
    let variables: ComposeVariables = defined.chain(project.variables.clone()).collect();
    let mut env = ComposeVariables::new();
    for file in mapping.list("env_file") {
        let (path, is_required, is_raw) = if file.is_object() {
            let mut long = mapping.child("env_file", file)?;
            let format = long.text("format")?;
            if let Some(other) = format.as_deref().filter(|format| *format != "raw") {
                return Err(long.invalid("format", &other.into(), "raw, or no format"));
            }
            let is_required = long.flag("required")?.unwrap_or(true);
            (long.required("path")?, is_required, format.is_some())
        } else {
            (mapping.text_of("env_file", &file)?, true, false)
        };
        let path = project.directory.join(path);
        if is_required || path.exists() {
            read(&path, is_raw, &variables, &mut env, mapping.notes).map_err(|error| {
                ComposeError::EnvFile {
                    key: mapping.at("env_file"),
                    error,
                }
            })?;
        }
    }
    for (name, value) in service_env {
        match value {
            Some(value) => env.insert(name, value),
            None => env.remove(&name),
        };
    }
    Ok(env)
}

/// Adds a file's variables to `env`. Values can refer to `overrides`, and otherwise to `env`.
fn read(
    path: &Path,
    is_raw: bool,
    overrides: &ComposeVariables,
    env: &mut ComposeVariables,
    notes: &ComposeWarnings,
) -> Result<(), EnvFileError> {
    let bytes = std::fs::read(path).map_err(|error| EnvFileError::Read {
        path: path.to_owned(),
        error,
    })?;
    // Line ends inside quotes are part of the value, so UTF-8 is not normalized.
    let text = match std::str::from_utf8(&bytes) {
        Ok(text) if !text.contains('\0') => text.trim_start_matches('\u{feff}').into(),
        _ => text::decode_with_comments(&bytes, "#").map_err(|error| EnvFileError::Decode {
            path: path.to_owned(),
            error,
        })?,
    };
    let mut visible: ComposeVariables = env.clone().into_iter().chain(overrides.clone()).collect();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        let entry = if rest.starts_with('#') {
            take_line(&mut rest);
            Ok(None)
        } else if is_raw {
            let line = take_line(&mut rest);
            let pair = line.split_once('=');
            Ok(Some(pair.map_or((line, None), |(name, value)| {
                (name, Some(value.to_owned()))
            })))
        } else {
            take_entry(&mut rest, &visible, notes).map(Some)
        };
        let entry = entry.map_err(|error| EnvFileError::Entry {
            path: path.to_owned(),
            line: text[..start].matches('\n').count() + 1,
            error,
        })?;
        if let Some((name, value)) = entry
            && let Some(value) = value.or_else(|| overrides.get(name).cloned())
        {
            if !overrides.contains_key(name) {
                visible.insert(name.to_owned(), value.clone());
            }
            env.insert(name.to_owned(), value);
        }
        rest = rest.trim_start();
    }
    Ok(())
}

fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
    *rest = after;
    line.strip_suffix('\r').unwrap_or(line)
}

/// Takes `NAME=VALUE`, `NAME: VALUE` or `NAME`. Errors do not quote the line, which may be a secret.
fn take_entry<'a>(
    rest: &mut &'a str,
    visible: &ComposeVariables,
    notes: &ComposeWarnings,
) -> Result<(&'a str, Option<String>), EnvEntryError> {
    let exported = rest
        .strip_prefix("export")
        .filter(|after| after.starts_with([' ', '\t']));
    let entry = exported.unwrap_or(rest);
    let (name, after) = entry.split_at(entry.find(['=', ':', '\n']).unwrap_or(entry.len()));
    let name = name.trim();
    if name.is_empty()
        || !name
            .chars()
            .all(|c| c.is_alphanumeric() || "_.-[]".contains(c))
    {
        return Err(EnvEntryError::InvalidName);
    }
    let Some(value) = after.strip_prefix(['=', ':']) else {
        *rest = after;
        return Ok((name, None));
    };
    *rest = value.trim_start_matches(|c: char| c.is_whitespace() && c != '\n');
    let value = if rest.starts_with('\'') {
        take_quoted(rest, '\'')?
    } else if rest.starts_with('"') {
        interpolate(&unescaped(&take_quoted(rest, '"')?), visible, notes)?
    } else {
        let line = take_line(rest);
        let value = line.split_once(" #").map_or(line, |(value, _)| value);
        interpolate(value.trim_end(), visible, notes)?
    };
    Ok((name, Some(value)))
}

/// Takes a quoted string, which may have several lines. Only escaped quotes are resolved.
fn take_quoted(rest: &mut &str, quote: char) -> Result<String, EnvEntryError> {
    let (mut value, mut chars) = (String::new(), rest[1..].chars());
    while let Some(c) = chars.next() {
        if c == quote {
            *rest = chars.as_str();
            return Ok(value);
        }
        let escaped = if c == '\\' { chars.next() } else { None };
        if escaped != Some(quote) {
            value.push(c);
        }
        value.extend(escaped);
    }
    Err(EnvEntryError::UnclosedQuote { quote })
}

/// Resolves the escapes of a double-quoted value. `\$` becomes `$$` for the interpolation.
fn unescaped(text: &str) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('\\') {
        out.push_str(before);
        let octal = after
            .strip_prefix('0')
            .and_then(|digits| u8::from_str_radix(digits.get(..3)?, 8).ok());
        if let Some(code) = octal {
            out.push(code.into());
            rest = &after[4..];
            continue;
        }
        let (meaning, len) = match after.chars().next() {
            Some('a') => ("\x07", 1),
            Some('b') => ("\x08", 1),
            Some('f') => ("\x0c", 1),
            Some('n') => ("\n", 1),
            Some('r') => ("\r", 1),
            Some('t') => ("\t", 1),
            Some('v') => ("\x0b", 1),
            Some('$') => ("$$", 1),
            Some('\\' | '0') => ("\\", 1),
            _ => ("\\", 0),
        };
        out.push_str(meaning);
        rest = &after[len..];
    }
    out + rest
}
