//! Whether all masters that a command was given belong to one cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_client::leader::clusters;

use crate::failure::Failure;
use crate::rpc::Person;

/// Masters that are there answer in milliseconds. One that is not belongs to nobody, and costs a
/// command no more than this.
const PATIENCE: Duration = Duration::from_millis(500);

/// Whether the masters that answer belong to one cluster.
///
/// # Errors
/// [`Failure::Usage`]: who belongs where.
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
