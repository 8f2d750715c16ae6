//! Continuous HTTP requests from a test host. Each uses a new connection and is never retried.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sched::{CloneFlags, setns};

use super::{TestHost, until};

/// Up to 100 requests a second for each target leave the cluster enough of two cores.
const PAUSE: Duration = Duration::from_millis(10);

/// Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(10);

/// One client for each target, until it is dropped.
#[derive(Debug)]
pub struct Requests {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

/// The results of some requests.
#[derive(Debug, Default)]
pub struct Tally {
    /// How many were answered with status 200.
    pub n_succeeded: usize,
    /// The time, target and error of each other request.
    pub failures: Vec<String>,
    /// The distinct last lines of the responses. The test image of nginx names itself there.
    pub servers: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct Shared {
    tally: Mutex<Tally>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send_until_stopped(&self, target: SocketAddr) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let start = jiff::Timestamp::now();
            match get(target) {
                Ok(server) => {
                    let mut tally = self.tally();
                    tally.n_succeeded += 1;
                    tally.servers.insert(server);
                }
                Err(error) => {
                    let failure = format!("{start} {target}: {error:#}");
                    self.tally().failures.push(failure);
                }
            }
            std::thread::sleep(PAUSE);
        }
    }
}

impl Requests {
    /// Starts sending `GET /` from `host` to each target.
    pub fn start(host: &TestHost, targets: &[SocketAddr]) -> anyhow::Result<Self> {
        let mut requests = Self {
            shared: Arc::default(),
            clients: Vec::new(),
        };
        for &target in targets {
            let (namespace, shared) = (host.network_namespace()?, Arc::clone(&requests.shared));
            requests.clients.push(std::thread::spawn(move || {
                match setns(&namespace, CloneFlags::CLONE_NEWNET) {
                    Ok(()) => shared.send_until_stopped(target),
                    Err(error) => {
                        let failure = format!("cannot enter the client's host: {error}");
                        shared.tally().failures.push(failure);
                    }
                }
            }));
        }
        Ok(requests)
    }

    /// Waits for `n` more successes or for any failure. Returns the results since the last call.
    pub fn after(&self, n: usize) -> anyhow::Result<Tally> {
        let wanted = self.shared.tally().n_succeeded + n;
        until(|| {
            let mut tally = self.shared.tally();
            ensure!(
                tally.n_succeeded >= wanted || !tally.failures.is_empty(),
                "only {} of {wanted} requests were answered",
                tally.n_succeeded
            );
            Ok(std::mem::take(&mut *tally))
        })
    }

    /// Waits for the requests in flight. Returns the results that [`Requests::after`] has not.
    pub fn finish(mut self) -> Tally {
        self.stop();
        std::mem::take(&mut *self.shared.tally())
    }

    fn stop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            if client.join().is_err() {
                let failure = "a client panicked".to_owned();
                self.shared.tally().failures.push(failure);
            }
        }
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The last line of a successful response.
fn get(target: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect_timeout(&target, TIMEOUT).context("cannot connect")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n";
    stream.write_all(request).context("cannot send")?;
    let mut response = String::new();
    let read = stream.read_to_string(&mut response);
    read.context("cannot read the response")?;
    ensure!(
        response.starts_with("HTTP/1.1 200 "),
        "the response is {response:?}"
    );
    Ok(response.lines().last().unwrap_or_default().to_owned())
}
