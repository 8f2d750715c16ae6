//! Properties of release `a24cf5cb` that cargo-semver-checks does not see. This file compiles against
//! that release. Do not update it: what breaks here breaks users' frameworks, too.

use allotment_client::{enroll, updates};
use allotment_framework_sdk::security::Credentials;
use allotment_framework_sdk::store::{Entry, StoreOp};
use allotment_framework_sdk::{Cluster, Store, StoreError};
use allotment_proto::allot::GetLeaderResponse;
use tonic::transport::Channel;

/// These were `async fn`s, whose references have independent lifetimes.
#[expect(dead_code, reason = "only its types are of interest")]
fn async_functions_pass_as_async_closures() {
    fn list(_: impl AsyncFn(&Store, &str) -> Result<Vec<Entry>, StoreError>) {}
    fn commit(_: impl AsyncFn(&Store, &[StoreOp]) -> Result<u64, StoreError>) {}
    fn query<T>(_: impl AsyncFn(&Cluster) -> Result<Vec<T>, String>) {}
    fn renew(_: impl AsyncFn(&Credentials, Channel, Vec<String>) -> Result<(), String>) {}
    fn watch(_: impl AsyncFn(&Credentials, &str, &Channel)) {}
    fn apply<T>(_: impl AsyncFn(&Credentials, &Channel, Option<&GetLeaderResponse>) -> T) {}

    list(Store::list);
    commit(Store::commit);
    query(Cluster::agents);
    query(Cluster::details);
    query(Cluster::shares);
    query(Cluster::blocked);
    renew(enroll::renew);
    watch(updates::watch);
    apply(updates::apply);
}
