//! Properties of release `d03e755d` that cargo-semver-checks does not see. This file compiles against
//! that release. Do not update it: what breaks here breaks users' frameworks, too.

use allotment_client::updates;
use allotment_framework_sdk::security::Credentials;
use allotment_framework_sdk::store::{StoreKeyEntry, StoreOp};
use allotment_framework_sdk::{Store, StoreError};
use allotment_proto::allot::GetLeaderResponse;
use futures_util::future::BoxFuture;
use tonic::transport::Channel;

#[expect(dead_code, reason = "only its types are of interest")]
fn futures_are_boxed<'a>(
    (store, prefix, ops): (&'a Store, &'a str, &'a [StoreOp]),
    (credentials, leader, answer): (&'a Credentials, &'a Channel, &'a GetLeaderResponse),
) {
    fn boxed<T>(_: BoxFuture<'_, T>) {}

    boxed::<Result<Vec<StoreKeyEntry>, StoreError>>(store.list(prefix));
    boxed::<Result<u64, StoreError>>(store.commit(ops));
    boxed::<Result<bool, String>>(updates::apply(credentials, leader, Some(answer)));
    boxed::<()>(updates::watch(credentials, prefix, leader));
}
