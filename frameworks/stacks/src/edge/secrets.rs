//! A stack's secret values, which the cluster's secret store keeps for its revisions.

use std::collections::{BTreeMap, BTreeSet};

use allotment_operator::ClusterClient;
use allotment_proto::allot::SecretPath;
use allotment_proto::allot::secrets_client::SecretsClient;

use crate::placeholder::{Placeholder, PlaceholderValues};
use crate::{Stack, StackName};

/// The values of earlier applies, by id.
pub async fn load(
    ctx: &ClusterClient,
    name: &StackName,
) -> anyhow::Result<BTreeMap<String, String>> {
    let (mut client, path) = (SecretsClient::new(ctx.leader().await?), name.secrets_path());
    let listed = client.list(SecretPath { path: path.clone() }).await;
    let mut values = BTreeMap::new();
    for secret in listed
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .secrets
    {
        let Some(id) = secret
            .path
            .strip_prefix(&format!("{path}/"))
            .map(str::to_owned)
        else {
            continue;
        };
        let found = client.get(SecretPath { path: secret.path }).await;
        let value = found
            .map_err(|status| ctx.refused(&status))?
            .into_inner()
            .value;
        values.insert(id, String::from_utf8_lossy(&value).into_owned());
    }
    Ok(values)
}

/// Stores the new values that `stack` uses.
pub async fn store(
    ctx: &ClusterClient,
    name: &StackName,
    stack: &Stack,
    values: &mut PlaceholderValues,
) -> anyhow::Result<()> {
    let (path, generated) = (name.secrets_path(), values.generated.clone());
    for id in stack
        .resources
        .iter()
        .flat_map(|resource| resource.secrets(&path))
        .chain(generated.iter().map(String::as_str))
    {
        if let Some(value) = values
            .get(Placeholder::Secret(id))
            .filter(|_| !values.stored.contains(id))
        {
            allotment_operator::secret::set(ctx, format!("{path}/{id}"), value.into()).await?;
            values.stored.insert(id.to_owned());
        }
    }
    Ok(())
}

/// Deletes the stored values that are not in use.
pub async fn prune(
    ctx: &ClusterClient,
    name: &StackName,
    values: &PlaceholderValues,
    in_use: &BTreeSet<String>,
) -> anyhow::Result<()> {
    for id in values.stored.difference(in_use) {
        let path = format!("{}/{id}", name.secrets_path());
        let deleted = SecretsClient::new(ctx.leader().await?)
            .delete(SecretPath { path })
            .await;
        deleted.map_err(|status| ctx.refused(&status))?;
    }
    Ok(())
}
