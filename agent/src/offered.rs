//! The resources that an agent offers: those in `--resources`, and the detected kinds that it omits.
//!
//! The flag has the forms of Mesos': text, JSON, or a file with either.

mod disks;
mod error;
mod gpus;

use allotment_proto::convert::resources_from_wire;
use allotment_proto::{json, mesos};
use allotment_types::gpus::check_devices;
use allotment_types::{ResourceName, text};
use serde_json::Value;

use crate::config::DeclaredResources;
pub(crate) use disks::check_roots;
pub use error::ResourcesFlagError;

/// Parses `cpus:4;mem:16g`, a JSON list of Mesos' `Resource` messages, or `file:///path`.
///
/// # Errors
/// The mistake, with a suggested correction.
pub fn resources(setting: &str) -> Result<DeclaredResources, ResourcesFlagError> {
    let Some(path) = setting.trim().strip_prefix("file://") else {
        return parse_declared(setting);
    };
    let bytes = std::fs::read(path).map_err(|error| ResourcesFlagError::ReadFile {
        path: path.to_owned(),
        error,
    })?;
    let text = text::decode(&bytes).map_err(|error| ResourcesFlagError::FileEncoding {
        path: path.to_owned(),
        error,
    })?;
    parse_declared(&text).map_err(|error| ResourcesFlagError::InFile {
        path: path.to_owned(),
        error: Box::new(error),
    })
}

fn parse_declared(text: &str) -> Result<DeclaredResources, ResourcesFlagError> {
    let text = text.trim();
    if !text.starts_with(['[', '{']) {
        // In a file there may be one kind a line.
        let line = text.replace('\n', ";");
        let resolved = gpus::resolve_auto_gpus(&line);
        let (has_auto_gpus, line) = (resolved.is_some(), resolved.unwrap_or(line));
        let resources = line.parse()?;
        check_devices(&resources)?;
        let kinds = line
            .split(';')
            .filter_map(|part| part.split_once([':', '(']));
        let kinds = kinds
            .map(|(name, _)| ResourceName::from(name.trim()))
            .collect();
        return Ok(DeclaredResources {
            resources,
            kinds,
            has_auto_gpus,
        });
    }
    let value: Value =
        serde_json::from_str(text).map_err(|error| ResourcesFlagError::JsonSyntax { error })?;
    let list = match value {
        Value::Array(list) => list,
        entry => vec![entry],
    };
    let wire = list.iter().map(|entry| {
        let entry = entry.to_string();
        json::decode::<mesos::Resource>(entry.as_bytes())
            .map_err(|error| ResourcesFlagError::JsonResource { error })
    });
    let wire = wire.collect::<Result<Vec<_>, _>>()?;
    let resources = resources_from_wire(&wire)?;
    resources
        .check()
        .map_err(|reason| ResourcesFlagError::Implausible { reason })?;
    check_devices(&resources)?;
    disks::check_declared(&wire)?;
    let kinds = wire
        .iter()
        .map(|entry| ResourceName::from(entry.name.as_str()));
    let kinds = kinds.collect();
    Ok(DeclaredResources {
        resources,
        kinds,
        has_auto_gpus: false,
    })
}

#[cfg(test)]
mod tests {
    use allotment_types::Resources;

    use super::*;

    const JSON: &str = r#"[
        {"name": "cpus", "type": "SCALAR", "scalar": {"value": 4}},
        {"name": "mem", "type": "SCALAR", "scalar": {"value": 512.0}, "role": "web"},
        {"name": "ports", "type": "RANGES", "ranges": {"range": [{"begin": 1000, "end": 1009}]}}
    ]"#;

    #[test]
    fn text_json_and_files_parse_to_the_same_resources() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            format!("file://{}", path.display())
        };
        let expected: Resources = "cpus:4; mem(web):512; ports:[1000-1009]".parse().unwrap();
        let lines = "\u{feff}cpus:4\r\nmem(web):512\r\nports:[1000-1009]\r\n";
        for setting in [
            "cpus:4;mem(web):512m;ports:[1000-1009]",
            JSON,
            &file("json", JSON),
            &file("lines", lines),
        ] {
            assert_eq!(resources(setting).unwrap().resources, expected, "{setting}");
        }
    }

    #[test]
    fn invalid_resources_are_rejected_in_each_form() {
        for (setting, told) in [
            ("cpu:4;memory:512", "`cpus`"),
            (&*JSON.replace("cpus", "cpu"), "`cpus`"),
            (&JSON.replace("1009", "70000"), "1000-70000"),
            ("[{\"name\":\"cpus\"", "not a valid JSON list"),
            ("[4]", "not a valid JSON list"),
            ("file:///nowhere/at/all", "/nowhere/at/all cannot be read"),
        ] {
            let error = resources(setting).unwrap_err().to_string();
            assert!(error.contains(told), "{setting}: {error}");
        }
    }

    fn parsed(text: &str) -> Resources {
        text.parse().unwrap()
    }

    const MACHINE: &str = "cpus:8;mem:100;disk:50;ports:[1-9]";

    #[test]
    fn omitted_kinds_are_detected_and_zero_turns_one_off() {
        let no_disk = r#"[{"name": "disk", "type": "SCALAR", "scalar": {"value": 0}}]"#;
        for (setting, total) in [
            ("gpus:2", "cpus:8;mem:100;disk:50;ports:[1-9];gpus:2"),
            ("cpus:4;mem:20", "cpus:4;mem:20;disk:50;ports:[1-9]"),
            ("cpus(web):1", "cpus(web):1;mem:100;disk:50;ports:[1-9]"),
            ("disk:0; ports : []", "cpus:8;mem:100"),
            (no_disk, "cpus:8;mem:100;ports:[1-9]"),
        ] {
            let completed = resources(setting).unwrap().completed(&parsed(MACHINE));
            assert_eq!(completed, parsed(total), "{setting}");
        }
        let exact = DeclaredResources::exactly(parsed("cpus:1"));
        assert_eq!(exact.completed(&parsed(MACHINE)), parsed("cpus:1"));
    }

    #[test]
    fn a_restart_leaves_room_for_running_tasks() {
        for (setting, before, held, total) in [
            // From a release that detected nothing beside the flag.
            (
                "cpus:16",
                "cpus:16",
                "cpus:16",
                "cpus:16;mem:100;disk:50;ports:[1-9]",
            ),
            // Tasks have filled the disk.
            (
                "cpus:4",
                "cpus:2;disk:80",
                "disk:70",
                "cpus:4;mem:100;disk:80;ports:[1-9]",
            ),
            // Declared amounts count even if they are too small.
            (
                "cpus:1",
                "cpus:2;gpus:1",
                "cpus:2;gpus:1",
                "cpus:1;mem:100;disk:50;ports:[1-9]",
            ),
        ] {
            let declared = resources(setting).unwrap();
            let resumed =
                declared.total_after_restart(&parsed(MACHINE), &parsed(before), &parsed(held));
            assert_eq!(resumed, parsed(total), "{setting}");
        }
    }
}
