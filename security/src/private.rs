//! Files and directories that only their owner may read.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Removes the permissions of group and others from a file or directory, if it exists.
///
/// # Errors
/// It is open to others, and its mode cannot be changed.
pub fn restrict(path: &Path) -> io::Result<()> {
    let mode = match fs::metadata(path) {
        Ok(metadata) => metadata.permissions().mode(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if mode & 0o077 == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & 0o7700))
}

/// Makes standard output private if the shell redirected it to a file, before a secret is printed.
pub fn restrict_stdout() {
    use nix::sys::stat::{Mode, SFlag, fchmod, fstat};
    let is_file = |mode| SFlag::from_bits_truncate(mode) & SFlag::S_IFMT == SFlag::S_IFREG;
    if fstat(io::stdout()).is_ok_and(|stat| is_file(stat.st_mode)) {
        // The file may be another user's, who then decides.
        let _ = fchmod(io::stdout(), Mode::S_IRUSR | Mode::S_IWUSR);
    }
}
