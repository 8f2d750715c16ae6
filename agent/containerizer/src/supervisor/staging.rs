//! The slow steps before a launch, outside the loop: files, image, network and volumes.

use std::path::Path;
use std::sync::Arc;

use tokio::task::spawn_blocking;

use super::error::ImageProvisionError;
use super::handle::{ContainerizerCommand, PreparedContainer};
use super::launch_error::LaunchError;
use super::rootless::is_rootless;
use super::user::ContainerUser;
use super::volume_owner::{VolumeUse, chown_tree};
use super::{LauncherSupervisor, project, sandbox_login};
use crate::fetcher::TaskRoot;
use crate::isolation::Isolator;
use crate::spec::ContainerLaunch;
use crate::spec::image::SANDBOX;

impl LauncherSupervisor {
    /// Stages a container in a separate task, which sends the result to the command queue.
    pub(super) fn stage(&self, prepared: Box<PreparedContainer>) {
        let needed = Isolator::FilesystemLinux;
        let is_unsupported = !is_rootless() && !self.isolation.contains(&needed);
        if prepared.launch.image.is_some() && is_unsupported {
            let error = ImageProvisionError::NeedsFilesystemIsolator;
            return self.fail_launch(&prepared.launch.container, error);
        }
        let mut live = self.lock();
        let Some((_, container)) = live.get(&prepared.launch.container) else {
            return;
        };
        if container.ended {
            return;
        }
        let (fetcher, commands) = (self.settings.fetcher.clone(), self.commands.clone());
        let fetches = Arc::clone(&self.fetches);
        let sandbox = prepared.sandbox.clone();
        container.sandbox.clone_from(&sandbox);
        container.is_provisioned = needs_provisioning(&prepared.launch);
        let provisioner = container
            .is_provisioned
            .then(|| self.settings.provisioner.clone());
        if let Some(provisioner) = &provisioner {
            provisioner.expect_container(&prepared.launch);
        }
        let inputs = self.inputs.clone();
        let volumes = VolumeUse::for_launch(&prepared.launch, &self.settings.work_dir);
        let owners = self.volume_owners.clone();
        let executor_volumes = self
            .settings
            .provisioner
            .shared_volumes_for(&prepared.launch);
        // A mount point that the user chooses is safe only without setuid programs.
        let can_mount = [needed, Isolator::LinuxNnp]
            .iter()
            .all(|it| self.isolation.contains(it));
        let host_root = match can_mount && !is_rootless() {
            true => TaskRoot::Host {
                has_private_tmp: self.settings.isolators.own_tmp
                    || prepared.launch.confinement.prefers_private_tmp,
            },
            false => TaskRoot::Shared,
        };
        let task = tokio::spawn(async move {
            let mut prepared = prepared;
            let staged = async {
                let PreparedContainer {
                    launch,
                    user,
                    project: staged,
                    ..
                } = &mut *prepared;
                let has_files = !launch.uris.is_empty();
                if launch
                    .attempt
                    .as_ref()
                    .is_some_and(|attempt| attempt.is_restart)
                {
                    launch.uris.clear();
                }
                // First, because the files may include credentials for the image.
                if !launch.uris.is_empty() {
                    // The fetcher protects the plain names unless this file exists.
                    if launch.hides_output_files() {
                        let stream = sandbox.join(allotment_proto::output_files::HIDDEN[0]);
                        let _fails_later_too = tokio::fs::File::create_new(stream).await;
                    }
                    let _permit = fetches.acquire().await;
                    fetcher
                        .fetch(&launch.uris, &sandbox, user.host_credentials().as_ref())
                        .await
                        .map_err(|error| LaunchError::Fetch(Box::new(error)))?;
                }
                if let Some(image) = launch.image.as_mut().filter(|_| has_files) {
                    sandbox_login::use_fetched_credentials(image, &sandbox)?;
                }
                let project = project::grant_of(launch).transpose()?;
                if let Some((image, grant)) = launch.image.as_mut().zip(project.as_ref()) {
                    image.working_dir = Some(format!("{SANDBOX}/{}", grant.working_dir()));
                }
                let mut provided = None;
                if let Some(provisioner) = provisioner {
                    let fetched_by = user.host_credentials();
                    let provisioned = provisioner.provide(launch, (user, &sandbox), &inputs);
                    let provisioned = provisioned.await?;
                    launch.set_container_ip(provisioned.address);
                    provided = Some(Box::new(provisioned));
                    if fetched_by.is_none() && !launch.uris.is_empty() {
                        chown_fetched_files(&sandbox, user).await?;
                    }
                }
                if compares_file_times(launch) {
                    crate::clock::next_file_time().await;
                }
                // This follows the image, whose user owns the files.
                if let Some(grant) = &project {
                    let image = provided.as_ref().and_then(|it| it.image.as_ref());
                    let task = project::file_system(launch, image, host_root);
                    let fetched =
                        fetcher.fetch_project(grant, &sandbox, user.host_credentials(), &task);
                    *staged = fetched.await?;
                    project::adapt(launch, grant, staged.placement.as_ref());
                }
                for volume in volumes {
                    let (owners, container, user) =
                        (owners.clone(), launch.container.clone(), user.clone());
                    let claimed = spawn_blocking(move || owners.claim(&volume, &container, &user));
                    claimed.await??;
                }
                if let (Some(executor_volumes), Some(provided)) = (executor_volumes, &mut provided)
                {
                    let working_dir = provided.image.as_ref();
                    let working_dir = working_dir.map(|image| image.record.working_dir.clone());
                    let (launch, user) = (launch.clone(), user.clone());
                    let open = move || {
                        executor_volumes.open(&launch, &user, working_dir.as_deref(), &owners)
                    };
                    let opened = spawn_blocking(open).await;
                    provided.volumes = opened??;
                }
                Ok::<_, LaunchError>(provided)
            };
            let staged = staged.await;
            let _ = commands
                .send(ContainerizerCommand::Staged(prepared, staged))
                .await;
        });
        container.staging = Some(task.abort_handle());
    }
}

/// Whether the framework may tell which inputs the task has changed by comparing their times with
/// that of a file that is written at the start.
fn compares_file_times(launch: &ContainerLaunch) -> bool {
    let (uris, startup) = (&launch.uris, launch.confinement.startup.as_ref());
    let Some(startup) = startup.filter(|it| !it.files.is_empty()) else {
        return !uris.is_empty() && launch.image.is_some() && launch.hides_output_files();
    };
    // A task that fetches only its program does not wait. One with inputs has archives to remove.
    (uris.iter()).any(|uri| !uri.executable || startup.remove_prefix.is_some())
}

/// Makes the image's main user the owner of the files that root fetched.
async fn chown_fetched_files(sandbox: &Path, user: &ContainerUser) -> Result<(), LaunchError> {
    let Some((uid, gid, _)) = user.host_credentials() else {
        return Ok(());
    };
    let sandbox = sandbox.to_owned();
    let result = spawn_blocking(move || chown_tree(&sandbox, |_, _| (uid, gid))).await;
    let result = result.unwrap_or_else(|join_error| Err(join_error.into()));
    result.map_err(|error| LaunchError::ChangeOwnerOfFetched { uid, error })
}

/// Whether a container needs an image, its own network or host name, the cluster's DNS server, or
/// external or shared volumes.
pub(super) fn needs_provisioning(launch: &ContainerLaunch) -> bool {
    let network = &launch.network;
    let needs_setup = launch.uses_shared()
        || launch.image.is_some()
        || network.kind.is_some()
        || network.hostname.is_some();
    (needs_setup || network.resolves_names || launch.has_external_volumes())
        && launch.nested.is_none()
}
