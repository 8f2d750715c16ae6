//! Reads a task's output with the times at which it was written.
//!
//! A `Sandbox.Read` of `stdout` or `stderr` with [`HEADER`] covers the rotated files too. The
//! response has that header as well, unless the agent is older. The data of each chunk is then a
//! time followed by output. One chunk without data marks the end of the output so far.

use allotment_types::Timestamp;
use bytes::{Buf as _, BufMut as _, Bytes};

/// The metadata key. In a request, its value is a [`LogStart`].
pub const HEADER: &str = "allot-timed-log";
/// The prefix of the files in a sandbox that hold the times. Listings omit them.
pub const INDEX_PREFIX: &str = ".allot.times.";

/// Where reading starts. The default is the oldest output that the agent still has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogStart {
    /// Skip the lines that began before this time.
    pub since: Option<Timestamp>,
    /// Skip all but this many lines at the end.
    pub tail: Option<u64>,
}

impl LogStart {
    /// `SINCE,TAIL`, with the time in nanoseconds. Each may be empty.
    pub fn to_header(self) -> String {
        let text = |number: Option<u64>| number.map(|it| it.to_string()).unwrap_or_default();
        let since = self.since.map(Timestamp::as_nanos);
        format!("{},{}", text(since), text(self.tail))
    }

    /// The reverse of [`Self::to_header`].
    pub fn from_header(value: &str) -> Option<Self> {
        let (since, tail) = value.split_once(',')?;
        let number = |text: &str| (!text.is_empty()).then(|| text.parse()).transpose().ok();
        Some(Self {
            since: number(since)?.map(Timestamp::from_nanos),
            tail: number(tail)?,
        })
    }
}

/// The data of a chunk.
pub fn encode(time: Timestamp, output: &[u8]) -> Bytes {
    let mut data = Vec::with_capacity(size_of::<u64>() + output.len());
    data.put_u64(time.as_nanos());
    data.extend_from_slice(output);
    data.into()
}

/// The reverse of [`encode`]; `None` for the chunk that marks the end.
pub fn decode(mut data: Bytes) -> Option<(Timestamp, Bytes)> {
    let nanos = data.try_get_u64().ok()?;
    Some((Timestamp::from_nanos(nanos), data))
}
