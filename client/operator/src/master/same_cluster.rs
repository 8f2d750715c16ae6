//! Checks that all masters given to a command belong to one cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_client::leader::clusters;

use crate::failure::CliError;
use crate::rpc::CliLeaderSeeker;

/// Running masters answer in milliseconds. One that does not answer is ignored, and delays a
/// command by at most this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Checks that the masters that answer belong to one cluster.
///
/// # Errors
/// [`CliError::Usage`], which lists each master's cluster.
pub async fn check_same_cluster(masters: &[String]) -> Result<(), CliError> {
    if masters.len() < 2 {
        return Ok(());
    }
    let mut members: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (master, cluster) in clusters(&CliLeaderSeeker, masters, RESPONSE_TIMEOUT).await {
        members.entry(cluster).or_default().push(master);
    }
    if members.len() < 2 {
        return Ok(());
    }
    let descriptions = members
        .iter()
        .map(|(cluster, masters)| format!("{} to cluster {cluster}", masters.join(" and ")));
    Err(CliError::Usage(format!(
        "the specified masters belong to different clusters: {}; nothing was changed. Specify \
         masters of one cluster. A master that lost its data directory may have started a new \
         cluster: see its log",
        descriptions.collect::<Vec<_>>().join(", ")
    )))
}
