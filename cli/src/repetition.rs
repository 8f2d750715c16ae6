//! The flag `--every` of the commands that take backups.

use std::time::Duration;

use tokio::time::MissedTickBehavior;

use crate::exit::{CliError, is_closed_pipe};
use crate::{components, output};

pub(crate) fn interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_secs(1)..=Duration::from_secs(366 * 24 * 3600);
    let interval = Some(components::duration(text)?).filter(|it| allowed.contains(it));
    interval.ok_or_else(|| "use an interval between a second and a year, such as 1h".to_owned())
}

/// Runs `round` at an interval, until a usage error. After another failure, the next one is still
/// attempted.
pub(crate) async fn repeat(
    period: Duration,
    mut round: impl AsyncFnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        match round().await {
            Ok(()) => {}
            Err(error)
                if is_closed_pipe(&error)
                    || matches!(error.downcast_ref(), Some(CliError::Usage(_))) =>
            {
                return Err(error);
            }
            Err(error) => output::print_error(&format!("{error:#}")),
        }
    }
}
