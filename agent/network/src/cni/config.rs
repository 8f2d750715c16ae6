//! The operator's CNI network configurations.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::{CniConfigError, CniError, CniParseError};

/// A network and its plugins, in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct CniNetworkConfig {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) plugins: Vec<Map<String, Value>>,
}

impl CniNetworkConfig {
    pub(crate) fn has_capability(&self, capability: &str) -> bool {
        let declares_capability = |plugin: &Map<String, Value>| {
            let capabilities = plugin.get("capabilities");
            capabilities.is_some_and(|all| all[capability] == Value::Bool(true))
        };
        self.plugins.iter().any(declares_capability)
    }
}

impl FromStr for CniNetworkConfig {
    type Err = CniParseError;

    /// Parses a plugin list, or a single plugin in the older format.
    fn from_str(text: &str) -> Result<Self, CniParseError> {
        let document: Map<String, Value> =
            serde_json::from_str(text).map_err(CniParseError::NotAnObject)?;
        let word = |name: &str| {
            document
                .get(name)
                .and_then(Value::as_str)
                .map(str::to_owned)
        };
        let name = word("name").filter(|name| !name.is_empty());
        let name = name.ok_or(CniParseError::NoName)?;
        // Configurations without a version predate the `cniVersion` field.
        let version = word("cniVersion").unwrap_or_else(|| "0.1.0".to_owned());
        let plugins = match document.get("plugins") {
            None => vec![document],
            Some(Value::Array(plugins)) => {
                let plugins = plugins.iter().map(|plugin| plugin.as_object().cloned());
                plugins.collect::<Option<_>>().unwrap_or_default()
            }
            Some(_) => Vec::new(),
        };
        let is_named =
            |plugin: &Map<String, Value>| plugin.get("type").is_some_and(Value::is_string);
        if plugins.is_empty() || !plugins.iter().all(is_named) {
            return Err(CniParseError::NoPlugin);
        }
        Ok(Self {
            name,
            version,
            plugins,
        })
    }
}

/// The contents of the operator's configuration directory.
#[derive(Debug, Default)]
pub(crate) struct CniConfigDirectory {
    pub(crate) networks: BTreeMap<String, CniNetworkConfig>,
    /// Unusable files, each with the reason.
    pub(crate) errors: Vec<CniConfigError>,
}

impl CniConfigDirectory {
    /// The names of the available networks, with the built-in ones first.
    pub(crate) fn names(&self) -> Vec<String> {
        let builtin = ["bridge", "none", "host"].map(str::to_owned);
        builtin
            .into_iter()
            .chain(self.networks.keys().cloned())
            .collect()
    }

    /// The network with this name.
    ///
    /// # Errors
    /// A message that lists the available networks, and the invalid files that might have defined
    /// this one.
    pub(crate) fn take(mut self, name: &str) -> Result<CniNetworkConfig, CniError> {
        if let Some(config) = self.networks.remove(name) {
            return Ok(config);
        }
        Err(CniError::UnknownNetwork {
            name: name.to_owned(),
            available: self.names(),
            skipped: self.errors,
        })
    }

    /// Reads the directory on every use, so that new files apply immediately. If two files define
    /// the same network, the first by file name wins, as in other runtimes.
    pub(crate) fn read(directory: &Path) -> Self {
        let mut read = Self::default();
        let entries = match std::fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) => {
                let path = directory.to_owned();
                read.errors
                    .push(CniConfigError::ReadDirectory { path, error });
                return read;
            }
        };
        let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
        files.sort();
        let is_config = |file: &Path| {
            let kind = file.extension().and_then(|kind| kind.to_str());
            matches!(kind, Some("conflist" | "conf" | "json"))
        };
        for file in files.iter().filter(|file| is_config(file)) {
            match read_config(file) {
                Ok(config) => drop(read.networks.entry(config.name.clone()).or_insert(config)),
                Err(error) => read.errors.push(error),
            }
        }
        read
    }
}

fn read_config(file: &Path) -> Result<CniNetworkConfig, CniConfigError> {
    let path = file.to_owned();
    match std::fs::read_to_string(file) {
        Ok(text) => text
            .parse()
            .map_err(|error| CniConfigError::Parse { path, error }),
        Err(error) => Err(CniConfigError::ReadFile { path, error }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_read() {
        let list = r#"{"name": "n", "cniVersion": "1.0.0", "plugins": [{"type": "ptp"}]}"#;
        let config: CniNetworkConfig = list.parse().unwrap();
        assert_eq!(
            (config.version.as_str(), config.plugins.len()),
            ("1.0.0", 1)
        );
        let single = r#"{"name": "n", "type": "ptp", "capabilities": {"portMappings": true}}"#;
        let config: CniNetworkConfig = single.parse().unwrap();
        assert_eq!(config.version, "0.1.0");
        assert!(config.has_capability("portMappings") && !config.has_capability("mac"));
    }

    #[test]
    fn an_invalid_file_reports_what_is_missing() {
        for (text, lacks) in [
            ("[]", "not a JSON object"),
            ("{}", "\"name\""),
            (r#"{"name": "n"}"#, "\"type\""),
            (r#"{"name": "n", "plugins": []}"#, "\"type\""),
            (r#"{"name": "n", "plugins": [7]}"#, "\"type\""),
            (r#"{"name": "n", "plugins": [{"type": 7}]}"#, "\"type\""),
        ] {
            let why = text.parse::<CniNetworkConfig>().unwrap_err().to_string();
            assert!(why.contains(lacks), "{text}: {why}");
        }
    }

    #[test]
    fn the_first_file_per_name_wins_and_invalid_files_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let write =
            |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        write("20-b.conf", r#"{"name": "n", "type": "second"}"#);
        write(
            "10-a.conflist",
            r#"{"name": "n", "plugins": [{"type": "first"}]}"#,
        );
        write("30.json", "{");
        write("README", "nothing");
        let read = CniConfigDirectory::read(directory.path());
        assert_eq!(read.networks["n"].plugins[0]["type"], "first");
        assert_eq!(read.names(), ["bridge", "none", "host", "n"]);
        let refusal = read.take("m").unwrap_err().to_string();
        let begin =
            "network m not found on this agent; available networks: bridge, none, host, n; ";
        assert!(
            refusal.starts_with(begin) && refusal.contains("30.json"),
            "{refusal}"
        );
        assert!(
            CniConfigDirectory::read(Path::new("/nowhere")).errors[0]
                .to_string()
                .contains("/nowhere")
        );
    }
}
