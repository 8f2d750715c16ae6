//! The maps of `userMap`: HTCondor's map files, with one `* KEY VALUE,VALUE` per line.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::functions::patterns::{compiled, expand_captures};
use crate::value::AdValue;

#[derive(Debug, Clone, PartialEq, Eq)]
enum UserMapKey {
    Name(String),
    /// `/pattern/options`.
    Pattern {
        pattern: String,
        options: String,
    },
}

/// Maps by name. Clones share them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserMaps(Arc<BTreeMap<String, Vec<(UserMapKey, String)>>>);

/// An invalid line in a map file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not a valid entry; write `* alice physics,cms` or `* /^a/ physics`")]
pub struct UserMapError {
    /// Counted from 1.
    pub line: usize,
}

fn entry(line: &str) -> Option<(UserMapKey, String)> {
    let rest = line.strip_prefix('*')?.trim_start();
    let (key, values) = match rest.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?,
        None => rest.split_once(char::is_whitespace)?,
    };
    let pattern = key.strip_prefix('/').filter(|_| !rest.starts_with('"'));
    let key = match pattern.and_then(|key| key.rsplit_once('/')) {
        Some((pattern, options)) => {
            compiled(pattern, options)?;
            UserMapKey::Pattern {
                pattern: pattern.to_owned(),
                options: options.to_owned(),
            }
        }
        None => UserMapKey::Name(key.to_owned()),
    };
    Some((key, values.trim().trim_matches('"').to_owned()))
}

impl UserMaps {
    /// Adds the text of a map file.
    ///
    /// # Errors
    /// The first invalid line.
    pub fn add(&mut self, name: &str, text: &str) -> Result<(), UserMapError> {
        let lines = text.lines().map(str::trim).zip(1..);
        let lines = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let entries = lines
            .map(|(line, number): (&str, usize)| entry(line).ok_or(UserMapError { line: number }));
        let entries = entries.collect::<Result<_, _>>()?;
        Arc::make_mut(&mut self.0).insert(name.to_ascii_lowercase(), entries);
        Ok(())
    }

    fn find(&self, map: &str, user: &str) -> Option<String> {
        let mut entries = self.0.get(&map.to_ascii_lowercase())?.iter();
        entries.find_map(|(key, values)| match key {
            UserMapKey::Name(name) => (name == user).then(|| values.clone()),
            UserMapKey::Pattern { pattern, options } => Some(expand_captures(
                &compiled(pattern, options)?.captures(user)?,
                values,
            )),
        })
    }

    /// `userMap(map, user [, preferred [, default]])`.
    pub(crate) fn call(&self, arguments: &[AdValue]) -> AdValue {
        let found = match arguments {
            [] | [_] | [_, _, _, _, _, ..] | [AdValue::Error, ..] | [_, AdValue::Error, ..] => {
                return AdValue::Error;
            }
            [AdValue::Text(map), AdValue::Text(user), ..] => self.find(map, user),
            _ => None,
        };
        match (found, arguments.get(2)) {
            (None, _) => arguments.get(3).cloned().unwrap_or_default(),
            (Some(all), None) => AdValue::text(all),
            (Some(all), Some(preferred)) => {
                let mut all = all.split(',').map(str::trim);
                let first = all.clone().next().unwrap_or_default();
                let is_it = |one: &&str| matches!(preferred, AdValue::Text(it) if it.eq_ignore_ascii_case(one));
                AdValue::Text(all.find(is_it).unwrap_or(first).into())
            }
        }
    }
}
