//! Names that agents, masters and the controller of agent pools share.

/// The agent attribute with the name of its pool.
pub const POOL: &str = "allot.pool";
/// The agent attribute with the name that the controller gave its machine.
pub const MACHINE: &str = "allot.machine";
/// The attribute of an agent that is reached through a master's relay. Its value is `true`.
pub const RELAY: &str = "allot.relay";
/// The attribute of an agent that deletes its work directory when it exits. Its value is `true`.
pub const EPHEMERAL: &str = "allot.ephemeral";
/// The attribute with the end of an agent's lifetime, in UTC by the agent's clock.
pub const ENDS_AT: &str = "allot.ends_at";
/// The attribute with the host from which an agent's Slurm job was submitted.
pub const SUBMIT_HOST: &str = "allot.submit_host";
/// The variable that makes Allotment's `sbatch`, `squeue` and others run the site's own program,
/// which comes later in `PATH`.
pub const SITE_SLURM_VARIABLE: &str = "ALLOT_SITE_SLURM";
/// The id prefix of a pool's model agent. The pool's name follows it.
pub const MODEL_PREFIX: &str = "pool.";
/// The path that permissions for pools refer to, as in `administer:/pools`.
pub const SCOPE: &str = "/pools";
/// The prefix of the name in a machine's certificate. The machine's name follows it.
pub const CERTIFICATE_PREFIX: &str = "machine+";
/// The maximum number of pools in a cluster.
pub const POOLS_MAX: usize = 100;
/// The maximum number of machines across all pools. Each needs a row in the access table.
pub const MACHINES_MAX: u32 = 4000;

/// Whether an agent id in a plan represents a pool, and not a running agent.
pub fn is_model(agent: &str) -> bool {
    agent.starts_with(MODEL_PREFIX)
}

/// The default permissions of a service account. The controller of pools runs no tasks.
pub fn service_permissions(account: &str) -> [&'static str; 2] {
    match account {
        "pools" => ["administer:/pools", "run:pools"],
        _ => ["run", "as:*"],
    }
}
