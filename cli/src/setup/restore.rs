//! `allot setup --restore`: the steps before and after the usual setup of a first machine.

use std::path::Path;

use allotment_backup::{OldAgents, RestoredCluster};
use allotment_operator::{ClusterClient, access};
use allotment_proto::allot::RequireProof;
use allotment_proto::allot::change_access_request::Change;

use super::{USER, call, write_secret};
use crate::components::restore::RestoreFlags;
use crate::exit::usage;
use crate::output;

/// The parent of the units' data directories.
const ROOT: &str = "/var/lib/allot";
/// The components whose directories a restore fills, and whether they run as [`USER`] or as root.
const STATEFUL_UNITS: [(&str, bool); 4] = [
    ("master", true),
    ("batch", false),
    ("functions", false),
    ("pools", true),
];

/// The flags of a restore.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct SetupRestoreFlags {
    #[command(flatten)]
    pub(super) backup: RestoreFlags,
    /// Expect the backup's agents to register again with their running tasks [default: mark them as
    /// gone, and restart their tasks]
    #[arg(long, requires = "restore")]
    keep_agents: bool,
}

impl SetupRestoreFlags {
    /// Fills the data directories and installs the masters' secret, if a backup is given.
    pub(super) fn unpack(&self, master: &str) -> anyhow::Result<Option<RestoredCluster>> {
        for (name, _) in STATEFUL_UNITS.iter().filter(|_| self.backup.is_given()) {
            let unit = format!("allot-{name}");
            if call("systemctl", &["is-active", "--quiet", &unit]).is_ok() {
                return Err(usage(format!(
                    "{unit} is running, and a restore overwrites nothing; run `systemctl stop \
                     allot.target` and move {ROOT}/{name} aside"
                )));
            }
        }
        let old_agents = match self.keep_agents {
            true => OldAgents::Running,
            false => OldAgents::Gone,
        };
        let root = Path::new(ROOT);
        let Some(restored) = self.backup.restore(root, master, old_agents, |name| name)? else {
            return Ok(None);
        };
        let secret = root.join("master/secret");
        if secret.exists() {
            write_secret(std::fs::read_to_string(secret)?.trim())?;
        }
        for (name, is_unprivileged) in STATEFUL_UNITS {
            if is_unprivileged && root.join(name).exists() {
                let (owner, directory) = (format!("{USER}:"), format!("{ROOT}/{name}/"));
                call("chown", &["-R", &owner, &directory])?;
            }
        }
        Ok(Some(restored))
    }

    /// Does the part of a restore that needs the running cluster, as its administrator.
    pub(super) async fn finish(
        &self,
        restored: &RestoredCluster,
        master: &str,
    ) -> anyhow::Result<()> {
        let ctx = ClusterClient::of_master(master, output::note);
        // A master that secures a registry with agents keeps accepting plaintext, for their sake.
        match (restored.manifest.secured, self.keep_agents) {
            (true, _) => {}
            (false, true) => output::note(
                "the backup's cluster was not secured, so plaintext requests are accepted until you \
                 run `allot secure require`",
            ),
            (false, false) => {
                let force = Some(true);
                access::change(&ctx, Change::Require(RequireProof { force })).await?;
            }
        }
        match &restored.kubernetes {
            Some(file) if self.keep_agents => output::note(&format!(
                "Kubernetes keeps its current objects; if etcd's nodes are lost, restore them from {}",
                file.display()
            )),
            Some(file) => allotment_backup::restore_kubernetes(&ctx, file).await?,
            None => {}
        }
        output::note(&format!(
            "users keep their credentials; if the masters' addresses have changed, they run `allot \
             --master {master} whoami` once"
        ));
        Ok(())
    }
}
