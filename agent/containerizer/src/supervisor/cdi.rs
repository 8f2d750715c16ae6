//! Reads GPUs from the host's Container Device Interface (CDI) specifications, which tools such as
//! `nvidia-ctk cdi generate` write.

use super::error::{CdiReadError, DeviceGrantError};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The changes that a container needs for a device.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CdiEdits {
    /// `NAME=value` each.
    pub(super) env: Vec<String>,
    pub(super) device_nodes: Vec<CdiDeviceNode>,
    pub(super) mounts: Vec<CdiMount>,
    pub(super) hooks: Vec<CdiHook>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CdiDeviceNode {
    pub(super) path: String,
    pub(super) host_path: Option<String>,
    #[serde(rename = "type")]
    pub(super) kind: Option<String>,
    pub(super) major: u64,
    pub(super) minor: u64,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CdiMount {
    pub(super) host_path: String,
    pub(super) container_path: String,
    #[serde(default)]
    pub(super) options: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CdiHook {
    pub(super) hook_name: String,
    pub(super) path: String,
    #[serde(default)]
    pub(super) args: Vec<String>,
    #[serde(default)]
    pub(super) env: Vec<String>,
    pub(super) timeout: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiSpecification {
    kind: String,
    devices: Vec<CdiDevice>,
    #[serde(default)]
    container_edits: CdiEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiDevice {
    name: String,
    container_edits: CdiEdits,
}

/// The GPUs of one vendor.
#[derive(Debug)]
pub(super) struct VendorGpus {
    /// The edits for a container with any of the GPUs.
    pub(super) common: CdiEdits,
    /// The edits for each GPU, in the order of their numbers.
    pub(super) per_gpu: Vec<CdiEdits>,
}

/// The numbered devices of the kind `VENDOR/gpu`; `None` if no specification has any. Blocks.
///
/// # Errors
/// A specification cannot be read, or there are GPUs of several vendors.
pub(super) fn read_gpus(directories: &[PathBuf]) -> Result<Option<VendorGpus>, DeviceGrantError> {
    let mut by_kind = BTreeMap::new();
    for path in directories.iter().flat_map(|directory| files(directory)) {
        let specification =
            read_specification(&path).map_err(|cause| DeviceGrantError::ReadCdi { path, cause })?;
        let entries = specification.devices.into_iter();
        let numbered: BTreeMap<u32, CdiEdits> = entries
            .filter_map(|entry| Some((entry.name.parse().ok()?, entry.container_edits)))
            .collect();
        if specification.kind.ends_with("/gpu") && !numbered.is_empty() {
            let gpus = VendorGpus {
                common: specification.container_edits,
                per_gpu: numbered.into_values().collect(),
            };
            by_kind.insert(specification.kind, gpus);
        }
    }
    if by_kind.len() > 1 {
        let kinds: Vec<String> = by_kind.into_keys().collect();
        return Err(DeviceGrantError::SeveralCdiKinds { kinds });
    }
    Ok(by_kind.into_values().next())
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let is_specification =
        |path: &PathBuf| path.extension().is_some_and(|e| e == "json" || e == "yaml");
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(is_specification)
        .collect();
    files.sort();
    files
}

fn read_specification(path: &Path) -> Result<CdiSpecification, CdiReadError> {
    let text = fs::read_to_string(path)?;
    let text = text.trim_start_matches('\u{feff}');
    if path
        .extension()
        .is_some_and(|extension| extension == "json")
    {
        return Ok(serde_json::from_str(text)?);
    }
    Ok(serde_yaml_ng::from_str(text)?)
}
