//! The submit commands `deferral_…` and `cron_…`. They become policies of the job.

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::{JobSpec, JobVariable};

use super::super::commands::START_TIMES;
use super::super::values::unquoted;
use super::{JobSpecBuilder, SubmitCommandReader};
use crate::internal::core::deferral::{CRON_ATTRIBUTES, cron_times, has_start_time};

/// HTCondor's defaults, which scripts read from the job's ad.
const DEFAULTS: [(&str, &str); 2] = [("DeferralWindow", "0"), ("DeferralPrepTime", "300")];

/// Accepts an expression unless it is known not to be a number of seconds.
fn check_seconds(text: &str) -> Result<String, String> {
    let expression = text.parse::<AdExpression>().ok();
    match expression.map(|it| it.evaluate(&ClassAd::default(), None, &AdEnvironment::default())) {
        Some(AdValue::Undefined) => Ok(text.to_owned()),
        Some(value) if value.as_i64().is_some_and(|secs| secs >= 0) => Ok(text.to_owned()),
        _ => Err(format!(
            "{text:.100} is invalid; write a number of seconds, 0 or more"
        )),
    }
}

fn policy(name: &str, value: &str) -> JobVariable {
    let (name, value) = (name.to_owned(), value.to_owned());
    JobVariable { name, value }
}

fn check_cron_field(attribute: &str, text: &str) -> Result<String, String> {
    let (value, mut alone) = (format!("\"{}\"", unquoted(text)), JobSpec::default());
    alone.policies.get_or_insert_default().items = vec![policy(attribute, &value)];
    match cron_times(&alone) {
        Some(Ok(_)) => Ok(value),
        _ => Err(format!(
            "{text:.100} is invalid or out of range; write *, a number, or a list such as 1,5-9,10-20/5"
        )),
    }
}

impl JobSpecBuilder<'_> {
    pub(super) fn read_start_time(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
        spec: &mut JobSpec,
    ) {
        let mut found = JobSpec::default();
        let policies = &mut found.policies.get_or_insert_default().items;
        for (names, attribute) in START_TIMES {
            let value = match CRON_ATTRIBUTES.contains(&attribute) {
                true => reader.named(names, |text| check_cron_field(attribute, text)),
                false => reader.named(names, check_seconds),
            };
            if value.is_some() && attribute == "DeferralPrepTime" {
                self.warn(
                    "`deferral_prep_time` has no effect: no slot is claimed before the start time",
                );
            }
            policies.extend(value.map(|value| policy(attribute, &value)));
        }
        let is_empty = policies.is_empty();
        if !has_start_time(&found) {
            if !is_empty {
                self.warn("`deferral_window` has no effect without `deferral_time` or `cron_…`");
            }
            return;
        }
        if spec.universe == Some(7) {
            let problem = "the scheduler universe has no start times; use the local universe";
            reader.refuse_as(&["deferral_time"], problem);
        }
        let policies = &mut spec.policies.get_or_insert_default().items;
        policies.extend(found.policies.unwrap_or_default().items);
        for (name, value) in DEFAULTS {
            if policies.iter().all(|it| it.name != name) {
                policies.push(policy(name, value));
            }
        }
    }
}
