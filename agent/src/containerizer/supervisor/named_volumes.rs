//! Docker's named volumes: directories that an agent keeps for each host user.

use std::path::Path;

use nix::unistd::geteuid;

use super::user::User;
use crate::core::Launch;
use crate::core::confinement::Source;

/// In the work directory: `UID/NAME` for each volume.
pub(super) const NAMED_VOLUMES: &str = "named-volumes";

/// Replaces each name with the volume's directory, which is then treated like that of a persistent
/// volume.
pub(super) fn resolve(launch: &mut Launch, work_dir: &Path, host_user: &User) {
    let uid = host_user.on_host().map(|(uid, ..)| uid);
    let uid = uid.unwrap_or_else(|| geteuid().as_raw());
    for volume in &mut launch.confinement.volumes {
        if let Some(Source::Named(name)) = &volume.source {
            let path = format!("{}/{NAMED_VOLUMES}/{uid}/{name}", work_dir.display());
            volume.source = Some(Source::Persistent(path));
        }
    }
}
