//! Processes commands for the launcher: records them in the container table, creates their
//! sandboxes, and encodes the requests.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_images::run_options::signal_number;
use allotment_proto::output_files;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::super::protocol::messages;
use super::super::protocol::messages::order;
use super::containers::Asked;
use super::error::HostUserError;
use super::etc_files::can_cover_resolv_conf;
use super::exec::{Entering, SessionEvent};
use super::handle::{Order, Prepared, Resize};
use super::launch_error::LaunchError;
use super::outgoing::Outgoing;
use super::provision::Provided;
use super::rootless::is_rootless;
use super::sandbox::make_sandbox;
use super::sessions::say_of;
use super::staging::is_provisioned;
use super::user::User;
use super::volume_owner::Use;
use super::{Supervisor, devices, named_volumes, nested, put_order, rootless};
use crate::config::Isolator;
use crate::core::image::SANDBOX;
use crate::core::{ContainerId, Launch, Outcome};

/// How many commands are handled before anything is written to the launcher.
const BATCH_LEN: usize = 64;

enum Prepare {
    Ready(Box<Prepared>),
    Fetch(Box<Prepared>),
    Failed(ContainerId, LaunchError),
    Other(Order),
}

impl Supervisor {
    /// Carries out commands until writing to the launcher fails. Returns the reason.
    pub(super) async fn write(
        &self,
        socket: &mut OwnedWriteHalf,
        orders: &mut mpsc::Receiver<Order>,
    ) -> String {
        let mut batch = Vec::with_capacity(BATCH_LEN);
        loop {
            batch.clear();
            // Never closed: the supervisor holds a sender itself.
            orders.recv_many(&mut batch, BATCH_LEN).await;
            let mut out = Outgoing::default();
            for order in &batch {
                self.note(order);
                if let Order::Release(id) = order
                    && let Some((number, _)) = self.lock().remove(id)
                {
                    put_order(order::Kind::Release(number), &mut out.bytes);
                }
            }
            for order in self.prepare(&mut batch).await {
                match order {
                    Prepare::Ready(prepared) => self.launch(*prepared, None, &mut out),
                    Prepare::Fetch(prepared) => self.fetch(prepared),
                    Prepare::Failed(container, error) => self.fail(&container, error),
                    Prepare::Other(Order::Terminate(id)) => {
                        if let Some((number, container)) = self.lock().get(&id)
                            && container.launched
                        {
                            put_order(order::Kind::Terminate(number), &mut out.bytes);
                        }
                    }
                    Prepare::Other(Order::Destroy(id)) => self.destroy(&id, &mut out.bytes),
                    Prepare::Other(Order::Fetched(prepared, Ok(provided))) => {
                        self.launch(*prepared, provided.map(|p| *p), &mut out);
                    }
                    Prepare::Other(Order::Fetched(prepared, Err(error))) => {
                        self.fail(&prepared.launch.container, error);
                    }
                    Prepare::Other(Order::Enter(entering)) => self.enter(*entering, &mut out),
                    Prepare::Other(Order::CloseSession(session)) => {
                        if self.open_sessions().contains(session) {
                            put_order(order::Kind::CloseSession(session), &mut out.bytes);
                        }
                    }
                    // If there is nothing to attach to, the requester sees its socket closed.
                    Prepare::Other(Order::Attach(id, socket)) => {
                        self.ask_for_terminal((&id, socket), order::Kind::Attach, &mut out);
                    }
                    Prepare::Other(Order::OpenTerminal(id, socket)) => {
                        self.ask_for_terminal((&id, socket), order::Kind::OpenTerminal, &mut out);
                    }
                    Prepare::Other(Order::Resize(resize)) => self.resize(&resize, &mut out.bytes),
                    Prepare::Other(Order::Start(_) | Order::Release(_)) => {}
                }
            }
            if let Err(error) = out.send(socket).await {
                return error.to_string();
            }
        }
    }

    fn ask_for_terminal(
        &self,
        (id, socket): (&ContainerId, OwnedFd),
        order: fn(u64) -> order::Kind,
        out: &mut Outgoing,
    ) {
        if let Some((number, container)) = self.lock().get(id)
            && container.launched
        {
            out.pass([socket]);
            put_order(order(number), &mut out.bytes);
        }
    }

    /// Records a command in the container table before it is attempted. The launcher may be lost at
    /// any moment, which cancels this loop.
    pub(super) fn note(&self, order: &Order) {
        let mut live = self.lock();
        match order {
            Order::Start(launch) => {
                let nested = launch.nested.as_ref();
                // A nested container shares its parent's PID namespace.
                let run = launch.sandbox.run().filter(|_| nested.is_none());
                live.add(&launch.container, PathBuf::new(), false, (run, nested));
            }
            Order::Terminate(id) => live.ask(id, Asked::Terminate),
            Order::Destroy(id) => live.ask(id, Asked::Destroy),
            Order::Release(_)
            | Order::Resize(_)
            | Order::Enter(_)
            | Order::CloseSession(_)
            | Order::Attach(..)
            | Order::OpenTerminal(..) => {}
            Order::Fetched(prepared, _) => {
                if let Some((_, container)) = live.get(&prepared.launch.container) {
                    container.fetch = None;
                }
            }
        }
    }

    /// Creates the sandboxes of a batch on a blocking thread, preserving the order of the commands.
    async fn prepare(&self, batch: &mut Vec<Order>) -> Vec<Prepare> {
        let batch = std::mem::take(batch);
        if !batch.iter().any(|order| matches!(order, Order::Start(_))) {
            return batch.into_iter().map(Prepare::Other).collect();
        }
        let (work_dir, switch_user) = (self.settings.work_dir.clone(), self.settings.switch_user);
        let needed = [Isolator::FilesystemLinux, Isolator::VolumeSandboxPath];
        let can_mount = needed.iter().all(|needed| self.isolation.contains(needed));
        let isolators = self.settings.isolators.clone();
        let hides_devices = self.isolation.contains(&Isolator::LinuxDevices);
        let networks = self.settings.provisioner.opened_networks();
        let serves_names = networks.is_some_and(|networks| networks.may_serve_names());
        let prepared = spawn_blocking(move || {
            let mut users = BTreeMap::new();
            let prepare = |order| match order {
                Order::Start(mut launch) => {
                    launch.network.resolves_names = launch.network.resolves_names
                        && (serves_names || launch.network.own.is_some())
                        && (launch.image.is_some() || can_mount && can_cover_resolv_conf(&launch));
                    let key = (
                        launch.user.clone(),
                        launch.image.is_some(),
                        launch.nested.is_some(),
                    );
                    let find = || host_user(&launch, switch_user, &work_dir).map_err(Arc::new);
                    let user = users.entry(key).or_insert_with(find).clone();
                    let made = user.map_err(LaunchError::User).and_then(|user| {
                        check_host_pid(&launch, isolators.allow_host_pid)?;
                        let granted = devices::grant(&mut launch, &isolators, hides_devices)?;
                        named_volumes::resolve(&mut launch, &work_dir, &user);
                        if can_mount && user.switch.is_some() && !launch.volumes.is_empty() {
                            // A symlink would need permission to traverse the directory of all
                            // volumes.
                            let mounted = launch.mount_volumes(&work_dir.to_string_lossy());
                            mounted.map_err(|cause| LaunchError::PersistentVolumes { cause })?;
                        }
                        let (sandbox, folder) = if launch.nested.is_some() {
                            let (sandbox, folder) = nested::make(&work_dir, &launch, &user)?;
                            (sandbox, Some(folder))
                        } else {
                            (make_sandbox(&work_dir, &launch, &user)?, None)
                        };
                        Ok((user, sandbox, folder, granted))
                    });
                    match made {
                        Ok((user, sandbox, folder, granted)) => {
                            let prepared = Box::new(Prepared {
                                launch: *launch,
                                user,
                                sandbox,
                                granted,
                                folder,
                            });
                            let is_plain = prepared.launch.uris.is_empty()
                                && !is_provisioned(&prepared.launch)
                                && Use::all(&prepared.launch, &work_dir).is_empty();
                            if is_plain {
                                Prepare::Ready(prepared)
                            } else {
                                Prepare::Fetch(prepared)
                            }
                        }
                        Err(error) => Prepare::Failed(launch.container, error),
                    }
                }
                other => Prepare::Other(other),
            };
            batch.into_iter().map(prepare).collect()
        });
        prepared.await.unwrap_or_default()
    }

    /// Encodes the launch request for the launcher.
    fn launch(&self, prepared: Prepared, provided: Option<Provided>, out: &mut Outgoing) {
        let Prepared {
            launch,
            user,
            sandbox,
            granted,
            folder,
        } = prepared;
        let mut live = self.lock();
        let parent = launch.nested.as_ref().map(|nesting| {
            let parent = live.get(&nesting.parent);
            parent.filter(|(_, container)| container.launched && !container.ended)
        });
        let beside = match parent {
            Some(None) => {
                drop(live);
                return self.fail(&launch.container, LaunchError::ParentExiting);
            }
            Some(Some((number, _))) => Some(number),
            None => None,
        };
        // Destroyed while its files were fetched.
        let Some((number, container)) = live.get(&launch.container) else {
            return;
        };
        if container.ended {
            return;
        }
        container.provided = provided;
        let order = if beside.is_some() {
            let around = live.get(launch.top_container());
            let provided = around.and_then(|(_, container)| container.provided.as_ref());
            self.inside(number, &launch, (&user, &sandbox), provided)
        } else {
            let provided = container.provided.as_ref();
            super::attempts::check_non_root(&launch, &user)
                .and_then(|()| self.to_wire(number, &launch, (&user, &sandbox), provided))
        };
        let mut order = match order {
            Ok(order) => order,
            Err(error) => {
                drop(live);
                return self.fail(&launch.container, error);
            }
        };
        let Some((_, container)) = live.get(&launch.container) else {
            return;
        };
        if let Some(provided) = &mut container.provided {
            provided.keeps_network = self.keeps_network(&launch);
        }
        container.launched = true;
        container.sandbox.clone_from(&sandbox);
        container.disk_limit_bytes = launch
            .confinement
            .disk_limit_bytes
            .filter(|_| self.settings.limits_disk() && beside.is_none());
        order.beside = beside;
        order.devices = granted.devices;
        if let Some(root) = &mut order.root {
            root.hooks = granted.hooks;
        }
        if let Some(provided) = &mut container.provided {
            let mut passed = Vec::from_iter(provided.namespace.take());
            order.network = !passed.is_empty();
            let shared = std::mem::take(&mut provided.volumes);
            passed.extend(
                shared
                    .trees
                    .into_iter()
                    .chain(shared.ipc.into_iter().flatten()),
            );
            order.n_shared = passed.len() as u64 - u64::from(order.network);
            if !passed.is_empty() {
                out.pass(passed);
            }
        }
        if let Some(folder) = folder {
            out.pass([folder]);
        }
        put_order(order::Kind::Launch(order), &mut out.bytes);
        if let Some(resized) = container.resized.take() {
            put_order(order::Kind::Resize(resized), &mut out.bytes);
        }
    }

    /// Whether no process of a container can change its network or remain in it after the container
    /// exits.
    fn keeps_network(&self, launch: &Launch) -> bool {
        const NET_ADMIN: u64 = 1 << 12;
        let asked = &launch.confinement;
        let own = [asked.effective_capabilities, asked.bounding_capabilities];
        let given = self.settings.isolators.effective_capabilities.bits();
        let may = own.iter().flatten().fold(given, |all, set| all | set);
        let needed = [
            Isolator::NamespacesPid,
            Isolator::FilesystemLinux,
            Isolator::LinuxCapabilities,
        ];
        (may | asked.added_capabilities) & NET_ADMIN == 0
            && !asked.host_pid
            && launch.image.iter().all(|image| image.sysctls.is_empty())
            && needed
                .iter()
                .all(|isolator| self.isolation.contains(isolator))
    }

    /// Builds the launch request for a container, or for an additional program in it.
    ///
    /// # Errors
    /// A message if neither the image nor the task specifies a program.
    fn to_wire(
        &self,
        id: u64,
        launch: &Launch,
        (user, sandbox): (&User, &Path),
        provided: Option<&Provided>,
    ) -> Result<messages::Launch, LaunchError> {
        let image = provided.and_then(|provided| provided.image.as_ref());
        let variable = |(name, value)| format!("{name}={value}");
        let are_hidden = launch.hides_output_files();
        let mut env: Vec<String> = match image {
            Some(image) => {
                let has_terminal = launch.confinement.terminal.is_some();
                let env = image.record.environment(&launch.environment, has_terminal);
                env.iter().map(variable).collect()
            }
            None => machines_env(launch, user, sandbox),
        };
        env.retain(|it| !it.starts_with(output_files::HIDE_VARIABLE));
        let asked = launch.image.as_deref();
        let own_program = asked.and_then(|asked| Some((asked, asked.arguments.as_ref()?)));
        let (program, argv) = match (image, own_program) {
            (Some(image), Some((asked, arguments))) => {
                let argv = image.command(asked, arguments)?;
                (argv.first().cloned().unwrap_or_default(), argv)
            }
            _ => (launch.program.clone(), launch.argv.clone()),
        };
        let (program, argv) = match image {
            Some(image) => image.record.wrap((program, argv), &launch.environment),
            None => (program, argv),
        };
        Ok(messages::Launch {
            id,
            name: launch.container.as_str().to_owned(),
            program,
            argv,
            env,
            directory: sandbox.as_os_str().as_encoded_bytes().to_vec(),
            user: user
                .switch
                .clone()
                .map(|(uid, gid, groups)| messages::User { uid, gid, groups }),
            cpus_milli: launch.resources.cpus().thousandths(),
            memory_bytes: launch.memory_bytes,
            pids_max: self.settings.pids_max,
            framework: launch.sandbox.framework.as_str().to_owned(),
            beside: None,
            logs: (launch.logs.are_set() || are_hidden).then(|| messages::Logs {
                are_hidden,
                stdout_size_max: launch.logs.stdout.size_max.unwrap_or(0),
                stdout_files_max: launch.logs.stdout.files_max,
                stderr_size_max: launch.logs.stderr.size_max.unwrap_or(0),
                stderr_files_max: launch.logs.stderr.files_max,
            }),
            pod: launch
                .sandbox
                .run()
                .filter(|_| launch.confinement.share_pids)
                .map(|run| run.as_str().to_owned()),
            confinement: Some(Box::new(launch.confinement.clone())),
            root: image
                .zip(launch.image.as_ref())
                .map(|(image, asked)| Box::new(image.to_wire(&launch.container, asked))),
            network: false,
            n_shared: 0,
            hostname: provided.and_then(|provided| provided.hostname.clone()),
            working_dir: image.map(|image| image.record.working_dir.clone()),
            stop_signal: image.map_or(0, |image| {
                let asked = asked.and_then(|asked| asked.stop_signal);
                let named = || signal_number(&image.record.process.stop_signal);
                asked.or_else(named).unwrap_or(libc::SIGTERM)
            }),
            devices: Vec::new(),
            id_map: user.id_map.clone().map(Box::new),
            account_files: user
                .account_files(&self.settings.work_dir)
                .map(|path| path.into_os_string().into_encoded_bytes()),
            rootless: provided
                .filter(|_| is_rootless())
                .map(|provided| Box::new(rootless::to_wire(user, provided.apart.as_ref()))),
        })
    }

    /// Like `to_wire`, for an additional program in a container whose image and network already
    /// exist.
    fn inside(
        &self,
        id: u64,
        launch: &Launch,
        (user, sandbox): (&User, &Path),
        provided: Option<&Provided>,
    ) -> Result<messages::Launch, LaunchError> {
        let Some(image) = provided.and_then(|provided| provided.image.as_ref()) else {
            return self.to_wire(id, launch, (user, sandbox), None);
        };
        let user = image.user(launch.image.as_deref())?;
        let mut order = self.to_wire(id, launch, (&user, sandbox), provided)?;
        let folder = launch.nested.as_ref().map(|nesting| nesting.folder());
        let folder = folder.map(|folder| format!("{SANDBOX}/{folder}"));
        if folder.is_some() {
            order.working_dir = None;
        }
        order.directory = folder.unwrap_or_else(|| SANDBOX.to_owned()).into_bytes();
        order.root = None;
        order.hostname = None;
        order.stop_signal = 0;
        Ok(order)
    }

    /// Applies new resource limits. For a container that is not launched yet, they are sent after
    /// its launch.
    fn resize(&self, resize: &Resize, bytes: &mut Vec<u8>) {
        let mut live = self.lock();
        let Some((id, container)) = live.get(&resize.container) else {
            return;
        };
        container.disk_limit_bytes = resize
            .disk_limit_bytes
            .filter(|_| self.settings.limits_disk());
        let order = messages::Resize {
            id,
            cpus_milli: resize.cpus_milli,
            memory_bytes: resize.memory_bytes,
        };
        if container.launched {
            put_order(order::Kind::Resize(order), bytes);
        } else {
            container.resized = Some(order);
        }
    }

    fn destroy(&self, id: &ContainerId, bytes: &mut Vec<u8>) {
        {
            let mut live = self.lock();
            let Some((number, container)) = live.get(id) else {
                return;
            };
            if container.launched {
                put_order(order::Kind::Destroy(number), bytes);
                return;
            }
        }
        self.fail(id, LaunchError::Stopped);
    }

    /// Sends the launcher a request to start an additional program in a running container.
    fn enter(&self, entering: Entering, out: &mut Outgoing) {
        let Entering {
            launch,
            user,
            streams,
            terminal,
            events,
        } = entering;
        let mut live = self.lock();
        let running = live
            .get(&launch.container)
            .filter(|(_, container)| container.launched && !container.ended)
            .map(|(number, container)| (number, container.sandbox.clone()));
        let Some((number, sandbox)) = running else {
            drop(live);
            let why = "the task has not started yet or has exited".to_owned();
            return say_of(&events, SessionEvent::Refused(why));
        };
        let around = live.get(launch.top_container());
        let provided = around.and_then(|(_, container)| container.provided.as_ref());
        let order = self.inside(number, &launch, (&user, &sandbox), provided);
        drop(live);
        let order = match order {
            Ok(order) => order,
            Err(error) => return say_of(&events, SessionEvent::Refused(error.to_string())),
        };
        let session = self.open_sessions().add(events.clone());
        let enter = messages::Enter {
            session,
            name: uuid::Uuid::new_v4().to_string(),
            launch: order,
            terminal,
        };
        out.pass(streams);
        put_order(order::Kind::Enter(enter), &mut out.bytes);
        let orders = self.orders.clone();
        tokio::spawn(async move {
            events.closed().await;
            let _ = orders.send(Order::CloseSession(session)).await;
        });
    }

    pub(super) fn fail(&self, id: &ContainerId, error: impl Into<LaunchError>) {
        self.end_before_launch(id, Outcome::from(error.into()));
    }
}

/// Looks up the host user of a container. Blocks.
fn host_user(launch: &Launch, switch_user: bool, work_dir: &Path) -> Result<User, HostUserError> {
    let name = launch.user.as_deref();
    if launch.image.is_none() {
        let user = User::find(name, switch_user)?;
        user.write_account_files(work_dir)?;
        return Ok(user);
    }
    match User::find_for_image(name, switch_user) {
        // Older versions started the parent container without a host user.
        Err(_) if launch.nested.is_some() => User::find(None, switch_user),
        found => found,
    }
}

fn check_host_pid(launch: &Launch, is_allowed: bool) -> Result<(), LaunchError> {
    if launch.confinement.host_pid && !is_allowed && launch.nested.is_none() {
        return Err(LaunchError::HostPidNotAllowed);
    }
    Ok(())
}

/// The environment of a program that runs without an image.
fn machines_env(launch: &Launch, user: &User, sandbox: &Path) -> Vec<String> {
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
        if !launch.environment.iter().any(|(set, _)| set == name) {
            env.push(format!("{name}={value}"));
        }
    }
    env.extend(launch.environment.iter().map(|(n, v)| format!("{n}={v}")));
    env
}
