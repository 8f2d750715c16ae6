//! Fair-share accounts.

use allotment_proto::internal::allot::{AccountView, ListAccountsRequest, SetAccountRequest};

use super::BatchConnection;
use crate::internal::client::QueueCalls as _;

/// Lists all accounts, best priority first.
pub async fn all(batch: &mut BatchConnection) -> anyhow::Result<Vec<AccountView>> {
    let answer = batch.queue().list_accounts(ListAccountsRequest {}).await;
    let answer = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    let mut accounts = answer.accounts;
    accounts.sort_by(|a, b| a.priority.total_cmp(&b.priority));
    Ok(accounts)
}

/// Changes an account.
pub async fn set(batch: &mut BatchConnection, request: SetAccountRequest) -> anyhow::Result<()> {
    let answer = batch.queue().set_account(request).await;
    answer.map_err(|s| batch.call_error(&s))?;
    Ok(())
}
