//! Checks that all masters given to a command belong to one cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_client::leader::clusters;

use crate::failure::Failure;
use crate::rpc::Person;

/// Running masters answer in milliseconds. One that does not answer is ignored, and delays a
/// command by at most this long.
const PATIENCE: Duration = Duration::from_millis(500);

/// Checks that the masters that answer belong to one cluster.
///
/// # Errors
/// [`Failure::Usage`], which lists each master's cluster.
pub async fn agree(masters: &[String]) -> Result<(), Failure> {
    if masters.len() < 2 {
        return Ok(());
    }
    let mut members: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (master, cluster) in clusters(&Person, masters, PATIENCE).await {
        members.entry(cluster).or_default().push(master);
    }
    if members.len() < 2 {
        return Ok(());
    }
    let each = members
        .iter()
        .map(|(cluster, masters)| format!("{} to cluster {cluster}", masters.join(" and ")));
    Err(Failure::Usage(format!(
        "the specified masters belong to different clusters: {}; nothing was changed. Specify \
         masters of one cluster. A master that lost its data directory may have started a new \
         cluster: see its log",
        each.collect::<Vec<_>>().join(", ")
    )))
}
