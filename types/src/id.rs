//! Ids as newtypes: short to print, cheap to clone, impossible to mix up.

use std::fmt;
use std::sync::Arc;

/// The maximum length of an id, in bytes. Sandbox paths are built from ids.
pub const LEN_MAX: usize = 255;

/// The reason why a text is not a valid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The id is empty.
    #[error("{kind} id is empty; give it at least one character")]
    Empty {
        /// The kind of id.
        kind: &'static str,
    },
    /// More than [`LEN_MAX`] bytes.
    #[error("{kind} id has {len} bytes but the limit is {LEN_MAX}; shorten it")]
    TooLong {
        /// The kind of id.
        kind: &'static str,
        /// Its length in bytes.
        len: usize,
    },
    /// `.` and `..` name directories.
    #[error("{kind} id {id:?} is a reserved directory name; choose another")]
    Reserved {
        /// The kind of id.
        kind: &'static str,
        /// The id.
        id: String,
    },
    /// A slash, a space or a control character.
    #[error("{kind} id {id:?} contains {found:?}; remove it, because ids become file names")]
    Forbidden {
        /// The kind of id.
        kind: &'static str,
        /// The id.
        id: String,
        /// The first forbidden character.
        found: char,
    },
}

fn check(kind: &'static str, id: &str) -> Result<(), IdError> {
    if id.is_empty() {
        return Err(IdError::Empty { kind });
    }
    if id.len() > LEN_MAX {
        return Err(IdError::TooLong {
            kind,
            len: id.len(),
        });
    }
    if id == "." || id == ".." {
        return Err(IdError::Reserved {
            kind,
            id: id.to_owned(),
        });
    }
    // Nearly every id is printable ASCII. Without an early exit, this loop is vectorized.
    let is_plain = |byte: u8| byte.is_ascii_graphic() & (byte != b'/');
    if id.bytes().fold(true, |all, byte| all & is_plain(byte)) {
        return Ok(());
    }
    // Frameworks choose these two, and Mesos lets them contain spaces.
    let allows_spaces = matches!(kind, "task" | "executor");
    let is_blank = |c: char| c.is_whitespace() && !(allows_spaces && c == ' ');
    match id
        .chars()
        .find(|c| *c == '/' || c.is_control() || is_blank(*c))
    {
        Some(found) => Err(IdError::Forbidden {
            kind,
            id: id.to_owned(),
            found,
        }),
        None => Ok(()),
    }
}

macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Checks and wraps an id from outside.
            ///
            /// # Errors
            /// [`IdError`] when it is empty, longer than [`LEN_MAX`] bytes, `.` or `..`, or
            /// holds a slash, whitespace or a control character. Task and executor ids may contain spaces.
            pub fn parse(id: &str) -> Result<Self, IdError> {
                check($kind, id)?;
                Ok(Self(id.into()))
            }

            /// The id as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = IdError;

            fn from_str(id: &str) -> Result<Self, IdError> {
                Self::parse(id)
            }
        }
    };
}

id_type! {
    /// Assigned by the master when an agent registers, and kept across restarts.
    AgentId, "agent"
}
id_type! {
    /// Assigned by the master at a framework's first subscription, and kept across failovers.
    FrameworkId, "framework"
}
id_type! {
    /// Chosen by the framework; unique among its live tasks.
    TaskId, "task"
}
id_type! {
    /// Chosen by the framework; unique among its live executors on one agent.
    ExecutorId, "executor"
}
id_type! {
    /// Assigned by the master to each offer, and never reused in one master run.
    OfferId, "offer"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_that_could_leave_a_directory_are_refused() {
        for id in [
            "",
            ".",
            "..",
            "a/b",
            "a\u{a0}b",
            "a\nb",
            "a\0b",
            "a\x7fb",
            &"x".repeat(256),
        ] {
            assert!(TaskId::parse(id).is_err(), "{id:?} was accepted");
        }
        for id in ["web.1", "..a", "größe", "a-b_c.d", "a b"] {
            assert!(TaskId::parse(id).is_ok(), "{id:?} was refused");
        }
        assert!(FrameworkId::parse("a b").is_err());
    }
}
