//! Decides which devices a container gets: its GPUs with their driver, the device files that it
//! requested and the operator allows, and those that all tasks share.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::stat::makedev;

use super::super::protocol::device::{Device, OciHook};
use super::cdi::{CdiDeviceNode, CdiEdits};
use super::error::DeviceGrantError;
use super::host_devices::{SharedDevices, host_device};
use super::host_gpus;
use crate::isolation::IsolatorSettings;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::{ContainerVolume, MountSource, stays_inside_base};
use crate::spec::gpus::{AssignedGpus, CUDA_DEVICES, VARIABLES};

/// The hooks that run before the container's program, with the host's files.
pub(super) const HOOK_NAMES: [&str; 3] = ["prestart", "createRuntime", "createContainer"];
const HOOK_SECONDS: u64 = 60;

/// The device files and hooks that the launcher must set up for a container.
#[derive(Debug, Default)]
pub(crate) struct GrantedDevices {
    pub(super) devices: Vec<Device>,
    pub(super) hooks: Vec<OciHook>,
}

/// Finds a container's devices, and adds their mounts and variables to `launch`. Without `shared`,
/// every task sees the host's `/dev`. Blocks.
///
/// # Errors
/// A device is missing or not allowed.
pub(super) fn grant_devices(
    launch: &mut ContainerLaunch,
    settings: &IsolatorSettings,
    shared: Option<&SharedDevices>,
) -> Result<GrantedDevices, DeviceGrantError> {
    let (mut granted, isolated) = (GrantedDevices::default(), shared.is_some());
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
    granted.add_gpus(launch, settings, isolated)?;
    // The first file of a name is the one that is created.
    (granted.devices).extend(shared.into_iter().flat_map(|it| it.of(launch)).cloned());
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
    fn add_gpus(
        &mut self,
        launch: &mut ContainerLaunch,
        settings: &IsolatorSettings,
        isolated: bool,
    ) -> Result<(), DeviceGrantError> {
        let Some(assigned) = launch.gpus() else {
            return Ok(());
        };
        let gpus = host_gpus::find(&settings.cdi_spec_dirs, launch.image.is_some())?;
        if !settings.job_gpus.is_empty() {
            // The job's names say nothing about device files, so only the variable selects.
            if let Some(gpus) = &gpus {
                for edits in gpus
                    .per_gpu
                    .iter()
                    .map(|it| &it.edits)
                    .chain([&gpus.common])
                {
                    self.apply(edits, launch)?;
                }
            }
            let names = job_gpu_names(&assigned, &settings.job_gpus)?;
            for variable in VARIABLES {
                set_variable(launch, variable, &names);
            }
            return Ok(());
        }
        let Some(gpus) = gpus else {
            return Ok(());
        };
        let count = gpus.per_gpu.len();
        let numbers = match assigned {
            AssignedGpus::Numbers(numbers) => numbers,
            AssignedGpus::All => (0..count).collect(),
        };
        self.apply(&gpus.common, launch)?;
        let mut names = Vec::new();
        for (position, number) in numbers.into_iter().enumerate() {
            let gpu = gpus.per_gpu.get(number);
            let gpu = gpu.ok_or(DeviceGrantError::NoSuchGpu { number, count })?;
            self.apply(&gpu.edits, launch)?;
            names.push(match (isolated, gpus.has_slices) {
                // CUDA counts only the devices that it can open.
                (true, _) => position.to_string(),
                (false, false) => number.to_string(),
                // CUDA selects a MIG slice only by its UUID.
                (false, true) => gpu.uuid.clone().ok_or(DeviceGrantError::SliceWithoutUuid)?,
            });
        }
        set_variable(launch, CUDA_DEVICES, &names.join(","));
        Ok(())
    }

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
        access: None,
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
}
