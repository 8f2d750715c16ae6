//! The processes that outlive a command's main process, and may still be writing its results.

use std::time::Duration;

/// How long they may go on. A `tee` or a helper of Python ends right after its parent, and a server
/// that a script has started must not keep its job.
pub const LEFTOVERS_TIME: Duration = Duration::from_secs(1);
/// The sandbox file with which a container's init says that it has killed some.
pub const LEFTOVERS_FILE: &str = ".allot.leftovers";
/// What the user is told then.
pub const LEFTOVERS_REMARK: &str = "processes that outlived the command were killed, so their files may be incomplete; if you need those, end the script with `wait`";
