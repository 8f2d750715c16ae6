//! `allot pool add`.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_pools::core::view::PoolView;
use allotment_pools::core::{PoolMachinePhase, PoolSpec};
use allotment_types::Fixed;
use hyper::Method;
use serde_json::json;

use super::{POLL_INTERVAL, path, request};
use crate::amount;
use crate::components::duration;
use crate::context::CliContext;
use crate::conventions::WaitArgs;
use crate::exit::usage;
use crate::output::{self, OutputFormat};

#[derive(Debug, clap::Args)]
pub(super) struct PoolAddArgs {
    /// Name of the pool: lowercase letters, digits and hyphens
    name: String,
    /// Give each agent this many cores
    #[arg(long, value_name = "CORES", value_parser = amount::cores, required_unless_present = "resources", requires = "mem")]
    cpus: Option<Fixed>,
    /// Give each agent this much memory, in MiB or with a unit such as 16g
    #[arg(long, value_name = "SIZE", value_parser = amount::mib, requires = "cpus")]
    mem: Option<Fixed>,
    /// Give each agent this many GPUs [default: none]
    #[arg(long, value_name = "N", requires = "cpus")]
    gpus: Option<u32>,
    /// Give each agent these resources instead, such as cpus=4,mem=16g,disk=100g
    #[arg(long, conflicts_with = "cpus")]
    resources: Option<String>,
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
    replace: bool,
    /// Check the flags and show the pool's settings, without contacting the controller or provider
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs<false>,
}

fn seconds(text: &str) -> Result<u64, String> {
    let time: Duration = duration(text)?;
    let whole_seconds = (time.subsec_nanos() == 0).then_some(time.as_secs());
    whole_seconds.ok_or_else(|| "use whole seconds, such as 1s or 90s".to_owned())
}

impl PoolAddArgs {
    fn spec(self) -> anyhow::Result<PoolSpec> {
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
        let amounts = [
            ("cpus", self.cpus.map(Fixed::as_f64)),
            ("mem", self.mem.map(Fixed::as_f64)),
            ("gpus", self.gpus.map(f64::from)),
        ];
        let amounts = amounts
            .into_iter()
            .filter_map(|(name, amount)| Some(format!("{name}:{}", amount?)));
        let listed = self.resources.as_deref().map(amount::resource_list);
        let spec = PoolSpec {
            provider: self.provider,
            options,
            resources: listed.unwrap_or_else(|| Vec::from_iter(amounts).join(";")),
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

pub(super) async fn run(ctx: &CliContext, args: PoolAddArgs) -> anyhow::Result<()> {
    let (name, dry_run, waits) = (args.name.clone(), args.dry_run, args.wait.waits());
    let (path, query) = (path(&name)?, format!("?replace={}", args.replace));
    let spec = args.spec()?;
    let size = format!("{} to {} agents on {}", spec.min, spec.max, spec.provider);
    if dry_run {
        let message = format!(
            "pool {name} would keep {size}, each with {}",
            spec.resources
        );
        return output::done(ctx.output, json!({ "name": name, "spec": spec }), &message);
    }
    let body = serde_json::to_vec(&spec)?.into();
    let reply = request(ctx, Method::PUT, &format!("{path}{query}"), Some(body)).await?;
    let mut pool: PoolView = reply.ok()?.json()?;
    let n_running = |pool: &PoolView| {
        pool.machines
            .iter()
            .filter(|it| it.state == PoolMachinePhase::Running)
            .count()
    };
    while waits && n_running(&pool) < spec.min as usize {
        tokio::time::sleep(POLL_INTERVAL).await;
        pool = request(ctx, Method::GET, &path, None).await?.ok()?.json()?;
        anyhow::ensure!(
            pool.state != "failing",
            "{}; it keeps trying, see `allot pool show {name}`",
            pool.summary
        );
    }
    match ctx.output {
        OutputFormat::Table => output::line(&format!(
            "pool {name} keeps {size}; see `allot pool show {name}`"
        )),
        format => output::one(format, &pool, &[]),
    }
}
