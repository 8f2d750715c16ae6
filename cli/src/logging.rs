//! Human-readable logging to stderr. `--log-level` or `ALLOT_LOG` sets the level.

use std::io::IsTerminal as _;

use allotment_client::mesos::process::on_logging_level;
use anyhow::Context as _;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::exit::CliError;
use crate::output;

/// Starts logging with a level (`warn`) or filter (`warn,allotment_master=debug`).
pub(crate) fn start(filter: &str) -> anyhow::Result<()> {
    let wrong = || {
        CliError::Usage(format!(
            "--log-level {filter:?} is not a valid level or filter; use off, error, warn, info, \
             debug, trace, or a list such as warn,allotment_master=debug"
        ))
    };
    // A single word that is not a level is a typo, although it would parse as a module filter.
    if !filter.contains('=') && filter.parse::<LevelFilter>().is_err() {
        return Err(wrong().into());
    }
    // The Kubernetes client logs each failed request, which its callers report or retry.
    let configured = format!(
        "kube_client=off,kube_runtime=off,{}",
        with_containerizer(filter)
    );
    let filter: EnvFilter = configured.parse().map_err(|_| wrong())?;
    let builder = tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal() && output::colours_wanted())
        .with_target(false)
        .with_env_filter(filter)
        .with_filter_reloading();
    let handle = builder.reload_handle();
    on_logging_level(Box::new(move |level| {
        // This fails only when the subscriber is gone.
        let _ = handle.reload(EnvFilter::new(raised(&configured, level)));
    }));
    builder
        .try_init()
        .map_err(anyhow::Error::from_boxed)
        .context("cannot start logging")
}

/// Applies the filter's rules for the agent to its containerizer too, which is a crate of its own.
/// They come first, so that an explicit rule for that crate wins.
fn with_containerizer(filter: &str) -> String {
    let translated = filter.split(',').filter_map(|rule| {
        let rest = rule.strip_prefix("allotment_agent")?;
        let is_moved =
            rest.is_empty() || rest.starts_with(['=', '[']) || rest.starts_with("::fetcher");
        let rest = rest
            .strip_prefix("::containerizer")
            .or_else(|| is_moved.then_some(rest))?;
        Some(format!("allotment_containerizer{rest},"))
    });
    translated.chain([filter.to_owned()]).collect()
}

/// The filter for one of Mesos' logging levels. Only Allotment's own crates are raised, because
/// HTTP libraries trace headers, which contain passwords.
fn raised(configured: &str, level: u32) -> String {
    let wanted = match level {
        0 => return configured.to_owned(),
        1 => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    };
    let general = configured.split(',').filter_map(|part| part.parse().ok());
    format!(
        "{configured},allot={}",
        general.fold(wanted, LevelFilter::max)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_the_agent_covers_its_containerizer() {
        for (rule, added) in [
            ("allotment_agent=debug", "allotment_containerizer=debug,"),
            (
                "allotment_agent::containerizer::init=info",
                "allotment_containerizer::init=info,",
            ),
            (
                "allotment_agent::fetcher=off",
                "allotment_containerizer::fetcher=off,",
            ),
            ("allotment_agent::core=debug", ""),
        ] {
            let filter = format!("warn,{rule}");
            assert_eq!(with_containerizer(&filter), format!("{added}{filter}"));
        }
    }

    #[test]
    fn a_logging_level_never_lowers_the_configured_one() {
        assert_eq!(raised("warn,h2=info", 0), "warn,h2=info");
        assert_eq!(raised("warn,h2=info", 1), "warn,h2=info,allot=debug");
        assert_eq!(raised("warn", 3), "warn,allot=trace");
        assert_eq!(raised("trace", 1), "trace,allot=trace");
    }
}
