//! The faults of the disk under a data directory, for masters, frameworks and agents.
//!
//! A [`DiskMonitor`] learns of them from a periodic write, and from its component's own I/O. It
//! never blocks its callers, because a stalled disk is one of the faults.

mod fault;
mod probe;
mod scrub;
mod space;
pub(crate) mod spare;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tracing::{error, info};

pub use self::fault::{DiskFault, DiskFaultKind, DiskHealth};
pub use self::probe::PROBE_FILE;
pub use self::scrub::{ScrubPace, drop_cache};
pub use self::space::DiskSpace;
pub use self::spare::repair_credentials;

/// A small write that takes longer means a stalled disk.
const STALL_AFTER: Duration = Duration::from_secs(8);
/// A larger one may take longer, at this many bytes per second.
const SLOWEST_RATE: u64 = 10 << 20;
/// How often the disk is probed while another machine could take over, and otherwise.
const PROBE_INTERVAL_REPLICATED: Duration = Duration::from_secs(2);
const PROBES_SKIPPED_ALONE: u32 = 4;
/// A probe clears a fault only after this long, so that a failing disk is not retried constantly.
const FAULT_DURATION_MIN: Duration = Duration::from_secs(3);
/// A fault that has ended is still reported for this long, because a repair can take milliseconds.
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);

#[expect(clippy::disallowed_methods, reason = "the one clock of this module")]
fn now() -> Instant {
    Instant::now()
}

/// The faults of one directory's disk. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct DiskMonitor(Arc<MonitoredDisk>);

#[derive(Debug)]
struct MonitoredDisk {
    directory: PathBuf,
    machine: String,
    state: Mutex<MonitorState>,
}

#[derive(Debug, Default)]
struct MonitorState {
    is_replicated: bool,
    /// The deadlines of the operations in flight.
    operations: BTreeMap<u64, Instant>,
    next_operation: u64,
    /// A fault that ends when the disk works again, and when it was last seen.
    device: Option<(DiskFault, Instant)>,
    /// A fault that ends when the data is replaced.
    content: Option<DiskFault>,
    /// The fault that ended last, and when.
    ended: Option<(DiskFault, Instant)>,
    n_faults: u64,
}

/// A read, write or sync in flight. It ends when this is dropped.
#[derive(Debug)]
pub struct DiskOperation<'a>(&'a DiskMonitor, u64);

impl Drop for DiskOperation<'_> {
    fn drop(&mut self) {
        self.0.lock().operations.remove(&self.1);
    }
}

impl DiskMonitor {
    /// Knows only the faults that are reported, until [`Self::start_probing`] is called.
    pub fn new(directory: &Path) -> Self {
        let machine = nix::unistd::gethostname().unwrap_or_default();
        Self(Arc::new(MonitoredDisk {
            directory: directory.to_owned(),
            machine: machine.to_string_lossy().into_owned(),
            state: Mutex::default(),
        }))
    }

    /// Writes to [`PROBE_FILE`] periodically, on a thread that ends after the last clone is dropped.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start_probing(&self) -> io::Result<()> {
        let weak = Arc::downgrade(&self.0);
        let probe_forever = move || {
            for turn in (0..=PROBES_SKIPPED_ALONE).cycle() {
                std::thread::sleep(PROBE_INTERVAL_REPLICATED);
                let Some(monitor) = weak.upgrade().map(Self) else {
                    return;
                };
                let is_urgent = monitor.lock().is_replicated || monitor.device_fault().is_some();
                if is_urgent || turn == PROBES_SKIPPED_ALONE {
                    monitor.probe();
                }
            }
        };
        let builder = std::thread::Builder::new().name("disk-probe".to_owned());
        builder.spawn(probe_forever).map(drop)
    }

    /// Sets whether another machine takes over after a fault, which makes finding one urgent.
    pub fn set_replicated(&self, is_replicated: bool) {
        self.lock().is_replicated = is_replicated;
    }

    /// Tests the disk now. Blocks, for as long as the disk is stalled.
    pub fn probe(&self) {
        let is_recovering = self.device_fault().is_some();
        let operation = self.operation(0);
        let result = probe::write(&self.0.directory, is_recovering);
        drop(operation);
        if let Err(error) = result {
            return self.report_io(&error);
        }
        let mut state = self.lock();
        let has_lasted = |(_, seen): &mut (_, Instant)| seen.elapsed() >= FAULT_DURATION_MIN;
        if let Some((fault, _)) = state.device.take_if(|it| is_recovering && has_lasted(it)) {
            state.ended = Some((fault, now()));
            drop(state);
            info!(directory = %self.0.directory.display(), "the disk works again");
        }
    }

    /// Starts an operation on this many bytes. The disk counts as stalled if it takes too long.
    pub fn operation(&self, len: u64) -> DiskOperation<'_> {
        let deadline = now() + STALL_AFTER + Duration::from_secs(len / SLOWEST_RATE);
        let mut state = self.lock();
        state.next_operation += 1;
        let id = state.next_operation;
        state.operations.insert(id, deadline);
        DiskOperation(self, id)
    }

    /// Records an error, unless its cause is not the disk.
    pub fn report_io(&self, error: &io::Error) {
        if let Some(kind) = DiskFaultKind::of(error) {
            self.report(kind, &error.to_string());
        }
    }

    /// Records a fault. `detail` is public, so it must not name a user's file.
    pub fn report(&self, kind: DiskFaultKind, detail: &str) {
        let fault = self.fault_of(kind, detail);
        let mut state = self.lock();
        let earlier = match kind.needs_repair() {
            true => state.content.replace(fault.clone()),
            false => (state.device.replace((fault.clone(), now()))).map(|(earlier, _)| earlier),
        };
        let is_new = earlier.is_none_or(|earlier| earlier.kind != kind);
        state.n_faults += u64::from(is_new);
        drop(state);
        if is_new {
            error!(directory = %self.0.directory.display(), "{fault}");
        }
    }

    /// Records damage that has been dealt with already, so that it is no reason to step down.
    /// `detail` says how.
    pub fn report_repaired(&self, detail: &str) {
        let fault = self.fault_of(DiskFaultKind::Damaged, detail);
        error!(directory = %self.0.directory.display(), "{fault}");
        self.lock().ended = Some((fault, now()));
    }

    fn fault_of(&self, kind: DiskFaultKind, detail: &str) -> DiskFault {
        DiskFault {
            machine: self.0.machine.clone(),
            kind,
            detail: detail.to_owned(),
        }
    }

    /// Ends a fault that [needs a repair](DiskFaultKind::needs_repair).
    pub fn on_repaired(&self) {
        let mut state = self.lock();
        if let Some(fault) = state.content.take() {
            state.ended = Some((fault, now()));
            drop(state);
            info!(directory = %self.0.directory.display(), "the data is intact again");
        }
    }

    /// The reason why the disk cannot be written now.
    pub fn device_fault(&self) -> Option<DiskFault> {
        let now = now();
        let is_stalled = self.lock().operations.values().any(|it| *it <= now);
        if is_stalled {
            let detail = format!("a write has taken more than {} s", STALL_AFTER.as_secs());
            self.report(DiskFaultKind::Stalled, &detail);
        }
        self.lock().device.as_ref().map(|(fault, _)| fault.clone())
    }

    /// The reason why the stored data must be replaced.
    pub fn content_fault(&self) -> Option<DiskFault> {
        self.lock().content.clone()
    }

    /// The current fault of either kind.
    pub fn fault(&self) -> Option<DiskFault> {
        self.device_fault().or_else(|| self.content_fault())
    }

    /// The current fault, or else one that has ended within the last hour.
    pub fn health(&self) -> Option<DiskHealth> {
        let recent = || {
            let (fault, at) = self.lock().ended.clone()?;
            (at.elapsed() < REMEMBERED_FOR).then_some((fault, false))
        };
        let (fault, is_active) = self.fault().map(|it| (it, true)).or_else(recent)?;
        Some(DiskHealth { fault, is_active })
    }

    /// How many faults have begun.
    pub fn n_faults(&self) -> u64 {
        self.lock().n_faults
    }

    fn lock(&self) -> MutexGuard<'_, MonitorState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn age(monitor: &DiskMonitor, time: Duration) {
        let state = &mut *monitor.lock();
        let times = state.device.iter_mut().map(|(_, seen)| seen);
        times
            .chain(state.operations.values_mut())
            .for_each(|it| *it -= time);
    }

    #[test]
    fn a_fault_ends_with_a_later_probe_and_damage_only_with_a_repair() {
        let directory = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::new(directory.path());
        monitor.report_io(&io::Error::from_raw_os_error(nix::libc::EMFILE));
        assert_eq!(monitor.health(), None);

        monitor.report_io(&io::Error::from_raw_os_error(nix::libc::ENOSPC));
        monitor.report(DiskFaultKind::Damaged, "a checksum does not match");
        monitor.probe();
        assert_eq!(monitor.fault().unwrap().kind, DiskFaultKind::Full);
        age(&monitor, FAULT_DURATION_MIN);
        monitor.probe();
        assert_eq!(monitor.fault().unwrap().kind, DiskFaultKind::Damaged);
        monitor.on_repaired();
        assert!(!monitor.health().unwrap().is_active);
        assert_eq!(monitor.n_faults(), 2);
    }

    #[test]
    fn a_large_write_has_more_time_before_it_counts_as_a_stall() {
        let monitor = DiskMonitor::new(Path::new("unused"));
        let _operation = monitor.operation(60 * SLOWEST_RATE);
        age(&monitor, STALL_AFTER);
        assert_eq!(monitor.fault(), None);
        age(&monitor, Duration::from_secs(60));
        assert_eq!(monitor.fault().unwrap().kind, DiskFaultKind::Stalled);
    }
}
