//! Reads a job event log while it grows. Each byte is read once.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::internal::client::BatchClientError;

/// The event numbers that change a job or a cluster.
pub(super) mod code {
    pub(in crate::condor) const SUBMITTED: u32 = 0;
    pub(in crate::condor) const EXECUTING: u32 = 1;
    pub(in crate::condor) const EVICTED: u32 = 4;
    pub(in crate::condor) const TERMINATED: u32 = 5;
    pub(in crate::condor) const IMAGE_SIZE: u32 = 6;
    pub(in crate::condor) const SHADOW_EXCEPTION: u32 = 7;
    pub(in crate::condor) const ABORTED: u32 = 9;
    pub(in crate::condor) const SUSPENDED: u32 = 10;
    pub(in crate::condor) const UNSUSPENDED: u32 = 11;
    pub(in crate::condor) const HELD: u32 = 12;
    pub(in crate::condor) const RELEASED: u32 = 13;
    pub(in crate::condor) const RECONNECT_FAILED: u32 = 24;
    pub(in crate::condor) const CLUSTER_SUBMITTED: u32 = 35;
    pub(in crate::condor) const CLUSTER_REMOVED: u32 = 36;
}

/// One complete event.
#[derive(Debug)]
pub(super) struct ParsedLogEvent {
    pub(super) code: u32,
    pub(super) cluster: u32,
    /// `None` in events about a whole cluster.
    pub(super) proc: Option<u32>,
    /// All its lines, including the final `...`.
    pub(super) text: String,
}

impl ParsedLogEvent {
    /// The rest of the line after `label`.
    pub(super) fn after(&self, label: &str) -> Option<&str> {
        self.text.split_once(label)?.1.lines().next()
    }

    /// The number that follows `label`.
    pub(super) fn number<T: std::str::FromStr>(&self, label: &str) -> Option<T> {
        self.after(label)?.split([' ', ')']).next()?.parse().ok()
    }

    /// When it happened, in seconds since 1970. Logs hold local time.
    pub(super) fn time(&self) -> Option<i64> {
        let local: DateTime = self.after(") ")?.get(..19)?.parse().ok()?;
        Some(TimeZone::system().to_timestamp(local).ok()?.as_second())
    }
}

/// The code, cluster and proc in a line such as `005 (012.003.000) ...`.
fn header(line: &[u8]) -> Option<(u32, u32, Option<u32>)> {
    if line.get(3..5)? != b" (" {
        return None;
    }
    let end = line.iter().position(|byte| *byte == b')')?;
    let (code, id) = str::from_utf8(&line[..end]).ok()?.split_once(" (")?;
    let mut parts = id.split('.');
    let (cluster, proc) = (parts.next()?.parse().ok()?, parts.next()?);
    let proc = u32::try_from(proc.parse::<i64>().ok()?).ok();
    Some((code.parse().ok()?, cluster, proc))
}

#[derive(Debug)]
pub(super) struct EventLogReader<R = BufReader<File>> {
    input: R,
    /// The event being read. Its last line may be incomplete.
    pending: Vec<u8>,
    /// Where that line starts.
    line_start: usize,
}

impl EventLogReader {
    pub(super) fn open(path: &Path) -> Result<Self, BatchClientError> {
        let file = File::open(path).map_err(|error| {
            BatchClientError::Usage(format!("Couldn't open {}: {error}", path.display()))
        })?;
        Ok(Self::new(BufReader::with_capacity(1 << 16, file)))
    }
}

impl<R: BufRead> EventLogReader<R> {
    pub(super) const fn new(input: R) -> Self {
        Self {
            input,
            pending: Vec::new(),
            line_start: 0,
        }
    }

    /// Whether the file ends with text that is not a complete event.
    pub(super) const fn is_mid_event(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The next event, or `None` until the file has grown by a complete one.
    pub(super) fn read(&mut self) -> std::io::Result<Option<ParsedLogEvent>> {
        loop {
            self.input.read_until(b'\n', &mut self.pending)?;
            let line = &self.pending[self.line_start..];
            if !line.ends_with(b"\n") {
                return Ok(None);
            }
            if line.trim_ascii_end() == b"..." {
                let event = header(&self.pending).map(|(code, cluster, proc)| ParsedLogEvent {
                    code,
                    cluster,
                    proc,
                    text: String::from_utf8_lossy(&self.pending).into_owned(),
                });
                self.pending.clear();
                self.line_start = 0;
                if event.is_some() {
                    return Ok(event);
                }
            } else if header(line).is_some() {
                // Drops an event that a crash cut short.
                self.pending.drain(..self.line_start);
            }
            self.line_start = self.pending.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn events_are_returned_once_they_are_complete() {
        let log = "035 (007.-01.000) 2026-01-02 03:04:05 Cluster submitted\n...\n\
                   001 (007.000.000) cut short\n\
                   005 (007.1200.000) 2026-01-02 03:04:06 Job terminated.\n\
                   \t(1) Normal termination (return value 3)\n...\n";
        let mut reader = EventLogReader::new(VecDeque::new());
        let mut events = Vec::new();
        for byte in log.bytes() {
            reader.input.push_back(byte);
            events.extend(reader.read().unwrap());
        }
        let ids: Vec<_> = events.iter().map(|e| (e.code, e.cluster, e.proc)).collect();
        assert_eq!(ids, [(35, 7, None), (5, 7, Some(1200))]);
        assert_eq!(events[1].number("(return value "), Some(3));
        assert_eq!(events[1].time(), events[0].time().map(|time| time + 1));
        assert!(!reader.is_mid_event());
    }
}
