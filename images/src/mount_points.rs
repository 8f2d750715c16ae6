//! Mount points for the files and directories that the agent provides to containers.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The lowest layer of every image, with empty mount points for what the agent provides. It is
/// created once, so that they need not be created in each container's own directory.
pub(crate) const MOUNT_POINTS_LAYER: &str = "places";

/// The directories and files in that layer.
const DIRECTORIES: [&str; 5] = ["dev", "etc", "mnt/mesos/sandbox", "proc", "sys"];
const FILES: [&str; 3] = ["etc/hosts", "etc/hostname", "etc/resolv.conf"];

/// Creates that layer unless it exists. Blocks.
pub(crate) fn create_mount_points(layer: &Path) -> io::Result<()> {
    for directory in DIRECTORIES {
        fs::create_dir_all(layer.join(directory))?;
        // Containers see these modes, so they must not depend on the umask.
        for part in Path::new(directory).ancestors() {
            fs::set_permissions(layer.join(part), fs::Permissions::from_mode(0o755))?;
        }
    }
    for file in FILES {
        // Containers of an earlier run may have the file mounted.
        if !layer.join(file).exists() {
            fs::write(layer.join(file), "")?;
        }
    }
    Ok(())
}
