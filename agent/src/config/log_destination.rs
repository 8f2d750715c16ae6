//! The collector to which an agent forwards its tasks' logs.

use std::str::FromStr;

use url::Url;

const SYSLOG_PORT: u16 = 514;

/// A log collector.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogDestination {
    /// The logs endpoint of an OTLP/HTTP receiver.
    Otlp(Url),
    /// The `host:port` of a syslog server that takes TCP.
    SyslogTcp(String),
    /// The `host:port` of a syslog server that takes UDP.
    SyslogUdp(String),
}

/// An invalid address of a collector. The text omits it, because it may contain a password.
#[derive(Debug, thiserror::Error)]
#[error(
    "not the address of a log collector; use http://HOST:4318 or https://HOST:4318 for OTLP, or \
     syslog+tcp://HOST:514 or syslog+udp://HOST:514"
)]
#[non_exhaustive]
pub struct LogDestinationError;

impl FromStr for LogDestination {
    type Err = LogDestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut url = Url::parse(text.trim()).map_err(|_| LogDestinationError)?;
        let host = url.host_str().ok_or(LogDestinationError)?;
        let address = format!("{host}:{}", url.port().unwrap_or(SYSLOG_PORT));
        let has_path = !matches!(url.path(), "" | "/");
        let is_bare = !has_path && url.username().is_empty() && url.query().is_none();
        match url.scheme() {
            "http" | "https" => {
                if !has_path {
                    url.set_path("/v1/logs");
                }
                Ok(Self::Otlp(url))
            }
            "syslog+tcp" if is_bare => Ok(Self::SyslogTcp(address)),
            "syslog+udp" if is_bare => Ok(Self::SyslogUdp(address)),
            _ => Err(LogDestinationError),
        }
    }
}
