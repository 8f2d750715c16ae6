//! The flags that say how many instances an app has, when they end, and when they are replaced.

use std::time::Duration;

use allotment_services::core::options;

use crate::values::delay;

#[derive(Debug, Default, PartialEq, clap::Args)]
#[group(id = "policies")]
pub(super) struct AppPolicyArgs {
    /// Run one instance on every agent that suits it
    #[arg(long)]
    global: bool,
    /// Run each instance to completion, once for each version of the app
    #[arg(long)]
    step: bool,
    /// Choose the number of instances automatically, within these bounds
    #[arg(long, value_parser = bounds, value_name = "MIN:MAX")]
    autoscale: Option<(u32, u32)>,
    /// Scale so that an instance uses this share of its cores, such as 70%
    #[arg(long, value_name = "PERCENT")]
    target_cpu: Option<String>,
    /// Scale so that an instance uses this share of its memory
    #[arg(long, value_name = "PERCENT")]
    target_mem: Option<String>,
    /// Scale so that an instance gets this many requests per second from the ingress
    #[arg(long, value_name = "N")]
    target_requests: Option<String>,
    /// Remove instances only after the load has been lower for this long [default: 5m]
    #[arg(long, value_parser = delay, value_name = "DURATION")]
    scale_down_delay: Option<Duration>,
    /// Replace the instances when one of their secrets changes, or keep them and show them as stale
    #[arg(long, value_parser = ["restart", "keep"], value_name = "POLICY")]
    on_secret_change: Option<String>,
}

fn bounds(text: &str) -> Result<(u32, u32), &'static str> {
    let numbers = text
        .split_once(':')
        .and_then(|(min, max)| Some((min.trim().parse().ok()?, max.trim().parse().ok()?)));
    numbers
        .filter(|(min, max)| (1..=*max).contains(min))
        .ok_or("use MIN:MAX with 1 <= MIN <= MAX, such as 2:10")
}

impl AppPolicyArgs {
    /// Each label, with its value if a flag sets it.
    pub(super) fn labels(&self) -> [(&'static str, Option<String>); 9] {
        let percent = |text: &String| format!("{}%", text.trim_end_matches('%'));
        let seconds = |time: Duration| format!("{}s", time.as_secs_f64());
        [
            (options::GLOBAL, self.global.then(|| "true".to_owned())),
            (options::STEP, self.step.then(|| "true".to_owned())),
            (
                options::AUTOSCALE_MIN,
                self.autoscale.map(|(min, _)| min.to_string()),
            ),
            (
                options::AUTOSCALE_MAX,
                self.autoscale.map(|(_, max)| max.to_string()),
            ),
            (
                options::AUTOSCALE_CPU,
                self.target_cpu.as_ref().map(percent),
            ),
            (
                options::AUTOSCALE_MEM,
                self.target_mem.as_ref().map(percent),
            ),
            (options::AUTOSCALE_REQUESTS, self.target_requests.clone()),
            (
                options::AUTOSCALE_DOWN_DELAY,
                self.scale_down_delay.map(seconds),
            ),
            (options::ON_SECRET_CHANGE, self.on_secret_change.clone()),
        ]
    }
}
