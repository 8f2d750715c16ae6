//! A pool's `--option` values, checked against the names that its provider knows.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};

use crate::contract::ProviderRequest;

/// Options with known names, whose values are single lines that are not empty.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProviderOptions<'a>(&'a BTreeMap<String, String>);

impl<'a> ProviderOptions<'a> {
    /// A name such as `tag.KEY` in `valid` allows every name that starts with `tag.`.
    pub(crate) fn new(request: &'a ProviderRequest, valid: &[&str]) -> anyhow::Result<Self> {
        for (name, value) in &request.options {
            let matches = |known: &&str| match known.strip_suffix("KEY") {
                Some(prefix) => name.strip_prefix(prefix).is_some_and(|key| !key.is_empty()),
                None => name == known,
            };
            ensure!(
                valid.iter().any(matches) && !name.contains(char::is_control),
                "unknown option {name:?}; the valid options are {}",
                valid.join(", ")
            );
            ensure!(
                !value.is_empty() && !value.contains(char::is_control),
                "invalid value {value:?} for option {name}; give one line of text, or omit the option"
            );
        }
        Ok(Self(&request.options))
    }

    pub(crate) fn get(self, name: &str) -> Option<&'a str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn required(self, name: &str) -> anyhow::Result<&'a str> {
        self.get(name)
            .with_context(|| format!("option {name} is required; add --option {name}=VALUE"))
    }

    /// An option that is `true` or `false`, and false by default.
    pub(crate) fn switch(self, name: &str) -> anyhow::Result<bool> {
        match self.get(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(value) => bail!("invalid value {value:?} for option {name}; use true or false"),
        }
    }

    /// An absolute path. A relative one would depend on where the controller was started.
    pub(crate) fn path(self, name: &str) -> anyhow::Result<Option<&'a str>> {
        let value = self.get(name);
        if let Some(value) = value.filter(|value| !Path::new(value).is_absolute()) {
            bail!("invalid value {value:?} for option {name}; use an absolute path");
        }
        Ok(value)
    }

    /// The items of a value that commas separate.
    pub(crate) fn list(self, name: &str) -> Vec<&'a str> {
        let items = self.get(name).unwrap_or_default().split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).collect()
    }

    /// The keys and values of the options that start with `prefix`.
    pub(crate) fn with_prefix(self, prefix: &str) -> Vec<(&'a str, &'a str)> {
        let all = self.0.iter();
        all.filter_map(|(name, value)| Some((name.strip_prefix(prefix)?, value.as_str())))
            .collect()
    }

    /// `--NAME=VALUE` for each of these options that is set.
    pub(crate) fn as_flags(self, names: &[&str]) -> Vec<String> {
        let flag = |name: &&str| Some(format!("--{name}={}", self.get(name)?));
        names.iter().filter_map(flag).collect()
    }

    /// The option `flags`: long flags for the site's client, except those in `reserved`.
    pub(crate) fn flags(self, reserved: &[&str]) -> anyhow::Result<Vec<String>> {
        let text = self.get("flags").unwrap_or_default();
        let flags = shlex::split(text).with_context(|| {
            format!("invalid value {text:?} for option flags; close its quotes")
        })?;
        for flag in &flags {
            let name = flag.strip_prefix("--").filter(|name| !name.is_empty());
            let name = name.with_context(|| {
                format!("invalid flag {flag:?} in option flags; write --NAME or --NAME=VALUE")
            })?;
            let name = name.split('=').next().unwrap_or(name);
            // The clients accept abbreviations.
            ensure!(
                !reserved.iter().any(|reserved| reserved.starts_with(name)),
                "option flags cannot contain --{name}, which conflicts with the provider's own \
                 flags; remove it"
            );
        }
        Ok(flags)
    }
}
