//! The flags of `allot pool add`.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_pools::core::PoolSpec;

use crate::components::duration;
use crate::exit::usage;

#[derive(Debug, clap::Args)]
pub(super) struct PoolAddArgs {
    /// Name of the pool: lowercase letters, digits and hyphens
    pub(super) name: String,
    /// Give each agent these resources, such as `cpus:4;mem:16g`; cpus and mem are required
    #[arg(long)]
    resources: String,
    /// Never have more than this many machines
    #[arg(long, value_name = "N")]
    max: u32,
    /// Keep this many agents even without work
    #[arg(long, value_name = "N", default_value_t = 0)]
    min: u32,
    /// Start machines with local, slurm, htcondor, ssh, ec2, openstack or an installed command
    #[arg(long, value_name = "NAME", default_value = "local")]
    provider: String,
    /// Set an option of the provider (repeatable) [default: none]
    #[arg(long = "option", value_name = "KEY=VALUE")]
    options: Vec<String>,
    /// Stop an agent after it has been empty for this long
    #[arg(long, value_parser = seconds, default_value = "5m", value_name = "DURATION")]
    idle: u64,
    /// Let each agent run for at most this long [default: no limit]
    #[arg(long, value_parser = seconds, value_name = "DURATION")]
    lifetime: Option<u64>,
    /// Grow pools with a higher priority first
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    priority: i32,
    /// Also grow for work that fits a pool with less memory or fewer GPUs, when that one cannot grow
    #[arg(long)]
    overflow: bool,
    /// Grow only for this role and those below it (repeatable) [default: all roles]
    #[arg(long = "role", value_name = "ROLE")]
    roles: Vec<String>,
    /// Give each agent these attributes, such as `site:hpc` [default: none]
    #[arg(long)]
    attributes: Option<String>,
    /// Set the agents' fault domain [default: none]
    #[arg(long, value_name = "REGION/ZONE")]
    domain: Option<String>,
    /// Let at most this many requests wait at the provider
    #[arg(long, value_name = "N", default_value_t = 10)]
    max_queued: u32,
    /// Give up a running machine whose agent has not registered after this long, and try other pools
    /// once a request has been queued this long
    #[arg(long, value_parser = seconds, default_value = "10m", value_name = "DURATION")]
    start_timeout: u64,
    /// Give up a request that has been queued for this long
    #[arg(long, value_parser = seconds, default_value = "24h", value_name = "DURATION")]
    queue_timeout: u64,
    /// Connect the agents to these masters, separated by commas [default: the masters' own
    /// addresses]
    #[arg(long, value_name = "URL")]
    agent_master: Option<String>,
    /// Pass a flag to `allot agent`, such as `--agent-flag=--isolation=none` (repeatable) [default:
    /// none]
    #[arg(long = "agent-flag", value_name = "FLAG", allow_hyphen_values = true)]
    agent_flags: Vec<String>,
    /// Replace the whole definition of an existing pool; agents of the old shape finish their tasks
    #[arg(long)]
    pub(super) replace: bool,
}

fn seconds(text: &str) -> Result<u64, String> {
    let time: Duration = duration(text)?;
    let whole_seconds = (time.subsec_nanos() == 0).then_some(time.as_secs());
    whole_seconds.ok_or_else(|| "use whole seconds, such as 1s or 90s".to_owned())
}

impl PoolAddArgs {
    pub(super) fn spec(self) -> anyhow::Result<PoolSpec> {
        let mut options = BTreeMap::new();
        for option in &self.options {
            let pair = option.split_once('=').filter(|(key, _)| !key.is_empty());
            let (key, value) =
                pair.ok_or_else(|| usage(format!("invalid option {option:?}; write KEY=VALUE")))?;
            if options.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(usage(format!(
                    "the option {key:?} is given twice; remove one"
                )));
            }
        }
        let spec = PoolSpec {
            provider: self.provider,
            options,
            resources: self.resources,
            attributes: self.attributes.unwrap_or_default(),
            domain: self.domain,
            roles: self.roles,
            min: self.min,
            max: self.max,
            max_queued: self.max_queued,
            idle_secs: self.idle,
            lifetime_secs: self.lifetime,
            priority: self.priority,
            overflow: self.overflow,
            start_timeout_secs: self.start_timeout,
            queue_timeout_secs: self.queue_timeout,
            agent_master: self.agent_master,
            agent_flags: self.agent_flags,
        };
        spec.validate().map_err(usage)?;
        Ok(spec)
    }
}
