//! Finds the host's GPUs: in its CDI specifications, or else among NVIDIA's device files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::cdi::{self, CdiDeviceNode, CdiEdits, VendorGpu, VendorGpus};
use super::error::DeviceGrantError;

const DEV: &str = "/dev";
const NVIDIA_DRIVER: &str = "/proc/driver/nvidia";
/// CUDA does not start without it, and the driver creates it only on demand.
const UNIFIED_MEMORY: &str = "nvidia-uvm";
/// The devices that every user of an NVIDIA GPU needs.
const NVIDIA_COMMON: [&str; 4] = [
    "nvidiactl",
    UNIFIED_MEMORY,
    "nvidia-uvm-tools",
    "nvidia-modeset",
];

/// The number of GPUs and MIG slices that tasks can get. Blocks.
///
/// # Errors
/// The reason why a task could get none of the host's GPUs.
pub fn count_gpus(
    cdi_spec_dirs: &[PathBuf],
) -> Result<usize, Box<dyn std::error::Error + Send + Sync>> {
    Ok(find(cdi_spec_dirs, false)?.map_or(0, |gpus| gpus.per_gpu.len()))
}

/// `None` if the host has no GPU. Only an image `needs_driver`, which a specification provides.
/// Blocks.
pub(super) fn find(
    cdi_spec_dirs: &[PathBuf],
    needs_driver: bool,
) -> Result<Option<VendorGpus>, DeviceGrantError> {
    let (dev, driver) = (Path::new(DEV), Path::new(NVIDIA_DRIVER));
    create_nvidia_devices(dev, driver);
    let (described, mut unreadable) = cdi::read_gpus(cdi_spec_dirs)?;
    if described.is_some() {
        return Ok(described);
    }
    let detected = nvidia_gpus(dev);
    // A bad file counts only if it may be the one that this task lacks.
    let is_nvidias = |path: &Path| {
        let text = fs::read(path).unwrap_or_default();
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        String::from_utf8_lossy(&[name, &text].concat()).contains("nvidia")
    };
    unreadable.retain(|(path, _)| detected.is_none() || (needs_driver && is_nvidias(path)));
    if let Some((path, cause)) = unreadable.pop() {
        return Err(DeviceGrantError::ReadCdi { path, cause });
    }
    if detected.is_some() && has_mig_slices(driver) {
        return Err(DeviceGrantError::SlicesWithoutCdi);
    }
    Ok(detected)
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// The `N` of each `nvidiaN` in a directory of devices.
fn device_numbers(dev: &Path) -> BTreeSet<u32> {
    let names = entries(dev).filter_map(|entry| entry.file_name().into_string().ok());
    let numbers = names.filter_map(|name| name.strip_prefix("nvidia")?.parse().ok());
    numbers.collect()
}

/// The arguments of each call of `nvidia-modprobe` that creates a missing device file.
fn missing_nvidia_devices(dev: &Path, driver: &Path) -> Vec<Vec<String>> {
    let minors = entries(&driver.join("gpus")).filter_map(|gpu| {
        let text = fs::read_to_string(gpu.path().join("information")).ok()?;
        let minor = text.lines().find_map(|it| it.strip_prefix("Device Minor:"));
        minor?.trim().parse::<u32>().ok()
    });
    let (minors, present) = (BTreeSet::from_iter(minors), device_numbers(dev));
    if minors.is_empty() && present.is_empty() {
        return Vec::new();
    }
    // The control device has the minor number 255.
    let control = (!dev.join("nvidiactl").exists()).then_some(&255);
    let missing = minors.difference(&present).chain(control);
    let mut calls = Vec::from_iter(missing.map(|minor| vec!["-c".to_owned(), minor.to_string()]));
    if !dev.join(UNIFIED_MEMORY).exists() {
        calls.push(["-u", "-c", "0"].map(str::to_owned).into());
    }
    calls
}

/// After a boot, the first CUDA program would have the set-user-id `nvidia-modprobe` create the
/// device files. A task cannot do that.
fn create_nvidia_devices(dev: &Path, driver: &Path) {
    for arguments in missing_nvidia_devices(dev, driver) {
        let mut command = Command::new("nvidia-modprobe");
        command.args(&arguments).stdin(Stdio::null());
        let problem = match command.stdout(Stdio::null()).status() {
            Ok(status) if status.success() => continue,
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            arguments = arguments.join(" "),
            problem,
            "nvidia-modprobe cannot create a device file that CUDA needs; install it with the driver"
        );
    }
}

/// The driver lists each GPU instance as `capabilities/gpuN/mig/giM`.
fn has_mig_slices(driver: &Path) -> bool {
    entries(&driver.join("capabilities")).any(|gpu| {
        entries(&gpu.path().join("mig"))
            .any(|it| it.file_name().as_encoded_bytes().starts_with(b"gi"))
    })
}

/// The NVIDIA devices of a host without a CDI specification.
fn nvidia_gpus(dev: &Path) -> Option<VendorGpus> {
    let edits = |names: Vec<String>| CdiEdits {
        device_nodes: (names.into_iter())
            .map(|name| CdiDeviceNode {
                path: format!("/dev/{name}"),
                host_path: Some(dev.join(name).to_string_lossy().into_owned()),
                ..CdiDeviceNode::default()
            })
            .collect(),
        ..CdiEdits::default()
    };
    let numbers = device_numbers(dev);
    let common = NVIDIA_COMMON.iter().filter(|name| dev.join(name).exists());
    let gpu = |number: &u32| VendorGpu {
        edits: edits(vec![format!("nvidia{number}")]),
        uuid: None,
    };
    (!numbers.is_empty()).then(|| VendorGpus {
        common: edits(common.map(|name| (*name).to_owned()).collect()),
        per_gpu: numbers.iter().map(gpu).collect(),
        has_slices: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(root: &Path, path: &str, text: &str) {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }

    #[test]
    fn without_a_specification_gpus_are_the_nvidia_devices_in_order() {
        let dev = tempfile::tempdir().unwrap();
        assert!(nvidia_gpus(dev.path()).is_none());
        for name in ["nvidia10", "nvidia2", "nvidiactl", "sda"] {
            create(dev.path(), name, "");
        }
        let gpus = nvidia_gpus(dev.path()).unwrap();
        let all = std::iter::once(&gpus.common).chain(gpus.per_gpu.iter().map(|it| &it.edits));
        let paths: Vec<&str> = all
            .flat_map(|edits| &edits.device_nodes)
            .map(|node| node.path.as_str())
            .collect();
        assert_eq!(paths, ["/dev/nvidiactl", "/dev/nvidia2", "/dev/nvidia10"]);
    }

    #[test]
    fn the_device_files_that_a_boot_has_not_created_are_missing() {
        let root = tempfile::tempdir().unwrap();
        let (dev, driver) = (root.path().join("dev"), root.path().join("driver"));
        let missing = || {
            let calls = missing_nvidia_devices(&dev, &driver).into_iter();
            Vec::from_iter(calls.map(|it| it.join(" ")))
        };
        assert!(missing().is_empty());
        let information = "Model: \t\t Tesla T4\nDevice Minor: \t 3\n";
        create(&driver, "gpus/0000:3b:00.0/information", information);
        assert_eq!(missing(), ["-c 3", "-c 255", "-u -c 0"]);
        for name in ["nvidia3", "nvidiactl", "nvidia-uvm"] {
            create(&dev, name, "");
        }
        assert!(missing().is_empty());
        create(&driver, "capabilities/mig/config", "");
        assert!(!has_mig_slices(&driver));
        create(&driver, "capabilities/gpu0/mig/gi1/access", "");
        assert!(has_mig_slices(&driver));
    }
}
