//! Pull errors. Each message names the cause and the fix.

use std::time::Duration;

/// The reason why an image could not be pulled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PullError {
    /// The registry has no such image, or hides it from us.
    #[error("{registry} has no image {image}{}; check the name, and whether it is private", describe_tags(.tags))]
    Unknown {
        /// The image's name.
        image: String,
        /// The registry that was asked.
        registry: String,
        /// The existing tags, if the registry lists them.
        tags: Vec<String>,
    },
    /// Credentials are missing or wrong.
    #[error(
        "{registry} denied access to {image}: {reason}; put credentials for {registry} into the \
         agent's Docker configuration"
    )]
    Refused {
        /// The image's name.
        image: String,
        /// The registry that was asked.
        registry: String,
        /// The registry's response.
        reason: String,
    },
    /// The registry does not respond, or its response is invalid.
    #[error("cannot pull {image} from {registry}: {reason}")]
    Unreachable {
        /// The image's name.
        image: String,
        /// The registry that was asked.
        registry: String,
        /// The cause.
        reason: String,
    },
    /// The registry's rate limit requires too long a wait.
    #[error(
        "{registry} requires a wait of {} s before it serves {image}; log in for a higher rate \
         limit, or configure a mirror",
        wait.as_secs()
    )]
    RateLimited {
        /// The image's name.
        image: String,
        /// The registry that was asked.
        registry: String,
        /// The required wait.
        wait: Duration,
    },
    /// The image's index has no entry for this machine's platform.
    #[error(
        "{image} is available for {available}, but this machine is {host}; use an image built for \
         this platform"
    )]
    Platform {
        /// The image's name.
        image: String,
        /// The available platforms, separated by commas.
        available: String,
        /// This machine's platform, such as `linux/amd64`.
        host: String,
    },
    /// The downloaded data is not what was requested.
    #[error(
        "{image} is corrupt or was modified: {reason}; pull it again, or contact the registry's \
         operator"
    )]
    Corrupt {
        /// The image's name.
        image: String,
        /// The mismatch.
        reason: String,
    },
    /// The image cannot be stored or unpacked on this machine.
    #[error("{image} cannot be unpacked on this agent: {reason}")]
    Local {
        /// The image's name.
        image: String,
        /// The cause.
        reason: String,
    },
}

impl PullError {
    /// Whether a retry may succeed.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::RateLimited { .. })
    }
}

fn describe_tags(tags: &[String]) -> String {
    if tags.is_empty() {
        return String::new();
    }
    let listed: Vec<&str> = tags.iter().rev().take(8).map(String::as_str).collect();
    let more = if tags.len() > listed.len() {
        ", …"
    } else {
        ""
    };
    format!(", but has the tags {}{more}", listed.join(", "))
}
