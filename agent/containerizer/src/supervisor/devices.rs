//! Decides which devices a container gets: its GPUs with their driver, and the device files that it
//! requested and the operator allows.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::sys::stat::makedev;

use super::super::protocol::device::{Device, OciHook};
use super::cdi::{self, CdiDeviceNode, CdiEdits, VendorGpus};
use super::error::DeviceGrantError;
use crate::isolation::IsolatorSettings;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::{ContainerVolume, MountSource, stays_inside_base};
use crate::spec::gpus::{AssignedGpus, CUDA_DEVICES, VARIABLES};

/// The devices that every user of an NVIDIA GPU needs.
const NVIDIA_COMMON: [&str; 4] = [
    "nvidiactl",
    "nvidia-uvm",
    "nvidia-uvm-tools",
    "nvidia-modeset",
];

/// The hooks that run before the container's program, with the host's files.
pub(super) const HOOK_NAMES: [&str; 3] = ["prestart", "createRuntime", "createContainer"];
const HOOK_SECONDS: u64 = 60;

/// The device files and hooks that the launcher must set up for a container.
#[derive(Debug, Default)]
pub(crate) struct GrantedDevices {
    pub(super) devices: Vec<Device>,
    pub(super) hooks: Vec<OciHook>,
}

/// Finds a container's devices, and adds their mounts and variables to `launch`. Without `isolated`,
/// every task sees the host's `/dev`. Blocks.
///
/// # Errors
/// A device is missing or not allowed.
pub(super) fn grant_devices(
    launch: &mut ContainerLaunch,
    settings: &IsolatorSettings,
    isolated: bool,
) -> Result<GrantedDevices, DeviceGrantError> {
    let mut granted = GrantedDevices::default();
    if launch.nested.is_some() {
        return Ok(granted);
    }
    for (host, path) in launch.image.iter().flat_map(|image| &image.devices) {
        if !isolated && host != path {
            return Err(DeviceGrantError::NeedsDevicesIsolator);
        }
        let host = resolve_allowed_device(host, &settings.allowed_devices)?;
        granted.devices.push(host_device(&host, path)?);
    }
    let Some(assigned) = launch.gpus() else {
        return Ok(granted);
    };
    let from_cdi = cdi::read_gpus(&settings.cdi_spec_dirs)?;
    let gpus = from_cdi.or_else(|| detect_nvidia_gpus(Path::new("/dev")));
    if !settings.job_gpus.is_empty() {
        // The job's names say nothing about device files, so only the variable selects.
        for edits in gpus
            .iter()
            .flat_map(|gpus| gpus.per_gpu.iter().chain([&gpus.common]))
        {
            granted.apply(edits, launch)?;
        }
        let names = job_gpu_names(&assigned, &settings.job_gpus)?;
        for variable in VARIABLES {
            set_variable(launch, variable, &names);
        }
        return Ok(granted);
    }
    let Some(gpus) = gpus else {
        return Ok(granted);
    };
    let numbers = match assigned {
        AssignedGpus::Numbers(numbers) => numbers,
        AssignedGpus::All => (0..gpus.per_gpu.len()).collect(),
    };
    granted.apply(&gpus.common, launch)?;
    for number in &numbers {
        let edits = gpus
            .per_gpu
            .get(*number)
            .ok_or(DeviceGrantError::NoSuchGpu {
                number: *number,
                count: gpus.per_gpu.len(),
            })?;
        granted.apply(edits, launch)?;
    }
    if isolated {
        // CUDA counts only the devices that it can open.
        let positions: Vec<String> = (0..numbers.len()).map(|n| n.to_string()).collect();
        set_variable(launch, CUDA_DEVICES, &positions.join(","));
    }
    Ok(granted)
}

/// The names of the assigned GPUs among those of the agent's batch job.
fn job_gpu_names(assigned: &AssignedGpus, job: &[String]) -> Result<String, DeviceGrantError> {
    let AssignedGpus::Numbers(numbers) = assigned else {
        return Ok(job.join(","));
    };
    let names: Option<Vec<&str>> = numbers.iter().map(|n| Some(&**job.get(*n)?)).collect();
    names
        .map(|names| names.join(","))
        .ok_or(DeviceGrantError::MoreGpusThanJob { count: job.len() })
}

impl GrantedDevices {
    /// A task without an image has the host's driver already, and gets only the device files.
    fn apply(
        &mut self,
        edits: &CdiEdits,
        launch: &mut ContainerLaunch,
    ) -> Result<(), DeviceGrantError> {
        for node in &edits.device_nodes {
            self.devices.push(device_from_cdi(node)?);
        }
        if launch.image.is_none() {
            return Ok(());
        }
        for (name, value) in edits.env.iter().filter_map(|entry| entry.split_once('=')) {
            set_variable(launch, name, value);
        }
        let mounts = edits.mounts.iter().map(|mount| ContainerVolume {
            container_path: mount.container_path.clone(),
            read_only: mount.options.iter().any(|option| option == "ro"),
            populate: false,
            source: Some(MountSource::Driver(mount.host_path.clone())),
        });
        launch.confinement.volumes.extend(mounts);
        for hook in &edits.hooks {
            if !HOOK_NAMES.contains(&hook.hook_name.as_str()) {
                return Err(DeviceGrantError::UnsupportedCdiHook {
                    name: hook.hook_name.clone(),
                });
            }
            self.hooks.push(OciHook {
                path: hook.path.clone(),
                args: hook.args.clone(),
                env: hook.env.clone(),
                timeout_seconds: hook.timeout.unwrap_or(HOOK_SECONDS),
            });
        }
        Ok(())
    }
}

fn set_variable(launch: &mut ContainerLaunch, name: &str, value: &str) {
    launch
        .environment
        .retain(|(existing_name, _)| existing_name != name);
    launch.environment.push((name.to_owned(), value.to_owned()));
}

/// The real path of a requested device file, if the operator allows it.
fn resolve_allowed_device(host: &str, allowed: &[PathBuf]) -> Result<PathBuf, DeviceGrantError> {
    let real = fs::canonicalize(host).ok();
    let mut roots = allowed
        .iter()
        .filter_map(|root| fs::canonicalize(root).ok());
    real.filter(|real| roots.any(|root| real.starts_with(root)))
        .ok_or_else(|| DeviceGrantError::NotAllowed {
            path: host.to_owned(),
        })
}

/// The host's device file `host`, at `path` in the container.
fn host_device(host: &Path, path: &str) -> Result<Device, DeviceGrantError> {
    let metadata = fs::metadata(host).map_err(|error| DeviceGrantError::Inaccessible {
        path: host.to_owned(),
        error,
    })?;
    let kind = metadata.file_type();
    if !kind.is_char_device() && !kind.is_block_device() {
        return Err(DeviceGrantError::NotADevice {
            path: host.to_owned(),
        });
    }
    Ok(Device {
        path: path.to_owned(),
        is_block: kind.is_block_device(),
        number: metadata.rdev(),
    })
}

fn device_from_cdi(node: &CdiDeviceNode) -> Result<Device, DeviceGrantError> {
    if !node
        .path
        .strip_prefix("/dev/")
        .is_some_and(stays_inside_base)
    {
        return Err(DeviceGrantError::CdiDeviceOutsideDev {
            path: node.path.clone(),
        });
    }
    if node.major == 0 {
        let host = node.host_path.as_ref().unwrap_or(&node.path);
        return host_device(Path::new(host), &node.path);
    }
    Ok(Device {
        path: node.path.clone(),
        is_block: node.kind.as_deref() == Some("b"),
        number: makedev(node.major, node.minor),
    })
}

/// The NVIDIA devices of a host without a CDI specification.
fn detect_nvidia_gpus(dev: &Path) -> Option<VendorGpus> {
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
    let numbers = crate::gpus::nvidia_numbers(dev);
    let common = NVIDIA_COMMON.iter().filter(|name| dev.join(name).exists());
    (!numbers.is_empty()).then(|| VendorGpus {
        common: edits(common.map(|name| (*name).to_owned()).collect()),
        per_gpu: (numbers.iter())
            .map(|number| edits(vec![format!("nvidia{number}")]))
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_batch_job_tasks_get_only_the_gpus_of_the_job() {
        let job = ["2".to_owned(), "GPU-c4a6".to_owned()];
        assert_eq!(
            job_gpu_names(&AssignedGpus::Numbers(vec![1]), &job).unwrap(),
            "GPU-c4a6"
        );
        assert_eq!(
            job_gpu_names(&AssignedGpus::All, &job).unwrap(),
            "2,GPU-c4a6"
        );
        assert!(job_gpu_names(&AssignedGpus::Numbers(vec![0, 2]), &job).is_err());
    }

    #[test]
    fn without_a_specification_gpus_are_the_nvidia_devices_in_order() {
        let dev = tempfile::tempdir().unwrap();
        assert!(detect_nvidia_gpus(dev.path()).is_none());
        for name in ["nvidia10", "nvidia2", "nvidiactl", "sda"] {
            fs::write(dev.path().join(name), "").unwrap();
        }
        let gpus = detect_nvidia_gpus(dev.path()).unwrap();
        let all = std::iter::once(&gpus.common).chain(&gpus.per_gpu);
        let paths: Vec<&str> = all
            .flat_map(|edits| &edits.device_nodes)
            .map(|node| node.path.as_str())
            .collect();
        assert_eq!(paths, ["/dev/nvidiactl", "/dev/nvidia2", "/dev/nvidia10"]);
    }
}
