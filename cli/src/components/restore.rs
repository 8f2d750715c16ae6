//! The flags with which `allot setup` and `allot local` start from a backup.

use std::path::{Path, PathBuf};

use allotment_backup::{BackupError, OldAgents, Passphrase, RestoreOptions, RestoredCluster};

use super::shipped;
use crate::output;

/// Selects a backup.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RestoreFlags {
    /// Start from this file of `allot backup`; the data directories must be empty
    #[arg(long, value_name = "FILE")]
    restore: Option<PathBuf>,
    /// Decrypt the backup with the passphrase in this file
    #[arg(long, value_name = "FILE", requires = "restore")]
    passphrase_file: Option<PathBuf>,
}

impl RestoreFlags {
    pub(crate) const fn is_given(&self) -> bool {
        self.restore.is_some()
    }

    /// Restores the backup, if one is given, below `root`. Blocks. `principal_of` names the service
    /// account that each shipped framework will have.
    pub(crate) fn restore(
        &self,
        root: &Path,
        master_address: &str,
        old_agents: OldAgents,
        principal_of: fn(&'static str) -> &'static str,
    ) -> anyhow::Result<Option<RestoredCluster>> {
        let Some(file) = &self.restore else {
            return Ok(None);
        };
        let passphrase = self.passphrase_file.as_deref().map(Passphrase::read);
        let principal = |name: &'static str| (name.to_owned(), principal_of(name).to_owned());
        let options = RestoreOptions {
            file: file.clone(),
            passphrase: passphrase
                .transpose()
                .map_err(BackupError::with_exit_code)?,
            root: root.to_owned(),
            master_address: master_address.to_owned(),
            old_agents,
            principals: shipped::all_names().map(principal).collect(),
        };
        let restored = allotment_backup::restore(&options).map_err(BackupError::with_exit_code)?;
        output::note(&format!(
            "restored cluster {} as of {}",
            restored.manifest.cluster_id,
            output::format_unix_time(restored.manifest.started_at as f64).trim_end_matches(".000")
        ));
        restored.notes.iter().for_each(|note| output::note(note));
        Ok(Some(restored))
    }
}
