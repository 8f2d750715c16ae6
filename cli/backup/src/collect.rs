//! Copies the parts of a running cluster into a staging directory.
//!
//! Each part is a snapshot of one instant, but the parts are taken in turn. The frameworks and
//! Kubernetes come first and the registry after them, because they refer to its frameworks, agents,
//! users and secrets: whatever they name exists in the later registry, unless it was deleted. The
//! audit logs come last, so that they record every change in the other parts.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::{BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use allotment_framework_sdk::runtime::replication::{
    self, GroupRegistry, ReplicaGroup, ReplicationError,
};
use allotment_master::edge::BACKUP_FILE_METADATA;
use allotment_master::internal::SecretFit;
use allotment_operator::internal::master;
use allotment_operator::rpc::{self, PeerComponent};
use allotment_operator::{ClusterClient, access, base_url, clock, discover, framework};
use allotment_proto::allot::masters_client::MastersClient;
use allotment_proto::allot::secrets_client::SecretsClient;
use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::allot::{
    AccessView, BackupChunk, BackupRequest, GetMasterStatusRequest, SecretPath, StoreListRequest,
};
use allotment_security::Credentials;
use anyhow::Context as _;
use tonic::Streaming;
use tonic::metadata::MetadataValue;

use crate::error::BackupError;
use crate::manifest::{
    BackupManifest, BackupPart, BackupPartKind, ExcludedData, MissingPart, STATEFUL_FRAMEWORKS,
};

/// How long a framework with replicas gets to elect another leader. Its lease is 10 s.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A framework that does not report its health within this time hangs.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

/// One backup's access to the cluster and to its staging directory.
pub(crate) struct PartCollector<'a> {
    pub(crate) ctx: &'a ClusterClient,
    pub(crate) staging: &'a Path,
    pub(crate) manifest: &'a mut BackupManifest,
}

impl PartCollector<'_> {
    /// Copies all parts, and lists each in the manifest as present or missing.
    ///
    /// # Errors
    /// The caller is no administrator, or the registry or its keys cannot be copied.
    pub(crate) async fn collect(mut self) -> Result<(), BackupError> {
        let ctx = self.ctx;
        // The first call needs the permission `administer`, like those that follow.
        let table = access::list(ctx).await?;
        self.manifest.secured = table.secured;
        let (included, of_members) = stateful_frameworks(ctx, &table).await?;
        for name in of_members {
            let description = format!("the data of {name}, which a team's member runs");
            (self.manifest.not_included).push(ExcludedData::new("framework", description));
        }
        for name in included {
            let to = self.staging.join(BackupPartKind::Framework.path(&name));
            let copied = copy_framework(ctx, &name, &to).await;
            self.record(BackupPartKind::Framework, &name, copied)?;
            // If it were read first, a new group's data could pass for a copy of the old group's.
            // Without it, this backup only replaces fewer older ones.
            let group = replica_group(ctx, &name).await.unwrap_or_default();
            (self.manifest.replica_groups).extend(group.map(|group| (name, group.id)));
        }
        self.copy_kubernetes().await?;
        let leader = self.copy_registry().await?;
        self.copy_secret(&leader).await?;
        if !self.manifest.secured {
            return Ok(());
        }
        for member in master::masters(ctx).await? {
            let (kind, address) = (BackupPartKind::AuditLog, &member.address);
            let to = self.staging.join(kind.path(address));
            let copied = copy_master_file(ctx, address, "audit.log", &to).await;
            self.record(kind, address, copied.map(drop).map_err(Into::into))?;
        }
        Ok(())
    }

    /// Copies the leader's secret, which counts as missing unless it decrypts the copied registry.
    async fn copy_secret(&mut self, leader: &str) -> Result<(), BackupError> {
        let kind = BackupPartKind::Keys;
        let to = self.staging.join(kind.path(""));
        let len = match copy_master_file(self.ctx, leader, "secret", &to).await {
            Err(error @ BackupError::OldMaster { .. }) => return Err(error),
            Err(error) => return self.record(kind, "", Err(error.into())),
            Ok(len) => len,
        };
        let staging = self.staging.to_path_buf();
        let checked = tokio::task::spawn_blocking(move || crate::contents::secret_fit(&staging));
        match (checked.await.map_err(anyhow::Error::from)??, len) {
            (SecretFit::Wrong, _) => {
                let reason = "the leader's `secret` is missing or wrong (see `allot status`)";
                self.record(kind, "", Err(anyhow::anyhow!(reason)))
            }
            // The backup is partial, so that it displaces none that has the other secret.
            (SecretFit::Except(n), _) => {
                self.record(kind, "", Ok(()))?;
                let reason = anyhow::anyhow!(
                    "the leader's `secret` is included, but not the one that has encrypted {n} of \
                     the stored secrets; see `allot status`"
                );
                self.record(kind, "", Err(reason))
            }
            // A master without a CA, secrets or peers has no secret.
            (SecretFit::Whole, 0) => Ok(()),
            (SecretFit::Whole, _) => self.record(kind, "", Ok(())),
        }
    }

    /// Lists a part as present or missing. A failure of this machine fails the whole backup.
    fn record(
        &mut self,
        kind: BackupPartKind,
        name: &str,
        copied: anyhow::Result<()>,
    ) -> Result<(), BackupError> {
        match copied {
            Ok(()) => self.manifest.parts.push(BackupPart::new(kind, name)),
            Err(error) if is_local(&error) => {
                let advice = "cannot stage the backup; set TMPDIR to a directory with room for it";
                return Err(error.context(advice).into());
            }
            Err(error) => {
                let (name, reason) = (name.to_owned(), format!("{error:#}"));
                (self.manifest.missing).push(MissingPart { kind, name, reason });
            }
        }
        Ok(())
    }

    async fn copy_kubernetes(&mut self) -> Result<(), BackupError> {
        let path = discover::KUBERNETES_INSTALLATION.to_owned();
        let mut secrets = SecretsClient::new(self.ctx.leader().await.map_err(anyhow::Error::from)?);
        let found = secrets.get(SecretPath { path }).await;
        if found.is_err_and(|status| status.code() == tonic::Code::NotFound) {
            return Ok(());
        }
        let to = self.staging.join(BackupPartKind::Kubernetes.path(""));
        let mut out = BufWriter::new(create_private(&to)?);
        let saving = async {
            crate::kubernetes::save(self.ctx, &mut out).await?;
            anyhow::Ok(out.flush()?)
        };
        let saved = saving.await;
        self.record(BackupPartKind::Kubernetes, "", saved)
    }

    /// Returns the address of the master that sent it.
    async fn copy_registry(&mut self) -> Result<String, BackupError> {
        let ctx = self.ctx;
        let mut client = ctx.leading_master().await?;
        let response = client.backup(BackupRequest {}).await;
        let chunks = response.map_err(|status| ctx.refused(&status))?;
        let to = self.staging.join(BackupPartKind::Registry.path(""));
        save_chunks(ctx, chunks.into_inner(), &to).await?;
        self.record(BackupPartKind::Registry, "", Ok(()))?;
        let status = client.get_status(GetMasterStatusRequest {}).await;
        let status = status.map_err(|status| ctx.refused(&status))?;
        self.manifest.cluster_id = status.into_inner().cluster_id;
        let leader = rpc::find_leader(&ctx.masters).await;
        Ok(leader.map_err(anyhow::Error::from)?.url)
    }
}

/// Whether the staging directory failed, and not the part's source.
fn is_local(error: &anyhow::Error) -> bool {
    let io_kind = error.downcast_ref().map(std::io::Error::kind);
    let io_kind = io_kind.or_else(|| error.downcast_ref::<serde_json::Error>()?.io_error_kind());
    matches!(error.downcast_ref(), Some(ReplicationError::Io { .. }))
        || matches!(error.downcast_ref(), Some(BackupError::Write { .. }))
        || io_kind
            .is_some_and(|kind| matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}

fn create_private(path: &Path) -> Result<File, BackupError> {
    let unwritable = BackupError::writing(path);
    let file = File::create(path).map_err(unwritable)?;
    (file.set_permissions(Permissions::from_mode(0o600))).map_err(unwritable)?;
    Ok(file)
}

/// Returns the number of bytes.
async fn save_chunks(
    ctx: &ClusterClient,
    mut chunks: Streaming<BackupChunk>,
    to: &Path,
) -> Result<usize, BackupError> {
    let (mut file, mut len) = (create_private(to)?, 0);
    while let Some(chunk) = (chunks.message().await).map_err(|status| ctx.refused(&status))? {
        (file.write_all(&chunk.data)).map_err(BackupError::writing(to))?;
        len += chunk.data.len();
    }
    Ok(len)
}

/// Copies a file of one master's data directory, and returns its size.
async fn copy_master_file(
    ctx: &ClusterClient,
    address: &str,
    name: &'static str,
    to: &Path,
) -> Result<usize, BackupError> {
    let channel = rpc::connect(PeerComponent::Master, &base_url(address)).await;
    let mut client = MastersClient::new(channel.map_err(anyhow::Error::from)?);
    let mut request = tonic::Request::new(BackupRequest {});
    let metadata = request.metadata_mut();
    metadata.insert(BACKUP_FILE_METADATA, MetadataValue::from_static(name));
    let response = client.backup(request).await;
    let response =
        response.map_err(|status| rpc::call_error(PeerComponent::Master, address, &status))?;
    if !response.metadata().contains_key(BACKUP_FILE_METADATA) {
        let address = address.to_owned();
        return Err(BackupError::OldMaster { address });
    }
    save_chunks(ctx, response.into_inner(), to).await
}

/// Whether a principal is limited to teams, or is a user who is limited to some roles. One that the
/// table lacks has signed in through an identity provider, or was removed, and counts as a member
/// unless it runs a shipped framework.
fn is_member(table: &AccessView, principal: &str, framework: &str) -> bool {
    let Some(found) = table.principals.iter().find(|it| it.name == principal) else {
        return !STATEFUL_FRAMEWORKS.contains(&framework);
    };
    let is_unlimited = |right: &String| matches!(right.as_str(), "administer" | "operate" | "run");
    let is_of_team = |right: &String| {
        let scope = right
            .split_once(':')
            .map(|(_, scope)| scope.trim_start_matches('/'));
        let top = scope.and_then(|scope| scope.split('/').next());
        top.is_some_and(|top| table.teams.iter().any(|team| team == top))
    };
    !found.rights.iter().any(is_unlimited)
        && (found.kind == "user" || found.rights.iter().any(is_of_team))
}

/// The frameworks to copy, and those of members. A member can stop theirs or make it send anything,
/// which must not fail the cluster's backups.
async fn stateful_frameworks(
    ctx: &ClusterClient,
    table: &AccessView,
) -> anyhow::Result<(BTreeSet<String>, BTreeSet<String>)> {
    let (mut registered, mut of_members) = (BTreeSet::new(), BTreeSet::new());
    for framework in framework::frameworks(ctx).await? {
        let principal = framework.principal.as_deref().filter(|_| table.secured);
        match principal.is_some_and(|it| is_member(table, it, &framework.name)) {
            true => of_members.insert(framework.name),
            false => registered.insert(framework.name),
        };
    }
    // The empty namespace lists the others.
    let request = StoreListRequest::default();
    let listing = StoreClient::new(ctx.leader().await?).list(request).await;
    let mut listing = listing.map_err(|status| ctx.refused(&status))?.into_inner();
    let mut namespaces = BTreeSet::new();
    while let Some(entry) = (listing.message().await).map_err(|status| ctx.refused(&status))? {
        namespaces.insert(entry.key);
    }
    of_members
        .retain(|it| !registered.contains(it) && namespaces.contains(&replication::namespace(it)));
    let included = &select_stateful(&registered, &namespaces) - &of_members;
    Ok((included, of_members))
}

/// The names of the frameworks with a data directory.
///
/// Such a framework is registered and has a replica group. For a shipped name one of the two is
/// enough, so that a framework of an older version or a removed one is reported and not skipped.
fn select_stateful(
    registered: &BTreeSet<String>,
    namespaces: &BTreeSet<String>,
) -> BTreeSet<String> {
    let has_group = |name: &str| namespaces.contains(&replication::namespace(name));
    let shipped = STATEFUL_FRAMEWORKS.into_iter();
    let shipped = shipped.filter(|name| registered.contains(*name) || has_group(name));
    let others = registered.iter().map(String::as_str);
    (shipped.chain(others.filter(|name| has_group(name))))
        .map(str::to_owned)
        .collect()
}

async fn replica_group(ctx: &ClusterClient, name: &str) -> anyhow::Result<Option<ReplicaGroup>> {
    Ok(GroupRegistry::new(&ctx.masters, name)?.read().await?)
}

/// Copies a framework's data directory from its leader, and waits for a takeover if it has replicas.
async fn copy_framework(ctx: &ClusterClient, name: &str, to: &Path) -> anyhow::Result<()> {
    let group = replica_group(ctx, name).await?;
    let can_take_over = group.is_some_and(|group| group.n_in_sync() > 1);
    let start = clock::now();
    loop {
        let Err(error) = download(ctx, name, to).await else {
            return Ok(std::fs::set_permissions(to, Permissions::from_mode(0o700))?);
        };
        if to.exists() {
            std::fs::remove_dir_all(to)?;
        }
        if !can_take_over || is_local(&error) || start.elapsed() > TAKEOVER_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn download(ctx: &ClusterClient, name: &str, to: &Path) -> anyhow::Result<()> {
    // A process at a default address may belong to any cluster, so only the masters are asked.
    let ctx = ClusterClient {
        is_named: true,
        ..ctx.clone()
    };
    let url = discover::framework(&ctx, PeerComponent::Framework, name, 0).await?;
    let health_url = format!("{url}/health");
    let method = http::Method::GET;
    let health =
        allotment_operator::http::request(PeerComponent::Framework, method, &health_url, None);
    let health = tokio::time::timeout(HEALTH_TIMEOUT, health).await;
    let health = health.with_context(|| format!("{url} does not respond"))??;
    // Only a standby names a leader.
    let health: serde_json::Value = health.json().unwrap_or_default();
    let leader = health["leader"].as_str().map_or(url, base_url);
    replication::download(&leader, Credentials::of_process()?, to).await?;
    Ok(crate::contents::verify_framework(to)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_framework_is_stateful_by_its_name_or_its_replica_group() {
        let registered = ["batch", "gpu-queue", "services"].map(str::to_owned).into();
        let groups = ["gpu-queue", "pools", "removed"].map(replication::namespace);
        let selected = Vec::from_iter(select_stateful(&registered, &groups.into()));
        assert_eq!(selected, ["batch", "gpu-queue", "pools"]);
    }
}
