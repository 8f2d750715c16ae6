//! The labels `ALLOT_CANARY…`: how an update starts on trial.

use std::time::Duration;

use crate::core::app::AppDefinition;
use crate::core::options::{
    CANARY, CANARY_DURATION, CANARY_MAX_ERRORS, CANARY_TRAFFIC, LabelValueError,
    PROGRESS_DEADLINE_MAX, duration, percent,
};

/// The error rate that fails an automatic trial which names none, in percent.
const ERRORS_MAX_DEFAULT: f64 = 5.0;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(in crate::core) struct CanaryPlan {
    pub(in crate::core) instances: u32,
    /// Their share of the ingress' requests. `None`: they count like other instances.
    pub(in crate::core) traffic_percent: Option<u32>,
    /// How long they must be ready before they are promoted. `None`: until a command does that.
    pub(in crate::core) duration: Option<Duration>,
    /// The share of their requests that may fail, in percent. `None`: only a command rolls them back.
    pub(in crate::core) errors_max: Option<f64>,
}

impl AppDefinition {
    /// `None` if its updates have no canaries.
    pub(in crate::core) fn canary_plan(&self) -> Result<Option<CanaryPlan>, LabelValueError> {
        let instances = self.label_value(
            CANARY,
            "a number of instances, or 0 for no canaries",
            |text| text.parse::<u32>().ok(),
        )?;
        let traffic_percent =
            self.label_value(CANARY_TRAFFIC, "a whole share from 0% to 100%", |text| {
                percent(text)?
                    .parse::<u32>()
                    .ok()
                    .filter(|share| *share <= 100)
            })?;
        let duration = self.label_value(
            CANARY_DURATION,
            "a duration of at most 168h, such as 5m",
            |text| duration(text).filter(|time| *time <= PROGRESS_DEADLINE_MAX),
        )?;
        let errors_max = self.label_value(
            CANARY_MAX_ERRORS,
            "a share from 0% to 100%, such as 0.5%",
            |text| {
                percent(text)?
                    .parse::<f64>()
                    .ok()
                    .filter(|share| (0.0..=100.0).contains(share))
            },
        )?;
        let by_traffic =
            traffic_percent.map(|share| self.instances.saturating_mul(share).div_ceil(100).max(1));
        let instances = instances.or(by_traffic).filter(|count| *count > 0);
        Ok(instances.map(|instances| CanaryPlan {
            instances: instances.min(self.instances.max(1)),
            traffic_percent,
            duration,
            errors_max: errors_max.or_else(|| duration.map(|_| ERRORS_MAX_DEFAULT)),
        }))
    }
}
