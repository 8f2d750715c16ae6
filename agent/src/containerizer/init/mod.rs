//! The first process of a container: it starts the task or one more program, keeps its output, and
//! reports to the launcher.
//!
//! - `task`: a container's init. `exec`: that of one more program in a running container.
//!   `shared_pid`: that of a process namespace which several containers share.
//! - `process`: what all of them do alike, reaping above all.
//! - `next`: an init may serve another container, and `sealed` makes that cheaper. `logs`: stdout and stderr; `tree`:
//!   processes without a namespace around them.

pub(super) mod exec;
mod logs;
mod next;
pub(super) mod process;
mod sealed;
pub(super) mod shared_pid;
pub(super) mod task;
pub(super) mod tree;
