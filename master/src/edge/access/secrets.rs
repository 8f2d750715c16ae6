//! The Secrets service. Values are encrypted before they enter the store, so neither the Raft log
//! nor a backup reveals them.

use allotment_proto::allot::secrets_server::Secrets;
use allotment_proto::allot::{
    DeleteSecretResponse, ListSecretsResponse, PutSecretRequest, SecretPath, SecretRecord,
    SecretValue, SecretView, StoreCommitRequest, StoreListRequest, StoreOperation,
};
use allotment_security::{Object, PrincipalKind, Right};
use bytes::Bytes;
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::super::clock::now;
use super::super::grpc::reply_mismatch;
use super::AccessService;
use super::failed_precondition;
use super::gate::AuthenticatedCall;
use crate::access::SECRETS_NAMESPACE;
use crate::internal::core::{MasterReply, MasterRequest};

/// The largest secret: it travels with each task that uses it.
const VALUE_MAX: usize = 64 * 1024;
const PATH_MAX: usize = 512;
/// The size limit for all secrets below one top-level path, so that one team cannot fill the store.
const TEAM_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The path with one leading slash.
pub(super) fn normalized(path: &str) -> Result<String, Status> {
    let relative = path.strip_prefix('/').unwrap_or(path);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-@+".contains(c);
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && part.chars().all(is_plain);
    if path.len() > PATH_MAX || !relative.split('/').all(is_name) {
        return Err(Status::invalid_argument(format!(
            "\"{path:.100}\" is not a valid secret path; use names of letters, digits and ._-@+ \
             separated by slashes, at most {PATH_MAX} bytes, such as /eng/db-password"
        )));
    }
    Ok(format!("/{relative}"))
}

/// The normalized path, if the caller may use the secret there.
fn permitted(call: &AuthenticatedCall, path: &str) -> Result<String, Status> {
    let path = normalized(path)?;
    call.set_audit_object(format!("secret {path}"));
    call.may(Right::Run, Object::App(&path))?;
    Ok(path)
}

pub(in crate::edge) fn sealed_name(path: &str) -> String {
    format!("secret{path}")
}

impl AccessService {
    /// The secrets whose paths start with `prefix`, with their stored sizes.
    pub(super) async fn secrets(&self, prefix: &str) -> Result<Vec<(SecretRecord, usize)>, Status> {
        let list_request = StoreListRequest {
            namespace: SECRETS_NAMESPACE.to_owned(),
            prefix: prefix.to_owned(),
        };
        let MasterReply::Entries(entries) = self
            .core
            .request(MasterRequest::StoreList(list_request))
            .await?
        else {
            return Err(reply_mismatch());
        };
        let records = entries.into_iter().map(|(path, entry)| {
            let size = path.len() + entry.value.len();
            let record = SecretRecord::decode(entry.value)
                .map_err(|error| Status::data_loss(format!("secret {path} is corrupt: {error}")))?;
            Ok((record, size))
        });
        records.collect()
    }

    async fn secret(&self, path: &str) -> Result<SecretRecord, Status> {
        let first = self.secrets(path).await?.into_iter().next();
        let found = first.filter(|(record, _)| record.view.path == path);
        found.map(|(record, _)| record).ok_or_else(|| {
            Status::not_found(format!("secret {path} not found; see `allot secret list`"))
        })
    }

    /// The value at a normalized path. The caller checks the permission.
    pub(in crate::edge) async fn reveal(&self, path: &str) -> Result<Bytes, Status> {
        let record = self.secret(path).await?;
        let seal = self.keys.seal().ok();
        let value = seal.and_then(|seal| seal.open(&sealed_name(path), &record.sealed));
        let value = value.ok_or_else(|| {
            Status::failed_precondition(format!(
                "secret {path} cannot be decrypted with the masters' `secret` file; restore the \
                 file that they had when it was stored, as `allot status` describes"
            ))
        })?;
        Ok(value.into())
    }

    async fn store_secret(&self, path: String, value: Option<Bytes>) -> Result<(), Status> {
        let operation = StoreOperation {
            key: path,
            value,
            ..StoreOperation::default()
        };
        let commit = StoreCommitRequest {
            namespace: SECRETS_NAMESPACE.to_owned(),
            operations: vec![operation],
        };
        self.core
            .request(MasterRequest::StoreCommit(commit))
            .await
            .map(drop)
    }

    async fn check_size_limit(&self, path: &str, size: usize) -> Result<(), Status> {
        let top = format!("/{}/", path.split('/').nth(1).unwrap_or_default());
        let others = self.secrets(&top).await?.into_iter();
        let others = others.filter(|(record, _)| record.view.path != path);
        let total = size + others.map(|(_, size)| size).sum::<usize>();
        if total > TEAM_BYTES_MAX {
            return Err(Status::resource_exhausted(format!(
                "the secrets below {top} would take {total} bytes, and the limit is \
                 {TEAM_BYTES_MAX}; delete some with `allot secret rm`"
            )));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Secrets for AccessService {
    async fn put(
        &self,
        request: Request<PutSecretRequest>,
    ) -> Result<Response<SecretView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let PutSecretRequest { path, value } = request.into_inner();
        let path = permitted(&call, &path)?;
        if value.len() > VALUE_MAX {
            return Err(Status::invalid_argument(format!(
                "the secret has {} bytes, and the limit is {VALUE_MAX}; store a key for the data \
                 instead",
                value.len()
            )));
        }
        // Instances that have this value must not become stale.
        if self.reveal(&path).await.is_ok_and(|stored| stored == value) {
            return Ok(Response::new(self.secret(&path).await?.view));
        }
        self.check_size_limit(&path, value.len()).await?;
        // Setting a value again is how an unsecured cluster recovers from a lost secret.
        if self.secret(&path).await.is_err() {
            self.check_secret().await.map_err(failed_precondition)?;
        }
        let seal = self.seal_for_writing().await;
        let seal = seal.map_err(failed_precondition)?;
        let sealed = seal.close(&sealed_name(&path), &value);
        let view = SecretView {
            path: path.clone(),
            size_bytes: value.len() as u64,
            changed_at: now().as_secs_f64(),
            changed_by: call.caller.to_string(),
        };
        let record = SecretRecord {
            view: view.clone(),
            sealed: sealed
                .map_err(|error| Status::internal(error.to_string()))?
                .into(),
        };
        self.store_secret(path, Some(record.encode_to_vec().into()))
            .await?;
        Ok(Response::new(view))
    }

    async fn get(&self, request: Request<SecretPath>) -> Result<Response<SecretValue>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        // Frameworks read a secret at every launch, which follows from an audited deployment.
        if call.caller.kind() != Some(PrincipalKind::Program) {
            call.audit();
        }
        let path = permitted(&call, &request.into_inner().path)?;
        let value = self.reveal(&path).await?;
        Ok(Response::new(SecretValue { value }))
    }

    async fn list(
        &self,
        request: Request<SecretPath>,
    ) -> Result<Response<ListSecretsResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let prefix = match request.get_ref().path.trim_end_matches('/') {
            "" => String::new(),
            path => normalized(path)?,
        };
        let all = self.secrets(&prefix).await?.into_iter();
        let secrets = all.map(|(record, _)| record.view).filter(|secret| {
            let rest = &secret.path[prefix.len()..];
            (rest.is_empty() || rest.starts_with('/'))
                && call.caller.can(Right::View, Object::App(&secret.path))
        });
        let secrets = secrets.collect();
        Ok(Response::new(ListSecretsResponse { secrets }))
    }

    async fn delete(
        &self,
        request: Request<SecretPath>,
    ) -> Result<Response<DeleteSecretResponse>, Status> {
        let path = permitted(
            &AuthenticatedCall::from_request(&request),
            &request.get_ref().path,
        )?;
        self.secret(&path).await?;
        self.store_secret(path, None).await?;
        Ok(Response::new(DeleteSecretResponse {}))
    }
}
