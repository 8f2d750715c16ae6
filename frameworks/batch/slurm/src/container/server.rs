//! `allot job-node container`: the program of a step's container, which runs the tasks of proxies.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::Signal;
use prost::Message as _;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::image::ImageDefaults;
use super::{ContainerSpec, NAMED};
use crate::node::children::{self, Children, TaskEnd};
use crate::node::link::{self, Link};
use crate::node::protocol::{Exit, NodeMessage};
use crate::node::script::exec_failure;
use crate::payload::{Environment, Payload};

/// How long a container without a name waits for tasks that never come.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct ContainerServer {
    image: ImageDefaults,
    /// The words before each command.
    entrypoint: Vec<OsString>,
    children: Children,
    n_running: Cell<u32>,
    n_ended: Cell<u32>,
    /// The number of its step's tasks.
    n_expected: Cell<u32>,
    changed: Notify,
}

/// Serves until the step or the job has ended. The last argument is the name of its socket.
pub(crate) async fn run(arguments: &[OsString]) -> anyhow::Result<Exit> {
    let (socket, entrypoint) = arguments.split_last().context("the socket is missing")?;
    let socket = socket.to_string_lossy();
    let (supervisor, name) = socket.rsplit_once('/').context("the socket is invalid")?;
    // A task with a terminal is in this process's group, and so shares its signals.
    let _ignored = crate::step::signal_stream(&[
        Signal::SIGHUP,
        Signal::SIGINT,
        Signal::SIGQUIT,
        Signal::SIGTSTP,
    ])?;
    let server = Rc::new(ContainerServer {
        image: ImageDefaults::own(),
        entrypoint: entrypoint.to_vec(),
        children: Children::default(),
        n_running: Cell::new(0),
        n_ended: Cell::new(0),
        n_expected: Cell::new(1),
        changed: Notify::new(),
    });
    let (mut supervisor, listener) = (Link::to_local(supervisor)?, link::listen_locally(&socket)?);
    let accepting = async {
        while let Ok((stream, _)) = listener.accept().await {
            spawn_local(server.clone().serve(stream));
        }
    };
    tokio::select! {
        () = server.children.watch()? => {}
        () = accepting => {}
        () = supervisor.closed() => {}
        () = server.until_unused(), if !name.starts_with(NAMED) => {}
    }
    children::signal_trees(|_| true, Signal::SIGKILL as i32);
    Ok(Exit::Code(0))
}

async fn receive_descriptors(stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        recvmsg(
            stream,
            &mut [IoSliceMut::new(&mut [0])],
            &mut control,
            flags,
        )?;
        let mut received = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                received.extend(descriptors);
            }
        }
        Ok(received)
    };
    stream.async_io(Interest::READABLE, receive).await
}

/// Writes a batch script into the container's sandbox, and returns its path.
fn write_script(text: &[u8]) -> io::Result<OsString> {
    let sandbox = std::env::var_os("MESOS_SANDBOX").unwrap_or_default();
    let path = std::path::Path::new(&sandbox).join("slurm_script");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o700);
    options.open(&path)?.write_all(text)?;
    Ok(path.into())
}

impl ContainerServer {
    async fn until_unused(&self) {
        loop {
            let is_idle = self.n_running.get() == 0;
            if is_idle && self.n_ended.get() >= self.n_expected.get() {
                return;
            }
            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(IDLE_TIMEOUT), if is_idle => return,
            }
        }
    }

    async fn serve(self: Rc<Self>, stream: UnixStream) {
        if link::check_own_user(&stream).is_err() {
            return;
        }
        self.n_running.set(self.n_running.get() + 1);
        self.changed.notify_waiters();
        let _proxy_lost = self.run_task(stream).await;
        self.n_running.set(self.n_running.get() - 1);
        self.n_ended.set(self.n_ended.get() + 1);
        self.changed.notify_waiters();
    }

    async fn run_task(&self, stream: UnixStream) -> anyhow::Result<()> {
        let descriptors = receive_descriptors(&stream).await?;
        let mut proxy = Link::of_own_user(stream)?;
        let frame = proxy.receive().await.context("the proxy has ended")?;
        let (NodeMessage::Contain(spec, n_tasks), [_, _, errors, ..]) =
            (frame.message, &descriptors[..])
        else {
            bail!("the request is unknown");
        };
        self.n_expected.set(n_tasks);
        let (payload, errors) = (Payload::decode(&*frame.data)?, errors.try_clone()?);
        let exit = match self.start(&spec, &payload, descriptors) {
            Ok((pid, end)) => {
                drop(errors);
                supervise(&mut proxy, (pid, spec.is_script), end).await
            }
            Err((subject, error)) => {
                let (line, exit) = exec_failure(&subject, &error);
                File::from(errors).write_all(line.as_bytes())?;
                exit
            }
        };
        proxy.send(NodeMessage::Exited(0, exit)).await;
        proxy.close().await;
        Ok(())
    }

    /// Starts a task with these standard streams and PMI connection. An error has its subject.
    fn start(
        &self,
        spec: &ContainerSpec,
        payload: &Payload,
        descriptors: Vec<OwnedFd>,
    ) -> Result<(i32, TaskEnd), (String, io::Error)> {
        let mut words = payload.arguments();
        let name = words.first().cloned().unwrap_or_default();
        let subject = if spec.is_script {
            "bad interpreter".into()
        } else {
            name
        };
        let failed = |error| (subject.display().to_string(), error);
        if spec.is_script {
            words.splice(..1, [write_script(&payload.script).map_err(failed)?]);
        }
        let directory = self.image.directory(spec, &payload.directory);
        if spec.has_entrypoint {
            words.splice(..0, self.image.enroot_entrypoint(&directory));
            words.splice(..0, self.entrypoint.iter().cloned());
        }
        let entered = directory.join(".").metadata();
        entered.map_err(|it| {
            (
                format!("cannot enter {} in the image", directory.display()),
                it,
            )
        })?;
        let mut variables =
            (self.image).variables(spec, Environment::from_wire(&payload.variables));
        variables.set("PWD", directory.display());
        if let Some(pmi) = descriptors.get(3) {
            // This process has one thread, so only this task inherits it.
            fcntl(pmi, FcntlArg::F_SETFD(FdFlag::empty())).map_err(|it| failed(it.into()))?;
            variables.set("PMI_FD", pmi.as_raw_fd());
        }
        let mut task = Payload::new(&words, &Environment::default());
        task.directory = directory.to_string_lossy().into_owned();
        let mut command = crate::node::tasks::command(&task, &variables);
        let stream = |n: usize| descriptors[n].try_clone().map_err(failed);
        command
            .stdin(stream(0)?)
            .stdout(stream(1)?)
            .stderr(stream(2)?);
        crate::payload::replace_umask(payload.umask);
        let started = crate::ulimits::with(&payload.limits, || {
            if !spec.has_terminal {
                return self.children.spawn(&mut command);
            }
            let _leader_already = nix::unistd::setsid();
            let _no_job_control = rustix::process::ioctl_tiocsctty(&descriptors[0]);
            self.children.spawn_in_own_group(&mut command)
        });
        let (child, end) = started.map_err(failed)?;
        Ok((child.id().cast_signed(), end))
    }
}

/// Passes on the signals of a proxy until its task has ended. The task dies with the proxy.
async fn supervise(proxy: &mut Link, (pid, is_script): (i32, bool), mut end: TaskEnd) -> Exit {
    const KILL: i32 = Signal::SIGKILL as i32;
    loop {
        let frame = tokio::select! {
            ended = &mut end => return ended.map_or(Exit::Code(1), |(exit, _)| exit),
            frame = proxy.receive() => frame,
        };
        match frame.map(|frame| frame.message) {
            // A warning before the time limit is for the script's shell alone.
            Some(NodeMessage::Signal(signal, _))
                if is_script && signal != Signal::SIGTERM as i32 =>
            {
                children::send(pid, signal);
            }
            Some(NodeMessage::Signal(signal, _)) => children::signal_trees(|it| it == pid, signal),
            _ => {
                children::signal_trees(|it| it == pid, KILL);
                return Exit::Signal(KILL);
            }
        }
    }
}
