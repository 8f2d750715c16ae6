//! Runs components as processes: turns flags into settings, prints one `ready` line and shuts down
//! cleanly.
//!
//! Each component's behaviour is in its own crate.

pub(crate) mod agent;
pub(crate) mod allocator;
pub(crate) mod batch;
pub(crate) mod cluster;
mod ephemeral;
pub(crate) mod framework;
pub(crate) mod master;
pub(crate) mod network;
pub(crate) mod oversubscription;
mod registries;
pub(crate) mod restore;
pub(crate) mod services;
pub(crate) mod shipped;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use allotment_agent::AgentRunError;
use allotment_operator::host::{hostname, state_directory, user};
use allotment_security::SiteCertificate;

use crate::exit::usage;
use crate::{output, signals};

/// Flags of every role.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ComponentFlags {
    /// Print the effective settings and exit
    #[arg(long)]
    print_config: bool,
    /// Serve this PEM certificate chain to browsers and other HTTPS clients; reloaded when it
    /// changes [default: a certificate from the cluster's CA]
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Read the certificate's private key from this PEM file [default: the --tls-cert file]
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// A running component.
#[derive(Debug)]
pub(crate) enum RunningComponent {
    Master(allotment_master::RunningMaster),
    Agent(allotment_agent::RunningAgent),
    Framework(allotment_framework_sdk::runtime::Running),
}

impl RunningComponent {
    /// The component's name, as in `allot <name>`.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Master(_) => "master",
            Self::Agent(_) => "agent",
            Self::Framework(running) => running.name(),
        }
    }

    /// The component's URL.
    pub(crate) fn url(&self) -> &str {
        match self {
            Self::Master(running) => running.url(),
            Self::Agent(running) => running.url(),
            Self::Framework(running) => running.url(),
        }
    }

    /// For an agent with unavailable isolators, a message that names them, the reasons and the fix.
    pub(crate) fn missing_isolators(&self) -> Option<String> {
        let Self::Agent(agent) = self else {
            return None;
        };
        let missing: Vec<_> = agent
            .missing_isolators()
            .into_iter()
            .map(|(isolator, reason)| format!("{isolator} ({reason})"))
            .collect();
        (!missing.is_empty()).then(|| {
            if !nix::unistd::geteuid().is_root() {
                return "tasks run without full isolation, because this agent is not root; `allot \
                        doctor` lists what is missing"
                    .to_owned();
            }
            format!(
                "tasks run without {}; run as root on a machine that has these isolators",
                missing.join(" and ")
            )
        })
    }

    /// Stops the component cleanly, leaving its work for the next process of its kind to resume.
    pub(crate) async fn leave(self) {
        match self {
            Self::Agent(running) => running.leave().await,
            other => other.stop().await,
        }
    }

    /// Stops the component cleanly. An agent stops permanently, and kills its tasks.
    pub(crate) async fn stop(self) {
        match self {
            Self::Master(running) => running.stop().await,
            Self::Agent(running) => running.stop().await,
            Self::Framework(running) => running.stop().await,
        }
    }

    /// Waits until the component exits without being asked to, and returns the reason.
    pub(crate) async fn wait_for_exit(&mut self) -> anyhow::Error {
        match self {
            Self::Master(running) => running.wait().await.into(),
            Self::Agent(running) => running.wait().await.into(),
            Self::Framework(running) => running.wait().await,
        }
    }

    /// Waits until the component is serving, and returns false if it exited first. Masters and
    /// agents serve once they listen; a framework may have to wait while another process leads.
    pub(crate) async fn wait_until_serving(&mut self) -> bool {
        match self {
            Self::Framework(running) => running.serves().await,
            Self::Master(_) | Self::Agent(_) => true,
        }
    }

    /// Prints `ready <name> <url>` on stdout.
    pub(crate) fn announce(&self) -> anyhow::Result<()> {
        output::line(&format!("ready {} {}", self.name(), self.url()))
    }
}

/// Prints this agent's unavailable isolators on stderr, if there are any.
pub(crate) fn note_missing_isolators(component: &RunningComponent) {
    if let Some(sentence) = component.missing_isolators() {
        output::note(&sentence);
    }
}

/// Starts one component and serves until SIGINT, SIGTERM, SIGUSR1 or its failure.
pub(crate) async fn serve<C: fmt::Debug, E: Into<anyhow::Error>>(
    common: &ComponentFlags,
    config: C,
    start: impl AsyncFnOnce(C) -> Result<RunningComponent, E>,
) -> anyhow::Result<ExitCode> {
    if common.print_config {
        output::line(&format!("{config:#?}"))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(certificate) = common.tls_cert.clone() {
        let key = common.tls_key.clone();
        let key = key.unwrap_or_else(|| certificate.clone());
        let result = SiteCertificate { certificate, key }.show().await;
        result.map_err(usage)?;
    }
    // Before the start, so that a signal during it is not lost.
    let mut ended = std::pin::pin!(signals::shutdown_requested()?);
    let mut removed = std::pin::pin!(signals::removal_requested()?);
    let mut component = tokio::select! {
        component = start(config) => component.map_err(Into::into)?,
        () = &mut ended => return Ok(ExitCode::SUCCESS),
    };
    note_missing_isolators(&component);
    let serving = async {
        if component.wait_until_serving().await {
            component.announce()?;
        }
        anyhow::Ok(component.wait_for_exit().await)
    };
    let end = tokio::select! {
        // An agent in a Slurm job also stops by itself on SIGTERM, which is not a failure.
        biased;
        () = &mut ended => ComponentExit::Leaves,
        () = &mut removed => ComponentExit::IsRemoved,
        exit_error = serving => ComponentExit::Died(exit_error?),
    };
    match end {
        ComponentExit::Died(error) if is_removal(&error) => output::note(&error.to_string()),
        ComponentExit::Died(error)
            if matches!(error.downcast_ref(), Some(AgentRunError::Orphaned(_))) =>
        {
            return Err(error);
        }
        ComponentExit::Died(error) => {
            return Err(error.context(format!("the {} stopped unexpectedly", component.name())));
        }
        ComponentExit::Leaves => component.leave().await,
        ComponentExit::IsRemoved => component.stop().await,
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether an agent exited because an operator marked it as gone, or because it retired. That is
/// not a failure, so a service manager does not restart it.
pub(crate) fn is_removal(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(AgentRunError::Removed(_) | AgentRunError::Retired(_))
    )
}

/// The reason that a component stops serving.
enum ComponentExit {
    Died(anyhow::Error),
    Leaves,
    IsRemoved,
}

/// Durations on the command line: `15s`, `1m 30s`, `500ms`, `7d`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let wrong = "use a number with a unit, such as 500ms, 15s, 5m or 7d";
    let with_days = |_| {
        let span: jiff::Span = text.parse()?;
        span.to_duration(jiff::SpanRelativeTo::days_are_24_hours())
    };
    let parsed = text.parse::<jiff::SignedDuration>().or_else(with_days);
    let parsed = parsed.map_err(|_| wrong.to_owned())?;
    Duration::try_from(parsed).map_err(|_| wrong.to_owned())
}

/// Overrides a setting with a flag, if the flag was given.
fn set<T>(setting: &mut T, flag: Option<T>) {
    if let Some(value) = flag {
        *setting = value;
    }
}

/// The URL, with this machine's hostname, of a server that listens on every interface. `None` means
/// that the listening address should be used.
pub(crate) fn url_by_hostname(ip: IpAddr, port: u16) -> Option<String> {
    // The system picks a port only later.
    let named = ip.is_unspecified() && port != 0;
    named.then(|| format!("http://{}:{port}", hostname()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit_and_no_sign() {
        assert_eq!(duration("1m 30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("7d"), duration("168h"));
        for wrong in ["", "15", "-1s", "1 year", "soon"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
