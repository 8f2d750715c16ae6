//! Places for what containers find of their agent's.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The layer below those of every image: empty places for what containers find of their agent's. Made
/// once, they need not be made in each container's own folder.
pub(crate) const PLACES: &str = "places";

/// Folders in it, and files.
const FOLDERS: [&str; 5] = ["dev", "etc", "mnt/mesos/sandbox", "proc", "sys"];
const FILES: [&str; 3] = ["etc/hosts", "etc/hostname", "etc/resolv.conf"];

/// Makes that layer, unless it is there. Blocks.
pub(crate) fn make_places(layer: &Path) -> io::Result<()> {
    for folder in FOLDERS {
        fs::create_dir_all(layer.join(folder))?;
        // Containers see these modes, so they must not depend on the umask.
        for part in Path::new(folder).ancestors() {
            fs::set_permissions(layer.join(part), fs::Permissions::from_mode(0o755))?;
        }
    }
    for file in FILES {
        // Containers of an earlier run may have it.
        if !layer.join(file).exists() {
            fs::write(layer.join(file), "")?;
        }
    }
    Ok(())
}
