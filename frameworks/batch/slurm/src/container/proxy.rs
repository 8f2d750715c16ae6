//! `allot job-node contain`: stands on the host for a task that runs in a container.

use std::ffi::OsString;
use std::io::{IoSlice, IsTerminal as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::StreamExt as _;
use nix::sys::signal::Signal;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use prost::Message as _;
use tokio::net::UnixStream;

use super::terminal::TerminalRelay;
use super::{ContainerMount, ContainerSpec};
use crate::args::own_variable;
use crate::node::link::{self, Frame, Link};
use crate::node::protocol::{Exit, NodeMessage, SignalTarget};
use crate::payload::{Environment, Payload};
use crate::starter::host::SOCKET_VARIABLE;
use crate::step::{say, signal_stream};

/// A shorter wait for an image needs no message.
const NOTICE_AFTER: Duration = Duration::from_secs(5);

/// Resolves the sources of the mounts as this node sees them, and leaves the last for each target.
fn resolve_mounts(spec: &mut ContainerSpec) -> anyhow::Result<()> {
    if spec.mounts_home {
        let home =
            own_variable("HOME").context("--container-mount-home needs the variable HOME")?;
        let mount = ContainerMount {
            source: home.clone(),
            target: home,
            is_read_only: false,
        };
        spec.mounts.insert(0, mount);
    }
    for mut mount in std::mem::take(&mut spec.mounts) {
        let source = std::fs::canonicalize(&mount.source);
        let source = source.with_context(|| format!("cannot mount {}", mount.source))?;
        mount.source = source.to_string_lossy().into_owned();
        spec.mounts.retain(|other| other.target != mount.target);
        spec.mounts.push(mount);
    }
    Ok(())
}

/// Connects to the container's server, which is started if necessary.
async fn connect(mut spec: ContainerSpec) -> anyhow::Result<UnixStream> {
    let supervisor = own_variable(SOCKET_VARIABLE).context("only srun starts this command")?;
    if !spec.is_named()
        && let Ok(stream) = link::connect_locally(&spec.socket(&supervisor))
    {
        return Ok(stream);
    }
    resolve_mounts(&mut spec)?;
    let mut link = Link::to_local(&supervisor)?;
    (link.send(NodeMessage::StartContainer(Box::new(spec.clone())))).await;
    let answer = match tokio::time::timeout(NOTICE_AFTER, link.receive()).await {
        Ok(answer) => answer,
        Err(_slow) => {
            if own_variable("SLURM_PROCID").is_none_or(|rank| rank == "0") {
                say("importing the image");
            }
            link.receive().await
        }
    };
    match answer.map(|frame| frame.message) {
        Some(NodeMessage::ContainerRuns { name, is_renewed }) => {
            spec.name = name;
            if is_renewed {
                say(
                    "warning: the named container starts again from its image, because it lacks a mount or a setting of this step",
                );
            }
        }
        Some(NodeMessage::Refused(reason)) => bail!(reason),
        _ => bail!("the job's supervisor does not respond"),
    }
    let stream = link::await_locally(&spec.socket(&supervisor)).await;
    stream.context("the container has ended at once")
}

/// The number of its step's tasks on this node.
fn n_local_tasks() -> u32 {
    let of_open_mpi = own_variable("OMPI_COMM_WORLD_LOCAL_SIZE").and_then(|it| it.parse().ok());
    let ranks = own_variable("SLURM_GTIDS").unwrap_or_default();
    of_open_mpi.unwrap_or_else(|| u32::try_from(ranks.split(',').count()).unwrap_or(1))
}

fn payload(spec: &ContainerSpec, command: &[OsString]) -> anyhow::Result<Payload> {
    let mut payload = Payload::new(command, &Environment::own());
    if let Some(path) = command.first().filter(|_| spec.is_script) {
        let text = std::fs::read(path)?;
        let script = text.strip_prefix(super::script_header().as_bytes());
        payload.script = script.context("the script has changed")?.to_vec();
    }
    payload.directory = crate::submit::current_directory()?;
    payload.limits = crate::ulimits::all();
    payload.umask = crate::payload::own_umask();
    Ok(payload)
}

pub(crate) async fn run(spec: &str, command: &[OsString]) -> anyhow::Result<Exit> {
    use Signal::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGURG, SIGUSR1, SIGUSR2, SIGXCPU};
    let mut spec: ContainerSpec = serde_json::from_str(spec)?;
    let data = payload(&spec, command)?.encode_to_vec();
    let stream = connect(spec.clone()).await?;
    spec.has_terminal &= std::io::stdin().is_terminal();
    let terminal = spec.has_terminal.then(TerminalRelay::start).transpose()?;
    let mut descriptors: Vec<RawFd> = match &terminal {
        Some((_, inner)) => vec![inner.as_raw_fd(); 3],
        None => vec![0, 1, 2],
    };
    descriptors.extend(own_variable("PMI_FD").and_then(|it| it.parse::<RawFd>().ok()));
    let mut signals = signal_stream(&[
        SIGALRM,
        SIGHUP,
        SIGINT,
        SIGQUIT,
        SIGTERM,
        SIGURG,
        SIGUSR1,
        SIGUSR2,
        SIGXCPU,
        Signal::SIGWINCH,
    ])?;
    let rights = [ControlMessage::ScmRights(&descriptors)];
    sendmsg::<()>(
        stream.as_raw_fd(),
        &[IoSlice::new(&[0])],
        &rights,
        MsgFlags::empty(),
        None,
    )?;
    let terminal = terminal.map(|(relay, _inner)| relay);
    let mut server = Link::of_own_user(stream)?;
    let message = NodeMessage::Contain(Box::new(spec), n_local_tasks());
    server.send(Frame { message, data }).await;
    let exit = loop {
        tokio::select! {
            Some(signal) = signals.next() => match &terminal {
                Some(terminal) if signal == Signal::SIGWINCH as i32 => terminal.resize(),
                _ => server.send(NodeMessage::Signal(signal, SignalTarget::Script)).await,
            },
            frame = server.receive() => match frame.map(|frame| frame.message) {
                Some(NodeMessage::Exited(_, exit)) => break exit,
                _ => break Exit::Signal(Signal::SIGKILL as i32),
            },
        }
    };
    terminal.into_iter().for_each(TerminalRelay::finish);
    Ok(exit)
}
