//! How the users and groups of an image map to those of the host.
//!
//! The container's main user and group are its host user and that user's primary group. All other
//! ids below 65,536 lie in a range of host ids that only this host user's containers use. In a
//! group with shared volumes, root takes the main user's place (`ContainerImageSpec::maps_root`).

use prost::Message;
use serde::{Deserialize, Serialize};

/// A user or group id has no mapping in the container's user namespace.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the container has no user {uid}:{gid}; choose its main user or ids below {RANGE_LEN}")]
pub(crate) struct UnmappedUserError {
    uid: u32,
    gid: u32,
}

/// How many ids a range has.
pub(in super::super) const RANGE_LEN: u32 = 1 << 16;

/// The mapping of either uids or gids.
#[derive(Clone, Copy, PartialEq, Eq, Message, Serialize, Deserialize)]
pub(in super::super) struct IdMapping {
    /// The main id, inside the container.
    #[prost(uint32, tag = "1")]
    pub(in super::super) main: u32,
    /// The host id of the main id.
    #[prost(uint32, tag = "2")]
    pub(in super::super) host: u32,
    /// The first host id of the range.
    #[prost(uint32, tag = "3")]
    pub(in super::super) base: u32,
}

impl IdMapping {
    /// The host id of an id in the container; `None` if the container cannot use that id.
    pub(in super::super) fn host_id(self, inside: u32) -> Option<u32> {
        if inside == self.main {
            return Some(self.host);
        }
        (inside < RANGE_LEN).then(|| self.base + inside)
    }

    /// The host id of the container's root.
    const fn root(self) -> u32 {
        if self.main == 0 { self.host } else { self.base }
    }

    /// The contents of `/proc/PID/uid_map` or `gid_map`.
    pub(in super::super) fn lines(self) -> String {
        let Self { main, host, base } = self;
        let mut lines = format!("{main} {host} 1\n");
        for (from, to) in [
            (0, main.min(RANGE_LEN)),
            (main.saturating_add(1), RANGE_LEN),
        ] {
            if from < to {
                lines.push_str(&format!("{from} {} {}\n", base + from, to - from));
            }
        }
        lines
    }
}

/// The user namespace of a container with an image whose host user is not root.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub(in super::super) struct IdMap {
    #[prost(message, required, tag = "1")]
    pub(in super::super) uids: IdMapping,
    #[prost(message, required, tag = "2")]
    pub(in super::super) gids: IdMapping,
    /// The host user's groups, by host ids.
    #[prost(uint32, repeated, tag = "3")]
    pub(in super::super) host_groups: Vec<u32>,
}

impl IdMap {
    /// The host user's uid, gid and groups.
    pub(in super::super) fn host_user(&self) -> (u32, u32, Vec<u32>) {
        (self.uids.host, self.gids.host, self.host_groups.clone())
    }

    /// The host uid and gid of the container's root.
    pub(in super::super) const fn root(&self) -> (u32, u32) {
        (self.uids.root(), self.gids.root())
    }

    /// The host ids of a process that has these ids in the container. The main user also gets the
    /// host user's supplementary groups.
    ///
    /// # Errors
    /// The container cannot use the uid or gid.
    pub(in super::super) fn host_ids(
        &self,
        (uid, gid, groups): (u32, u32, &[u32]),
    ) -> Result<(u32, u32, Vec<u32>), UnmappedUserError> {
        let ids = self.uids.host_id(uid).zip(self.gids.host_id(gid));
        let (host_uid, host_gid) = ids.ok_or(UnmappedUserError { uid, gid })?;
        let mut groups: Vec<u32> = groups
            .iter()
            .filter_map(|gid| self.gids.host_id(*gid))
            .collect();
        if uid == self.uids.main {
            groups.extend(
                self.host_groups
                    .iter()
                    .filter(|gid| **gid != self.gids.host),
            );
        }
        Ok((host_uid, host_gid, groups))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_id_is_cut_out_of_the_range() {
        for (main, lines) in [
            (0, "0 1000 1\n1 100001 65535\n"),
            (33, "33 1000 1\n0 100000 33\n34 100034 65502\n"),
            (65_535, "65535 1000 1\n0 100000 65535\n"),
            (70_000, "70000 1000 1\n0 100000 65536\n"),
        ] {
            let mapping = IdMapping {
                main,
                host: 1000,
                base: 100_000,
            };
            assert_eq!(mapping.lines(), lines);
            assert_eq!(mapping.host_id(main), Some(1000));
            assert_eq!(mapping.host_id(7), Some(100_007));
            assert_eq!(mapping.host_id(RANGE_LEN), None);
        }
    }
}
