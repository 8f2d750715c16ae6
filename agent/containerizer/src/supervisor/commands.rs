//! Processes commands for the launcher: records them in the container table, creates their
//! sandboxes, and encodes the requests.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_images::run_options::signal_number;
use allotment_projects::cache::DYNAMIC_ACCOUNT_VARIABLE;
use allotment_projects::task::GRANT_VARIABLE;
use allotment_proto::output_files;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::super::protocol::messages;
use super::super::protocol::messages::launcher_request;
use super::containers::RequestedAction;
use super::error::HostUserError;
use super::etc_files::can_cover_resolv_conf;
use super::exec::{SessionEvent, SessionStartRequest};
use super::handle::{ContainerResize, ContainerizerCommand, PreparedContainer};
use super::host_devices::SharedDevices;
use super::launch_error::LaunchError;
use super::outgoing::LauncherOutbox;
use super::provision::ProvisionedResources;
use super::rootless::is_rootless;
use super::sandbox::make_sandbox;
use super::sessions::send_session_event;
use super::staging::needs_provisioning;
use super::user::{ContainerUser, dynamic_name};
use super::volume_owner::VolumeUse;
use super::{
    LauncherSupervisor, devices, encode_request, named_volumes, nested, project, rootless,
    user_cache,
};
use crate::isolation::Isolator;
use crate::spec::image::SANDBOX;
use crate::spec::{ContainerId, ContainerLaunch, ContainerOutcome};

/// How many commands are handled before anything is written to the launcher.
const BATCH_LEN: usize = 64;

enum PreparedCommand {
    Ready(Box<PreparedContainer>),
    NeedsStaging(Box<PreparedContainer>),
    Failed(ContainerId, LaunchError),
    Other(ContainerizerCommand),
}

impl LauncherSupervisor {
    /// Carries out commands until writing to the launcher fails. Returns the reason.
    pub(super) async fn write_requests(
        &self,
        socket: &mut OwnedWriteHalf,
        commands: &mut mpsc::Receiver<ContainerizerCommand>,
    ) -> String {
        let mut batch = Vec::with_capacity(BATCH_LEN);
        loop {
            batch.clear();
            // Never closed: the supervisor holds a sender itself.
            commands.recv_many(&mut batch, BATCH_LEN).await;
            let mut out = LauncherOutbox::default();
            for command in &batch {
                self.record_command(command);
                if let ContainerizerCommand::Release(id) = command
                    && let Some((number, _)) = self.lock().remove(id)
                {
                    encode_request(launcher_request::Kind::Release(number), &mut out.bytes);
                }
            }
            for command in self.prepare_batch(&mut batch).await {
                match command {
                    PreparedCommand::Ready(prepared) => {
                        self.encode_launch(*prepared, None, &mut out)
                    }
                    PreparedCommand::NeedsStaging(prepared) => self.stage(prepared),
                    PreparedCommand::Failed(container, error) => {
                        self.fail_launch(&container, error)
                    }
                    PreparedCommand::Other(ContainerizerCommand::Terminate(id)) => {
                        if let Some((number, container)) = self.lock().get(&id)
                            && container.launched
                        {
                            encode_request(
                                launcher_request::Kind::Terminate(number),
                                &mut out.bytes,
                            );
                        }
                    }
                    PreparedCommand::Other(ContainerizerCommand::Destroy(id)) => {
                        self.destroy(&id, &mut out.bytes)
                    }
                    PreparedCommand::Other(ContainerizerCommand::Staged(
                        prepared,
                        Ok(provided),
                    )) => {
                        self.encode_launch(*prepared, provided.map(|p| *p), &mut out);
                    }
                    PreparedCommand::Other(ContainerizerCommand::Staged(prepared, Err(error))) => {
                        self.fail_launch(&prepared.launch.container, error);
                    }
                    PreparedCommand::Other(ContainerizerCommand::Enter(session_request)) => {
                        self.start_session(*session_request, &mut out)
                    }
                    PreparedCommand::Other(ContainerizerCommand::CloseSession(session)) => {
                        if self.open_sessions().contains(session) {
                            encode_request(
                                launcher_request::Kind::CloseSession(session),
                                &mut out.bytes,
                            );
                        }
                    }
                    // If there is nothing to attach to, the requester sees its socket closed.
                    PreparedCommand::Other(ContainerizerCommand::Attach(id, socket)) => {
                        self.request_terminal(
                            (&id, socket),
                            launcher_request::Kind::Attach,
                            &mut out,
                        );
                    }
                    PreparedCommand::Other(ContainerizerCommand::OpenTerminal(id, socket)) => {
                        self.request_terminal(
                            (&id, socket),
                            launcher_request::Kind::OpenTerminal,
                            &mut out,
                        );
                    }
                    PreparedCommand::Other(ContainerizerCommand::Resize(resize)) => {
                        self.resize(&resize, &mut out.bytes)
                    }
                    PreparedCommand::Other(
                        ContainerizerCommand::Start(_) | ContainerizerCommand::Release(_),
                    ) => {}
                }
            }
            if let Err(error) = out.send(socket).await {
                return error.to_string();
            }
        }
    }

    fn request_terminal(
        &self,
        (id, socket): (&ContainerId, OwnedFd),
        request: fn(u64) -> launcher_request::Kind,
        out: &mut LauncherOutbox,
    ) {
        if let Some((number, container)) = self.lock().get(id)
            && container.launched
        {
            out.attach_fds([socket]);
            encode_request(request(number), &mut out.bytes);
        }
    }

    /// Records a command in the container table before it is attempted. The launcher may be lost at
    /// any moment, which cancels this loop.
    pub(super) fn record_command(&self, command: &ContainerizerCommand) {
        let mut live = self.lock();
        match command {
            ContainerizerCommand::Start(launch) => {
                let nested = launch.nested.as_ref();
                // A nested container shares its parent's PID namespace.
                let group_run = launch.sandbox.group_run().filter(|_| nested.is_none());
                live.add(
                    &launch.container,
                    PathBuf::new(),
                    false,
                    (group_run, nested),
                );
            }
            ContainerizerCommand::Terminate(id) => {
                live.record_request(id, RequestedAction::Terminate)
            }
            ContainerizerCommand::Destroy(id) => live.record_request(id, RequestedAction::Destroy),
            ContainerizerCommand::Release(_)
            | ContainerizerCommand::Resize(_)
            | ContainerizerCommand::Enter(_)
            | ContainerizerCommand::CloseSession(_)
            | ContainerizerCommand::Attach(..)
            | ContainerizerCommand::OpenTerminal(..) => {}
            ContainerizerCommand::Staged(prepared, _) => {
                if let Some((_, container)) = live.get(&prepared.launch.container) {
                    container.staging = None;
                }
            }
        }
    }

    /// Creates the sandboxes of a batch on a blocking thread, preserving the order of the commands.
    async fn prepare_batch(&self, batch: &mut Vec<ContainerizerCommand>) -> Vec<PreparedCommand> {
        let batch = std::mem::take(batch);
        if !batch
            .iter()
            .any(|command| matches!(command, ContainerizerCommand::Start(_)))
        {
            return batch.into_iter().map(PreparedCommand::Other).collect();
        }
        let (work_dir, switch_user) = (self.settings.work_dir.clone(), self.settings.switch_user);
        let needed = [Isolator::FilesystemLinux, Isolator::VolumeSandboxPath];
        let can_mount = needed.iter().all(|needed| self.isolation.contains(needed));
        let isolators = self.settings.isolators.clone();
        let hides_devices = self.isolation.contains(&Isolator::LinuxDevices);
        let has_fuse = self.settings.allows_user_namespaces;
        let networks = self.settings.provisioner.opened_networks();
        let serves_names = networks.is_some_and(|networks| networks.may_serve_names());
        let launcher = self.launcher_pid.load(std::sync::atomic::Ordering::Relaxed);
        let prepared = spawn_blocking(move || {
            let mut users = BTreeMap::new();
            let shared_devices =
                hides_devices.then(|| SharedDevices::find(&isolators.allowed_devices, has_fuse));
            let prepare = |command| match command {
                ContainerizerCommand::Start(mut launch) => {
                    launch.network.resolves_names = launch.network.resolves_names
                        && (serves_names || launch.network.kind.is_some())
                        && (launch.image.is_some() || can_mount && can_cover_resolv_conf(&launch));
                    let key = (
                        launch.user.clone(),
                        launch.image.is_some(),
                        launch.nested.is_some(),
                        allows_dynamic_account(&launch),
                    );
                    let find = || host_user(&launch, switch_user, &work_dir).map_err(Arc::new);
                    let user = users.entry(key).or_insert_with(find).clone();
                    let result = user.map_err(LaunchError::User).and_then(|user| {
                        check_host_pid(&launch, isolators.allow_host_pid)?;
                        let devices = devices::grant_devices(
                            &mut launch,
                            &isolators,
                            shared_devices.as_ref(),
                        )?;
                        super::existing_paths::check(
                            &mut launch,
                            (&isolators.host_path_volumes, launcher),
                            (&work_dir, &user),
                        )?;
                        named_volumes::resolve(&mut launch, &work_dir, &user)?;
                        user_cache::provide(&mut launch, &work_dir, &user)
                            .map_err(|error| LaunchError::UserCache { error })?;
                        if can_mount && user.switch_to.is_some() && !launch.volumes.is_empty() {
                            // A symlink would need permission to traverse the directory of all
                            // volumes.
                            let mounted = launch.mount_volumes(&work_dir.to_string_lossy());
                            mounted.map_err(|cause| LaunchError::PersistentVolumes { cause })?;
                        }
                        super::volume_adoption::follow(&mut launch, &work_dir);
                        let (sandbox, sandbox_fd) = if launch.nested.is_some() {
                            let (sandbox, sandbox_fd) =
                                nested::create_sandbox(&work_dir, &launch, &user)?;
                            (sandbox, Some(sandbox_fd))
                        } else {
                            let sandbox = make_sandbox(&work_dir, &launch, &user)?;
                            if let Some(name) = launch.exit_message_file() {
                                let created = super::exit_message::create(&sandbox, name);
                                created.map_err(|error| LaunchError::ExitMessageFile { error })?;
                            }
                            (sandbox, None)
                        };
                        Ok((user, sandbox, sandbox_fd, devices))
                    });
                    match result {
                        Ok((user, sandbox, sandbox_fd, devices)) => {
                            let prepared = Box::new(PreparedContainer {
                                launch: *launch,
                                user,
                                sandbox,
                                devices,
                                sandbox_fd,
                                project: crate::fetcher::StagedProject::default(),
                            });
                            let is_plain = prepared.launch.uris.is_empty()
                                && project::grant_of(&prepared.launch).is_none()
                                && !needs_provisioning(&prepared.launch)
                                && VolumeUse::for_launch(&prepared.launch, &work_dir).is_empty();
                            if is_plain {
                                PreparedCommand::Ready(prepared)
                            } else {
                                PreparedCommand::NeedsStaging(prepared)
                            }
                        }
                        Err(error) => PreparedCommand::Failed(launch.container, error),
                    }
                }
                other => PreparedCommand::Other(other),
            };
            batch.into_iter().map(prepare).collect()
        });
        prepared.await.unwrap_or_default()
    }

    /// Encodes the launch request for the launcher.
    fn encode_launch(
        &self,
        prepared: PreparedContainer,
        provided: Option<ProvisionedResources>,
        out: &mut LauncherOutbox,
    ) {
        let PreparedContainer {
            launch,
            user,
            sandbox,
            devices,
            sandbox_fd,
            project,
        } = prepared;
        let mut live = self.lock();
        let parent = launch.nested.as_ref().map(|nesting| {
            let parent = live.get(&nesting.parent);
            parent.filter(|(_, container)| container.launched && !container.ended)
        });
        let parent_number = match parent {
            Some(None) => {
                drop(live);
                return self.fail_launch(&launch.container, LaunchError::ParentExiting);
            }
            Some(Some((number, _))) => Some(number),
            None => None,
        };
        // The container may have been destroyed during staging.
        let Some((number, container)) = live.get(&launch.container) else {
            return;
        };
        if container.ended {
            return;
        }
        container.provided = provided;
        let request = if parent_number.is_some() {
            let top_container = live.get(launch.top_container());
            let provided = top_container.and_then(|(_, container)| container.provided.as_ref());
            self.to_wire_in_container(number, &launch, (&user, &sandbox), provided)
        } else {
            let provided = container.provided.as_ref();
            super::attempts::check_non_root(&launch, &user)
                .and_then(|()| self.to_wire(number, &launch, (&user, &sandbox), provided))
        };
        let mut request = match request {
            Ok(request) => request,
            Err(error) => {
                drop(live);
                return self.fail_launch(&launch.container, error);
            }
        };
        let Some((_, container)) = live.get(&launch.container) else {
            return;
        };
        if let Some(provided) = &mut container.provided {
            provided.is_network_reusable = self.leaves_network_unchanged(&launch);
        }
        container.launched = true;
        container.sandbox.clone_from(&sandbox);
        container.disk_limit_bytes = launch
            .confinement
            .disk_limit_bytes
            .filter(|_| self.settings.limits_disk() && parent_number.is_none());
        request.umask = project.umask;
        if let Some(placement) = project.placement {
            project::enter(&mut request, &launch, placement);
        }
        request.beside = parent_number;
        request.devices = devices.devices;
        if let Some(root) = &mut request.root {
            root.hooks = devices.hooks;
        }
        if let Some(provided) = &mut container.provided {
            let mut attached_fds = Vec::from_iter(provided.namespace.take());
            request.network = !attached_fds.is_empty();
            let shared = std::mem::take(&mut provided.volumes);
            attached_fds.extend(
                shared
                    .mount_fds
                    .into_iter()
                    .chain(shared.ipc.into_iter().flatten()),
            );
            request.n_shared = attached_fds.len() as u64 - u64::from(request.network);
            if !attached_fds.is_empty() {
                out.attach_fds(attached_fds);
            }
        }
        if let Some(sandbox_fd) = sandbox_fd {
            out.attach_fds([sandbox_fd]);
        }
        encode_request(launcher_request::Kind::Launch(request), &mut out.bytes);
        if let Some(resized) = container.pending_resize.take() {
            encode_request(launcher_request::Kind::Resize(resized), &mut out.bytes);
        }
    }

    /// Whether no process of a container can change its network or remain in it after the container
    /// exits.
    fn leaves_network_unchanged(&self, launch: &ContainerLaunch) -> bool {
        const NET_ADMIN: u64 = 1 << 12;
        let confinement = &launch.confinement;
        let requested = [
            confinement.effective_capabilities,
            confinement.bounding_capabilities,
        ];
        let default_capabilities = self.settings.isolators.effective_capabilities.bits();
        let possible = requested
            .iter()
            .flatten()
            .fold(default_capabilities, |union, set| union | set);
        let needed = [
            Isolator::NamespacesPid,
            Isolator::FilesystemLinux,
            Isolator::LinuxCapabilities,
        ];
        (possible | confinement.added_capabilities) & NET_ADMIN == 0
            && !confinement.host_pid
            && launch.image.iter().all(|image| image.sysctls.is_empty())
            && needed
                .iter()
                .all(|isolator| self.isolation.contains(isolator))
    }

    /// Builds the launch request for a container, or for an additional program in it.
    ///
    /// # Errors
    /// Neither the image nor the task specifies a program.
    fn to_wire(
        &self,
        id: u64,
        launch: &ContainerLaunch,
        (user, sandbox): (&ContainerUser, &Path),
        provided: Option<&ProvisionedResources>,
    ) -> Result<messages::LaunchRequest, LaunchError> {
        let image = provided.and_then(|provided| provided.image.as_ref());
        let variable = |(name, value)| format!("{name}={value}");
        let hides_output = launch.hides_output_files();
        let mut env: Vec<String> = match image {
            Some(image) => {
                let has_terminal = launch.confinement.terminal.is_some();
                let env = image.record.environment(&launch.environment, has_terminal);
                env.iter().map(variable).collect()
            }
            None => host_env(launch, user, sandbox),
        };
        let internal = [output_files::HIDE_VARIABLE, GRANT_VARIABLE];
        env.retain(|entry| !internal.iter().any(|name| entry.starts_with(name)));
        let working_dir = match (image, project::grant_of(launch)) {
            (Some(image), _) => Some(image.record.working_dir.clone()),
            (None, Some(grant)) => {
                let directory = grant?.working_dir();
                env.retain(|entry| !entry.starts_with("PWD="));
                env.push(format!("PWD={}/{directory}", sandbox.display()));
                Some(directory)
            }
            (None, None) => None,
        };
        let requested = launch.image.as_deref();
        let image_program =
            requested.and_then(|requested| Some((requested, requested.arguments.as_ref()?)));
        let (program, argv) = match (image, image_program) {
            (Some(image), Some((requested, arguments))) => {
                let argv = image.command(requested, arguments)?;
                (argv.first().cloned().unwrap_or_default(), argv)
            }
            _ => (launch.program.clone(), launch.argv.clone()),
        };
        let (program, argv) = match image {
            Some(image) => image
                .record
                .wrap_in_shell((program, argv), &launch.environment),
            None => (program, argv),
        };
        let (program, argv) = user_cache::in_environment(launch, (program, argv));
        Ok(messages::LaunchRequest {
            id,
            name: launch.container.as_str().to_owned(),
            program,
            argv,
            env,
            directory: sandbox.as_os_str().as_encoded_bytes().to_vec(),
            user: user
                .switch_to
                .clone()
                .map(|(uid, gid, groups)| messages::LaunchUser { uid, gid, groups }),
            cpus_milli: launch.resources.cpus().thousandths(),
            memory_bytes: launch.memory_bytes,
            pids_max: self.settings.pids_max,
            framework: launch.sandbox.framework.as_str().to_owned(),
            beside: None,
            enclosing: launch.sandbox.enclosing().map(|it| it.to_string()),
            logs: (launch.logs.has_size_limit() || hides_output).then(|| {
                messages::LaunchLogLimits {
                    are_hidden: hides_output,
                    stdout_size_max: launch.logs.stdout.size_max.unwrap_or(0),
                    stdout_files_max: launch.logs.stdout.files_max,
                    stderr_size_max: launch.logs.stderr.size_max.unwrap_or(0),
                    stderr_files_max: launch.logs.stderr.files_max,
                }
            }),
            pod: launch
                .sandbox
                .group_run()
                .filter(|_| launch.confinement.share_pids)
                .map(|run| {
                    launch
                        .confinement
                        .pids_of
                        .as_deref()
                        .unwrap_or_else(|| run.as_str())
                        .to_owned()
                }),
            confinement: Some(Box::new(launch.confinement.clone())),
            root: image
                .zip(launch.image.as_ref())
                .map(|(image, requested)| Box::new(image.to_wire(&launch.container, requested))),
            project: None,
            umask: None,
            network: false,
            n_shared: 0,
            hostname: provided.and_then(|provided| provided.hostname.clone()),
            working_dir,
            stop_signal: image.map_or(0, |image| {
                let requested = requested.and_then(|requested| requested.stop_signal);
                let named = || signal_number(&image.record.process.stop_signal);
                requested.or_else(named).unwrap_or(libc::SIGTERM)
            }),
            devices: Vec::new(),
            id_map: user.id_map.clone().map(Box::new),
            account_files: user
                .account_files(&self.settings.work_dir)
                .map(|path| path.into_os_string().into_encoded_bytes()),
            rootless: provided.filter(|_| is_rootless()).map(|provided| {
                Box::new(rootless::to_wire(user, provided.rootless_network.as_ref()))
            }),
        })
    }

    /// Like `to_wire`, for an additional program in a container whose image and network already
    /// exist.
    fn to_wire_in_container(
        &self,
        id: u64,
        launch: &ContainerLaunch,
        (user, sandbox): (&ContainerUser, &Path),
        provided: Option<&ProvisionedResources>,
    ) -> Result<messages::LaunchRequest, LaunchError> {
        let Some(image) = provided.and_then(|provided| provided.image.as_ref()) else {
            return self.to_wire(id, launch, (user, sandbox), None);
        };
        let user = image.user(launch.image.as_deref())?;
        let mut request = self.to_wire(id, launch, (&user, sandbox), provided)?;
        let directory = launch.nested.as_ref().map(|nesting| nesting.directory());
        let directory = directory.map(|directory| format!("{SANDBOX}/{directory}"));
        if directory.is_some() {
            request.working_dir = None;
        }
        request.directory = directory.unwrap_or_else(|| SANDBOX.to_owned()).into_bytes();
        request.root = None;
        request.hostname = None;
        request.stop_signal = 0;
        Ok(request)
    }

    /// Applies new resource limits. For a container that is not launched yet, they are sent after
    /// its launch.
    fn resize(&self, resize: &ContainerResize, bytes: &mut Vec<u8>) {
        let mut live = self.lock();
        let Some((id, container)) = live.get(&resize.container) else {
            return;
        };
        container.disk_limit_bytes = resize
            .disk_limit_bytes
            .filter(|_| self.settings.limits_disk());
        let request = messages::ResizeRequest {
            id,
            cpus_milli: resize.cpus_milli,
            memory_bytes: resize.memory_bytes,
        };
        if container.launched {
            encode_request(launcher_request::Kind::Resize(request), bytes);
        } else {
            container.pending_resize = Some(request);
        }
    }

    fn destroy(&self, id: &ContainerId, bytes: &mut Vec<u8>) {
        {
            let mut live = self.lock();
            let Some((number, container)) = live.get(id) else {
                return;
            };
            if container.launched {
                encode_request(launcher_request::Kind::Destroy(number), bytes);
                return;
            }
        }
        self.fail_launch(id, LaunchError::Stopped);
    }

    /// Sends the launcher a request to start an additional program in a running container.
    fn start_session(&self, start: SessionStartRequest, out: &mut LauncherOutbox) {
        let SessionStartRequest {
            launch,
            user,
            streams,
            terminal,
            events,
        } = start;
        let mut live = self.lock();
        let running = live
            .get(&launch.container)
            .filter(|(_, container)| container.launched && !container.ended)
            .map(|(number, container)| (number, container.sandbox.clone()));
        let Some((number, sandbox)) = running else {
            drop(live);
            let reason = "the task has not started yet or has exited".to_owned();
            return send_session_event(&events, SessionEvent::Refused(reason));
        };
        let top_container = live.get(launch.top_container());
        let provided = top_container.and_then(|(_, container)| container.provided.as_ref());
        let request = self.to_wire_in_container(number, &launch, (&user, &sandbox), provided);
        drop(live);
        let request = match request {
            Ok(request) => request,
            Err(error) => {
                return send_session_event(&events, SessionEvent::Refused(error.to_string()));
            }
        };
        let session = self.open_sessions().add(events.clone());
        let enter = messages::EnterRequest {
            session,
            name: uuid::Uuid::new_v4().to_string(),
            launch: request,
            terminal,
        };
        out.attach_fds(streams);
        encode_request(launcher_request::Kind::Enter(enter), &mut out.bytes);
        let commands = self.commands.clone();
        tokio::spawn(async move {
            events.closed().await;
            let _ = commands
                .send(ContainerizerCommand::CloseSession(session))
                .await;
        });
    }

    /// Reports that a container failed before it was sent to the launcher.
    pub(super) fn fail_launch(&self, id: &ContainerId, error: impl Into<LaunchError>) {
        self.end_before_launch(id, ContainerOutcome::from(error.into()));
    }
}

/// Looks up the host user of a container. Blocks.
fn host_user(
    launch: &ContainerLaunch,
    switch_user: bool,
    work_dir: &Path,
) -> Result<ContainerUser, HostUserError> {
    let name = launch.user.as_deref();
    if launch.image.is_none() {
        let user = match ContainerUser::find(name, switch_user) {
            Err(HostUserError::UnknownUser { name }) if allows_dynamic_account(launch) => {
                ContainerUser::find(Some(&dynamic_name(&name)), switch_user)?
            }
            found => found?,
        };
        user.write_account_files(work_dir)?;
        return Ok(user);
    }
    match ContainerUser::find_for_image(name, switch_user) {
        // Older versions started the parent container without a host user.
        Err(_) if launch.nested.is_some() => ContainerUser::find(None, switch_user),
        found => found,
    }
}

fn allows_dynamic_account(launch: &ContainerLaunch) -> bool {
    launch
        .environment
        .iter()
        .any(|(name, _)| name == DYNAMIC_ACCOUNT_VARIABLE)
}

fn check_host_pid(launch: &ContainerLaunch, is_allowed: bool) -> Result<(), LaunchError> {
    if launch.confinement.host_pid && !is_allowed && launch.nested.is_none() {
        return Err(LaunchError::HostPidNotAllowed);
    }
    Ok(())
}

/// The environment of a program that runs without an image.
fn host_env(launch: &ContainerLaunch, user: &ContainerUser, sandbox: &Path) -> Vec<String> {
    // A dynamic account has no home directory.
    let home = if user.is_dynamic {
        sandbox.to_string_lossy()
    } else {
        user.home.as_str().into()
    };
    let mut env: Vec<String> = Vec::with_capacity(launch.environment.len() + 3);
    for (name, value) in [
        ("HOME", &*home),
        ("USER", user.name.as_str()),
        ("LOGNAME", user.name.as_str()),
    ] {
        if !launch
            .environment
            .iter()
            .any(|(existing_name, _)| existing_name == name)
        {
            env.push(format!("{name}={value}"));
        }
    }
    env.extend(launch.environment.iter().map(|(n, v)| format!("{n}={v}")));
    env
}
