//! The proxy's process: its privileges, its agent's commands, and its exit.
//!
//! It serves with its last configuration while no agent is connected, as the agent's tasks keep
//! running. It exits when it is dismissed, or when its directory is deleted.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use allotment_proto::allot::NetworkUpdate;
use allotment_routes::internal::timeout_entry;
use allotment_routes::internal::wire::proxy_command::Command;
use allotment_routes::internal::wire::proxy_event::Event;
use allotment_routes::internal::wire::{NodeReport, NodeUpdate, ProxyCommand, ProxyEvent};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid};
use prost::Message as _;
use rustix::thread::{CapabilitySet, CapabilitySets};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, sleep};

use crate::control::{self, ControlReader};
use crate::proxy::Proxy;

/// The id of `nobody` and its group.
const NOBODY: u32 = 65_534;
const LOG_DIRECTORY: &str = "logs";
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Idle connections are closed at every tenth report.
const REPORTS_PER_SWEEP: u64 = 10;
/// A port is tried this often at first, because the proxy that is being replaced still has it.
const PORT_RETRY: Duration = Duration::from_millis(10);
const QUICK_RETRIES_FOR: Duration = Duration::from_secs(5);
/// How long a dismissed proxy lets its connections finish.
const DRAIN_MAX: Duration = Duration::from_secs(30);
/// Reports wait while half of this many events are unread, and their counts add up meanwhile.
const EVENTS_MAX: usize = 1024;

/// Runs the proxy of the agent that owns `directory`. With `ends_with_agent`, it exits when its
/// standard input closes.
///
/// # Errors
/// The directory cannot be used, or privileges cannot be dropped.
pub fn proxy_main(directory: &Path, ends_with_agent: bool) -> io::Result<()> {
    let (_, n_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, n_files, n_files)?;
    std::env::set_current_dir(directory)?;
    fs::create_dir_all(LOG_DIRECTORY)?;
    // The socket gets its name only when it listens, and replaces that of an earlier proxy.
    let draft = format!("{}.{}", control::SOCKET, std::process::id());
    let _ = fs::remove_file(&draft);
    let listener = std::os::unix::net::UnixListener::bind(&draft)?;
    listener.set_nonblocking(true)?;
    fs::rename(&draft, control::SOCKET)?;
    std::env::set_current_dir(LOG_DIRECTORY)?;
    if Uid::effective().is_root() {
        drop_privileges()?;
    }
    let (_keep_open, orphaned) = match (ends_with_agent, oneshot::channel::<()>()) {
        (false, (sender, receiver)) => (Some(sender), receiver),
        (true, (sender, receiver)) => {
            std::thread::spawn(move || (io::copy(&mut io::stdin(), &mut io::sink()), sender));
            (None, receiver)
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        tokio::select! {
            done = run(UnixListener::from_std(listener)?) => done,
            _ = orphaned => Ok(()),
        }
    })
}

/// Becomes `nobody`, who may listen on any port and write the access log. Other processes of that
/// user can neither trace this one nor enter the agent's directory. Call it before any thread starts.
fn drop_privileges() -> io::Result<()> {
    // In a user namespace that maps only root, there is no other user to become.
    if std::os::unix::fs::chown(".", Some(NOBODY), Some(NOBODY)).is_ok() {
        rustix::thread::set_keep_capabilities(true)?;
        nix::unistd::setgroups(&[])?;
        nix::unistd::setgid(Gid::from_raw(NOBODY))?;
        nix::unistd::setuid(Uid::from_raw(NOBODY))?;
    }
    let kept = rustix::thread::capabilities(None)?.permitted & CapabilitySet::NET_BIND_SERVICE;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(rustix::thread::set_no_new_privs(true)?)
}

/// The connection of the current agent.
struct AgentConnection {
    commands: ControlReader,
    events: mpsc::Sender<Event>,
    /// The last report that was sent.
    reported: Option<NodeReport>,
}

impl AgentConnection {
    fn new(stream: tokio::net::UnixStream) -> Self {
        let (commands, mut writer) = control::split(stream);
        let (events, mut queue) = mpsc::channel(EVENTS_MAX);
        tokio::spawn(async move {
            while let Some(event) = queue.recv().await
                && writer
                    .send(&ProxyEvent { event: Some(event) })
                    .await
                    .is_ok()
            {}
        });
        Self {
            commands,
            events,
            reported: None,
        }
    }

    /// An agent that reads nothing misses the event, and does not stop the proxy.
    fn send(&self, event: Event) {
        let _ = self.events.try_send(event);
    }

    fn report(&mut self, proxy: &Proxy) {
        if self.events.capacity() < EVENTS_MAX / 2 {
            return;
        }
        let report = proxy.report();
        let has_counts =
            report.unrouted_requests + report.dropped_log_lines > 0 || !report.traffic.is_empty();
        if has_counts || self.reported.as_ref() != Some(&report) {
            self.reported = (!has_counts).then(|| report.clone());
            self.send(Event::Report(report));
        }
    }

    async fn on_command(
        &mut self,
        command: Command,
        proxy: &mut Proxy,
        build: &mut Option<String>,
    ) {
        match command {
            Command::Hello(agent_build) => {
                self.send(Event::Hello(build.get_or_insert(agent_build).clone()))
            }
            Command::Table(update) => {
                if let Ok(update) = NetworkUpdate::decode(update) {
                    proxy.apply_table(update);
                }
            }
            Command::Sync(_) => self.send(Event::Synced(true)),
            Command::Update(NodeUpdate {
                log_query: Some(query),
                ..
            }) => {
                let (read, events) = (proxy.log_reader(query), self.events.clone());
                tokio::task::spawn_blocking(move || {
                    let report = NodeReport {
                        log_reply: Some(read()),
                        ..NodeReport::default()
                    };
                    let _ = events.try_send(Event::Report(report));
                });
            }
            Command::Update(update) => {
                if update.is_first {
                    self.reported = None;
                }
                proxy.apply(timeout_entry::incoming(update)).await;
                self.report(proxy);
            }
        }
    }
}

async fn run(listener: UnixListener) -> io::Result<()> {
    let mut proxy = Proxy::start(Path::new("."))?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (mut agent, mut build) = (None::<AgentConnection>, None);
    let mut ticks = tokio::time::interval(REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (started, mut n_ticks) = (Instant::now(), 0);
    while !proxy.is_draining() {
        let is_hurried = proxy.has_failed_ports() && started.elapsed() < QUICK_RETRIES_FOR;
        let next_command = async {
            match &mut agent {
                Some(agent) => agent.commands.receive::<ProxyCommand>().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => agent = Some(AgentConnection::new(stream)),
                Err(_) => sleep(PORT_RETRY).await,
            },
            command = next_command => match (command, &mut agent) {
                (Ok(ProxyCommand { command: Some(command) }), Some(agent)) => {
                    agent.on_command(command, &mut proxy, &mut build).await;
                }
                (Ok(_), _) => {}
                (Err(_), _) => agent = None,
            },
            () = sleep(PORT_RETRY), if is_hurried => proxy.retry_ports().await,
            _ = terminate.recv() => {
                proxy.apply(NodeUpdate { is_dismissed: true, ..NodeUpdate::default() }).await;
            }
            _ = ticks.tick() => {
                n_ticks += 1;
                if n_ticks % REPORTS_PER_SWEEP == 0 {
                    proxy.close_idle_connections();
                }
                proxy.retry_ports().await;
                match &mut agent {
                    Some(agent) => agent.report(&proxy),
                    None if fs::metadata(".").is_ok_and(|it| it.nlink() > 0) => {}
                    None => return Ok(()),
                }
            }
        }
    }
    drop((listener, agent));
    let until = Instant::now() + DRAIN_MAX;
    while proxy.n_connections() > 0 && Instant::now() < until {
        sleep(PORT_RETRY).await;
    }
    Ok(())
}
