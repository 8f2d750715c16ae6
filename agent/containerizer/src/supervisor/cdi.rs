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

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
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
    /// Each GPU or MIG slice, in the order of their numbers.
    pub(super) per_gpu: Vec<VendorGpu>,
    pub(super) has_slices: bool,
}

#[derive(Debug)]
pub(super) struct VendorGpu {
    pub(super) edits: CdiEdits,
    /// NVIDIA's other name for it, which starts with `GPU-` or `MIG-`.
    pub(super) uuid: Option<String>,
}

/// The specifications that were skipped, as the CDI library does.
pub(super) type UnreadableFiles = Vec<(PathBuf, CdiReadError)>;

impl CdiDevice {
    /// The numbers of the GPU and the slice in `1`, `1:0`, `gpu1` or `mig1:0`. These are the names of
    /// nvidia-container-toolkit's `pkg/nvcdi/namer.go`, which leaves out a GPU that has slices.
    fn position(&self) -> Option<(u32, Option<u32>)> {
        let numbers = self
            .name
            .trim_start_matches("gpu")
            .trim_start_matches("mig");
        match numbers.split_once(':') {
            Some((gpu, slice)) => Some((gpu.parse().ok()?, Some(slice.parse().ok()?))),
            None => Some((numbers.parse().ok()?, None)),
        }
    }

    fn has_uuid(&self) -> bool {
        self.name.starts_with("GPU-") || self.name.starts_with("MIG-")
    }
}

impl CdiSpecification {
    /// A device may have several names. Its number counts, or else its place in the file.
    fn gpus(&self) -> VendorGpus {
        let numbered = self.devices.iter();
        let numbered = BTreeMap::from_iter(numbered.filter_map(|it| Some((it.position()?, it))));
        let devices: Vec<&CdiDevice> = match numbered.is_empty() {
            true => self.devices.iter().filter(|it| it.name != "all").collect(),
            false => numbered.values().copied().collect(),
        };
        let gpu = |device: &&CdiDevice| {
            let edits = device.container_edits.clone();
            let mut named = self.devices.iter().filter(|it| it.has_uuid());
            let same = named.find(|it| it.container_edits.device_nodes == edits.device_nodes);
            VendorGpu {
                uuid: same.map(|it| it.name.clone()),
                edits,
            }
        };
        VendorGpus {
            common: self.container_edits.clone(),
            per_gpu: devices.iter().map(gpu).collect(),
            has_slices: numbered.keys().any(|(_, slice)| slice.is_some())
                || devices.iter().any(|it| it.name.starts_with("MIG-")),
        }
    }
}

/// The devices of the kind `VENDOR/gpu`; `None` if no specification has any. Blocks.
///
/// # Errors
/// There are GPUs of several vendors.
pub(super) fn read_gpus(
    directories: &[PathBuf],
) -> Result<(Option<VendorGpus>, UnreadableFiles), DeviceGrantError> {
    let (mut by_kind, mut unreadable) = (BTreeMap::new(), Vec::new());
    for path in directories.iter().flat_map(|directory| files(directory)) {
        match read_specification(&path) {
            Ok(specification) if specification.kind.ends_with("/gpu") => {
                let gpus = Some(specification.gpus()).filter(|it| !it.per_gpu.is_empty());
                by_kind.extend(gpus.map(|gpus| (specification.kind, gpus)));
            }
            Ok(_) => {}
            Err(cause) => {
                tracing::warn!(path = %path.display(), %cause, "skipping a CDI specification");
                unreadable.push((path, cause));
            }
        }
    }
    if by_kind.len() > 1 {
        let kinds: Vec<String> = by_kind.into_keys().collect();
        return Err(DeviceGrantError::SeveralCdiKinds { kinds });
    }
    Ok((by_kind.into_values().next(), unreadable))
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The device file and the UUID of each GPU, for a specification with these names and files.
    fn read(devices: &[(&str, &str)]) -> (String, bool) {
        let directory = tempfile::tempdir().unwrap();
        let devices = devices.iter().map(|(name, file)| {
            format!("- {{name: '{name}', containerEdits: {{deviceNodes: [{{path: {file}}}]}}}}\n")
        });
        let text = format!(
            "kind: nvidia.com/gpu\ndevices:\n{}",
            String::from_iter(devices)
        );
        fs::write(directory.path().join("nvidia.yaml"), text).unwrap();
        fs::write(directory.path().join("other.json"), "{").unwrap();
        let (gpus, unreadable) = read_gpus(&[directory.path().to_owned()]).unwrap();
        assert_eq!(unreadable.len(), 1);
        let gpus = gpus.unwrap();
        let each = gpus.per_gpu.iter().map(|gpu| {
            let uuid = gpu.uuid.as_deref().unwrap_or_default();
            format!("{}={uuid}", gpu.edits.device_nodes[0].path)
        });
        (Vec::from_iter(each).join(" "), gpus.has_slices)
    }

    #[test]
    fn every_naming_strategy_gives_each_gpu_and_slice_once() {
        let by_index = [
            ("10", "d"),
            ("1:1", "c"),
            ("0", "a"),
            ("1:0", "b"),
            ("all", "x"),
        ];
        assert_eq!(read(&by_index), ("a= b= c= d=".to_owned(), true));
        let with_uuids = [("0", "a"), ("GPU-7", "a"), ("1:0", "b"), ("MIG-3", "b")];
        assert_eq!(read(&with_uuids), ("a=GPU-7 b=MIG-3".to_owned(), true));
        let by_type = [("mig1:0", "b"), ("gpu0", "a")];
        assert_eq!(read(&by_type), ("a= b=".to_owned(), true));
        let by_uuid = [("GPU-9", "a"), ("GPU-2", "b"), ("all", "x")];
        assert_eq!(read(&by_uuid), ("a=GPU-9 b=GPU-2".to_owned(), false));
    }
}
