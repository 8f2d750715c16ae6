//! The reports of a container init: fixed-size records, sent through a pipe to the launcher that
//! forked it and appended to the journal for later launchers.
//!
//! Records are shorter than `PIPE_BUF`, so the kernel never interleaves those of two inits in the
//! pipe, and each is one append to the journal. The layout is the interface between an agent and
//! the inits that an earlier version left running. It may grow into the spare bytes, and every
//! version must read the records of all earlier ones.

use std::time::Duration;

use super::super::sys::ReapedUsage;

/// The length of every record in bytes.
pub(in super::super) const LEN: usize = 64;
const VERSION: u8 = 1;

/// An event in a container.
#[derive(Debug, Clone, Copy)]
pub(in super::super) enum InitReport {
    /// The init has started.
    InitStarted(InitIdentity),
    /// The task's program has started.
    Started,
    /// The program could not be started: the [`super::super::sys::SpawnStage`] that failed, and the
    /// errno.
    Failed { stage: i32, errno: i32 },
    /// The main process exited with this wait status and every other process is gone.
    Ended { status: i32, usage: ReapedUsage },
}

/// The identity of a container's init process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct InitIdentity {
    /// Its PID in the host's namespace.
    pub(in super::super) pid: i32,
    /// The time since boot at which it was recorded. A process with the same PID that started later
    /// is a different one.
    pub(in super::super) since_boot: Duration,
    /// Whether it is PID 1 of its own namespace.
    pub(in super::super) pid_namespace: bool,
}

impl InitReport {
    /// Encodes this report for the container with this uuid.
    pub(in super::super) fn encode(&self, container: u128) -> [u8; LEN] {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let no_usage = ReapedUsage::default();
        let (kind, flags, a, b, usage): (u8, u16, i32, i32, ReapedUsage) = match *self {
            Self::InitStarted(init) => {
                let since = ReapedUsage {
                    user: init.since_boot,
                    ..no_usage
                };
                (4, init.pid_namespace.into(), init.pid, 0, since)
            }
            Self::Started => (1, 0, 0, 0, no_usage),
            Self::Failed { stage, errno } => (2, 0, stage, errno, no_usage),
            Self::Ended { status, usage } => (3, 0, status, 0, usage),
        };
        let mut record = [0; LEN];
        let parts = [
            &[0; 4][..],
            &[VERSION, kind],
            &flags.to_le_bytes(),
            &container.to_le_bytes(),
            &a.to_le_bytes(),
            &b.to_le_bytes(),
            &nanos(usage.user).to_le_bytes(),
            &nanos(usage.system).to_le_bytes(),
            &usage.max_rss_bytes.to_le_bytes(),
        ];
        let bytes = parts.into_iter().flatten();
        for (slot, byte) in record.iter_mut().zip(bytes) {
            *slot = *byte;
        }
        write_checksum(&mut record);
        record
    }

    /// Decodes a record; `None` if it is invalid.
    pub(in super::super) fn decode(record: &[u8; LEN]) -> Option<(u128, Self)> {
        if !has_valid_checksum(record) || record.get(4) != Some(&VERSION) {
            return None;
        }
        let read_u64 = |offset: usize| -> Option<u64> {
            Some(u64::from_le_bytes(
                record.get(offset..offset + 8)?.try_into().ok()?,
            ))
        };
        let read_i32 = |offset: usize| -> Option<i32> {
            Some(i32::from_le_bytes(
                record.get(offset..offset + 4)?.try_into().ok()?,
            ))
        };
        let report = match record.get(5)? {
            1 => Self::Started,
            2 => Self::Failed {
                stage: read_i32(24)?,
                errno: read_i32(28)?,
            },
            3 => Self::Ended {
                status: read_i32(24)?,
                usage: ReapedUsage {
                    user: Duration::from_nanos(read_u64(32)?),
                    system: Duration::from_nanos(read_u64(40)?),
                    max_rss_bytes: read_u64(48)?,
                },
            },
            4 => Self::InitStarted(InitIdentity {
                pid: read_i32(24)?,
                since_boot: Duration::from_nanos(read_u64(32)?),
                pid_namespace: record.get(6)? & 1 == 1,
            }),
            _ => return None,
        };
        let container = u128::from_le_bytes(record.get(8..24)?.try_into().ok()?);
        Some((container, report))
    }
}

/// Puts the checksum of the rest into the first four bytes.
pub(super) fn write_checksum(record: &mut [u8; LEN]) {
    if let Some((sum, rest)) = record.split_first_chunk_mut::<4>() {
        *sum = crc32fast::hash(rest).to_le_bytes();
    }
}

/// Whether the first four bytes are the checksum of the rest.
pub(super) fn has_valid_checksum(record: &[u8; LEN]) -> bool {
    record
        .split_first_chunk::<4>()
        .is_some_and(|(sum, rest)| crc32fast::hash(rest) == u32::from_le_bytes(*sum))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports() -> [InitReport; 4] {
        let usage = ReapedUsage {
            user: Duration::from_micros(12_345),
            system: Duration::from_secs(7),
            max_rss_bytes: 1 << 40,
        };
        [
            InitReport::InitStarted(InitIdentity {
                pid: 4_000_000,
                since_boot: Duration::from_millis(1_234_567),
                pid_namespace: true,
            }),
            InitReport::Started,
            InitReport::Failed { stage: 7, errno: 2 },
            InitReport::Ended {
                status: 0x0300,
                usage,
            },
        ]
    }

    #[test]
    fn a_record_reads_back_as_it_was_written() {
        for report in reports() {
            let (container, read) = InitReport::decode(&report.encode(u128::MAX - 1)).unwrap();
            assert_eq!(container, u128::MAX - 1);
            assert_eq!(format!("{read:?}"), format!("{report:?}"));
        }
        assert!(InitReport::decode(&[0; LEN]).is_none());
    }

    #[test]
    fn record_with_any_bit_flipped_is_rejected() {
        let record = reports()[3].encode(7);
        for bit in 0..LEN * 8 {
            let mut damaged = record;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(InitReport::decode(&damaged).is_none(), "bit {bit}");
        }
    }

    /// Records written by version 1, in hexadecimal. They must not change while an agent can be
    /// upgraded over tasks that version 1 started.
    #[test]
    fn version_1_records_stay_readable() {
        let golden = [
            "ce575755010401000700000000000000000000000000000000093d0000000000\
             c06fed711f010000000000000000000000000000000000000000000000000000",
            "368706c501030000070000000000000000000000000000000003000000000000\
             a85ebc000000000000863ba10100000000000000000100000000000000000000",
        ];
        let read = golden.map(|text| {
            let mut record = [0; LEN];
            for (place, pair) in record.iter_mut().zip(text.as_bytes().chunks(2)) {
                let pair = std::str::from_utf8(pair).unwrap();
                *place = u8::from_str_radix(pair, 16).unwrap();
            }
            InitReport::decode(&record).unwrap()
        });
        assert_eq!(
            format!("{read:?}"),
            format!("{:?}", [(7, reports()[0]), (7, reports()[3])])
        );
    }
}
