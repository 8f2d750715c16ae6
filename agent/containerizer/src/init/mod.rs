//! The first process of a container: it starts the task or an additional program, captures its
//! output, and reports to the launcher.
//!
//! - `task`: a container's init. `exec`: the init of an additional program in a running container.
//!   `shared_pid`: the init of a PID namespace that several containers share.
//! - `process`: code common to all of them, mainly reaping.
//! - `next` receives another container for an init, `reuse` prepares the init for it, and `sealed`
//!   makes that cheaper.
//! - `logs`: stdout and stderr.
//!
//! An *init* is a fork of the launcher that supervises one program. An *exec init* supervises an
//! additional program in a running container.

pub(super) mod exec;
mod logs;
mod next;
pub(super) mod process;
mod reuse;
mod sealed;
pub(super) mod shared_pid;
pub(super) mod task;
