//! Providers start and stop the machines of a pool. The built-in ones run each site's own client.
//!
//! - [`contract`]: the requests and responses of every provider.
//! - `local`, `ssh`: agents as detached processes.
//! - `slurm`, `htcondor`, `ec2`, `openstack`: sites that have their own list of jobs or instances.
//!   `site` compares that list with the `records` in the pool's directory.
//! - `options` validates options, `client` runs a site's client, and `script` writes the shell
//!   scripts that start an agent.

mod client;
pub mod contract;
mod ec2;
mod failed_nodes;
mod htcondor;
mod local;
mod openstack;
mod options;
mod records;
mod script;
mod site;
mod slurm;
mod ssh;

use anyhow::{Context as _, bail, ensure};
use contract::{
    ListedMachine, ProviderMachine, ProviderRequest, ProviderResponse, ProviderVerb, VERSION,
};
use site::TrackedSite;

/// The names of the built-in providers.
pub const BUILT_IN: [&str; 6] = ["local", "slurm", "htcondor", "ssh", "ec2", "openstack"];

/// Runs one verb of a built-in provider.
///
/// # Errors
/// The provider is unknown, an option is invalid, or the site's client failed.
pub fn run(
    provider: &str,
    verb: ProviderVerb,
    request: &ProviderRequest,
) -> anyhow::Result<ProviderResponse> {
    validate(request)?;
    let provider: Box<dyn PoolProvider> = match provider {
        "local" => Box::new(local::LocalProvider::new(request)?),
        "slurm" => TrackedSite::boxed(slurm::SlurmSite::new(request)?, request),
        "htcondor" => TrackedSite::boxed(htcondor::HtCondor::new(request)?, request),
        "ssh" => Box::new(ssh::Ssh::new(request)?),
        "ec2" => TrackedSite::boxed(ec2::Ec2::new(request)?, request),
        "openstack" => TrackedSite::boxed(openstack::OpenStack::new(request)?, request),
        _ => bail!(
            "unknown provider {provider:?}; use one of {}",
            BUILT_IN.join(", ")
        ),
    };
    let missing = |field: &str| format!("the request for {} has no `{field}`", verb.as_str());
    let machine = || request.machine.as_ref().with_context(|| missing("machine"));
    let mut response = ProviderResponse::default();
    match verb {
        ProviderVerb::Check => provider.check(machine()?)?,
        ProviderVerb::Start => response.id = Some(provider.start(machine()?)?),
        ProviderVerb::List => response.machines = Some(provider.list()?),
        ProviderVerb::Stop => provider.stop(request.id.as_ref().with_context(|| missing("id"))?)?,
    }
    Ok(response)
}

/// The four verbs, for one pool.
trait PoolProvider {
    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()>;
    fn start(&self, machine: &ProviderMachine) -> anyhow::Result<String>;
    fn list(&self) -> anyhow::Result<Vec<ListedMachine>>;
    fn stop(&self, id: &str) -> anyhow::Result<()>;
}

/// Names become paths, filters and patterns, so they are checked once here.
fn validate(request: &ProviderRequest) -> anyhow::Result<()> {
    ensure!(
        request.version == VERSION,
        "the request has version {}, but this provider supports version {VERSION}",
        request.version
    );
    let machine = request.machine.iter().map(|machine| &machine.name);
    for name in machine.chain([&request.owner]) {
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        ensure!(
            !name.is_empty() && name.chars().all(is_plain),
            "invalid name {name:?}; use lowercase letters, digits and hyphens"
        );
    }
    ensure!(
        request.directory.is_dir(),
        "the pool's directory {} does not exist; create it",
        request.directory.display()
    );
    Ok(())
}
