//! The framework behind `allot run`: one task, launched once.
//!
//! - [`once`]: offer selection and task state, without I/O.
//! - [`ports`]: the task's host ports.
//! - `waiting`: explains why it is not running yet. [`queries`]: requests to the master about it.
//! - [`defaults`]: the caller's role and Unix account.
//!
//! The CLI drives it, and owns the terminal, signals and output.

pub mod defaults;
pub mod once;
pub mod ports;
pub mod queries;
mod waiting;

/// For Allotment's own crates. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    use allotment_operator::ClusterClient;
    use allotment_types::Role;

    use crate::defaults;

    /// As [`defaults::role_and_account`], and the user's name on a secured cluster.
    pub async fn role_account_and_user(ctx: &ClusterClient) -> (Role, String, Option<String>) {
        let caller = defaults::caller(ctx).await;
        let (role, account) = defaults::role_and_account_of(caller.as_ref());
        (
            role,
            account,
            caller.and_then(|it| it.name().map(str::to_owned)),
        )
    }
}
