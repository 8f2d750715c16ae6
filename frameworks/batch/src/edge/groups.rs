//! The accounting groups of a submission. A team's member may charge jobs to their own teams only,
//! and cannot avoid the team's quota by naming no group.

use std::collections::BTreeSet;

use allotment_proto::internal::allot::{JobSpec, SubmitJobsRequest};
use tonic::Status;

use super::permissions::QueueCaller;
use super::serve::QueueServer;

const NICE_USER_PREFIX: &str = "nice-user.";

fn specs(request: &mut SubmitJobsRequest) -> impl Iterator<Item = &mut JobSpec> {
    request.clusters.iter_mut().flat_map(|cluster| {
        let changes = cluster
            .procs
            .iter_mut()
            .filter_map(|proc_range| proc_range.changes.as_mut());
        let patterns = cluster.tables.iter_mut().flat_map(|it| &mut it.patterns);
        changes.chain(patterns).chain([&mut cluster.template])
    })
}

/// Moves an account that names only a user, optionally with `nice_user`, into the team's group.
fn with_team_group(team: &str, account: &str) -> String {
    let user = account.strip_prefix(NICE_USER_PREFIX).unwrap_or(account);
    if user.contains('.') {
        return account.to_owned();
    }
    let nice = &account[..account.len() - user.len()];
    format!("{nice}{team}.{user}")
}

impl QueueServer {
    /// Assigns jobs without a group to the caller's first team, and checks the caller's permission
    /// for all groups.
    pub(super) async fn assign_groups(
        &self,
        caller: &QueueCaller,
        request: &mut SubmitJobsRequest,
    ) -> Result<(), Status> {
        let mut teams: Vec<String> = caller.confined_to();
        if !teams.is_empty() {
            let configured = self.inspect(move |core| {
                let groups = teams.iter().map(|role| role.replace('/', "."));
                groups
                    .filter(|group| core.team_of(&format!("{group}.")).is_some())
                    .collect()
            });
            teams = configured.await?;
        }
        if let Some(team) = teams.first() {
            // The part after the last dot is the user.
            let user = caller.name().unwrap_or_default().replace('.', "_");
            for cluster in &mut request.clusters {
                cluster
                    .template
                    .accounting_group
                    .get_or_insert_with(|| user.clone());
            }
            for account in specs(request).filter_map(|spec| spec.accounting_group.as_mut()) {
                *account = with_team_group(team, account);
            }
        }
        let accounts = specs(request).filter_map(|spec| spec.accounting_group.clone());
        let accounts: BTreeSet<String> = accounts.collect();
        if accounts.is_empty() {
            return Ok(());
        }
        let roles = self.inspect(move |core| {
            let with_role = |account: String| (core.team_of(&account), account);
            accounts.into_iter().map(with_role).collect::<Vec<_>>()
        });
        roles
            .await?
            .iter()
            .try_for_each(|(role, account)| match role {
                Some(role) => caller.check_may_run_in(role.as_str()),
                None if teams.is_empty() => Ok(()),
                None => Err(Status::permission_denied(format!(
                    "the account {account:.200} does not belong to any of your teams; set \
                     accounting_group to one of {}, or omit it",
                    teams.join(", ")
                ))),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_account_without_a_group_is_moved_into_the_team() {
        assert_eq!(with_team_group("eng", "user1"), "eng.user1");
        assert_eq!(
            with_team_group("eng", "nice-user.user1"),
            "nice-user.eng.user1"
        );
        assert_eq!(with_team_group("eng", "data.user1"), "data.user1");
    }
}
