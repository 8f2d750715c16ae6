//! Records issued certificates, and retires a CA once its holders have renewed.

use std::time::Duration;

use allotment_client::channel::endpoint;
use allotment_proto::allot;
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::masters_client::MastersClient;
use allotment_security::PrincipalKind;
use futures_util::future::join_all;
use tonic::Status;

use super::super::grpc::reply_mismatch;
use super::AccessService;
use super::failed_precondition;
use crate::access::oidc::SESSION;
use crate::access::rotation::{CertificateCensus, IssuedCertificate, PREFIX};
use crate::access::{AccessControl, NAMESPACE};
use crate::internal::core::{MasterReply, MasterRequest};

/// How long another master has to confirm the current CA.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

impl AccessService {
    /// Records a certificate that the signing CA of `access` has just issued.
    pub(super) async fn record_issued(
        &self,
        access: &AccessControl,
        (kind, name): &(PrincipalKind, String),
        machine: Option<&str>,
    ) {
        // Masters need no record: they are queried directly.
        let Some(authority) = access
            .authorities()
            .first()
            .filter(|_| *kind != PrincipalKind::Master && !name.starts_with(SESSION))
        else {
            return;
        };
        let issued = IssuedCertificate::new(*kind, name, machine, &authority.id);
        let mut recorded = self.store_record(access, issued.clone()).await;
        if !access.locked_out().is_empty() {
            let readmitted = self.core.update(|access| Ok(((), access.readmit(&issued))));
            recorded = recorded.and(readmitted.await);
        }
        // The token is spent by now, so the certificate is returned even without a record.
        if let Err(status) = recorded {
            tracing::warn!(
                name,
                reason = status.message(),
                "cannot record a certificate"
            );
        }
    }

    /// Stores the record of an issued certificate. Also deletes the principal's obsolete records:
    /// those of retired CAs, and the one that names no machine.
    async fn store_record(
        &self,
        access: &AccessControl,
        issued: IssuedCertificate,
    ) -> Result<(), Status> {
        let is_current = |old: &IssuedCertificate| {
            !old.machine.is_empty() && access.authorities().iter().any(|ca| ca.id == old.authority)
        };
        let existing = self
            .records(issued.without_machine().key())
            .await?
            .into_iter();
        let (current, obsolete): (Vec<_>, Vec<_>) = existing.partition(is_current);
        let issued = issued.bounded(&current);
        let operation = |key, value| allot::StoreOperation {
            key,
            value,
            ..allot::StoreOperation::default()
        };
        let obsolete = obsolete
            .iter()
            .map(IssuedCertificate::key)
            .filter(|key| *key != issued.key());
        let mut operations: Vec<_> = obsolete.map(|key| operation(key, None)).collect();
        operations.push(operation(issued.key(), Some(issued.authority.into())));
        let commit = allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations,
        };
        self.core
            .request(MasterRequest::StoreCommit(commit))
            .await
            .map(drop)
    }

    async fn records(&self, prefix: String) -> Result<Vec<IssuedCertificate>, Status> {
        let namespace = NAMESPACE.to_owned();
        let list = allot::StoreListRequest { namespace, prefix };
        let MasterReply::Entries(entries) =
            self.core.request(MasterRequest::StoreList(list)).await?
        else {
            return Err(reply_mismatch());
        };
        let entries = entries.iter();
        Ok(entries
            .filter_map(|(key, entry)| IssuedCertificate::parse(key, &entry.value))
            .collect())
    }

    /// The certificate data that a change needs: none, unless it retires a CA.
    pub(super) async fn census_for(&self, change: &Change) -> Result<CertificateCensus, Status> {
        match change {
            Change::Retire(_) | Change::ForceRetire(_) => self.census().await,
            _ => Ok(CertificateCensus::default()),
        }
    }

    /// The holders of old certificates, followed by the components that are locked out.
    pub(super) async fn holders(
        &self,
        access: &AccessControl,
    ) -> Result<Vec<allot::HolderView>, Status> {
        let mut holders = match access.authorities() {
            [] | [_] => Vec::new(),
            _ => access.holders(&self.census().await?),
        };
        holders.extend_from_slice(access.locked_out());
        Ok(holders)
    }

    /// Collects the issued certificates, the agents that use them, and the masters that have not
    /// renewed.
    async fn census(&self) -> Result<CertificateCensus, Status> {
        let MasterReply::Agents(agents) = self.core.request(MasterRequest::ListAgents).await?
        else {
            return Err(reply_mismatch());
        };
        let agents = agents.into_iter();
        Ok(CertificateCensus {
            issued: self.records(PREFIX.to_owned()).await?,
            agents: agents
                .filter_map(|agent| Some((agent.certificate?, agent.hostname)))
                .collect(),
            stale_masters: self.stale_masters().await,
        })
    }

    /// The other masters that do not confirm the current signing CA. A master renews its
    /// certificate as soon as it sees a new CA in the table.
    async fn stale_masters(&self) -> Vec<String> {
        let current = self.security.published().access.fingerprints();
        // This master comes first.
        let others = self
            .view
            .borrow()
            .masters
            .get(1..)
            .unwrap_or_default()
            .to_vec();
        let mut queries = Vec::new();
        for master in &others {
            queries.push(tokio::time::timeout(
                CONFIRM_TIMEOUT,
                self.signing_ca_of(master),
            ));
        }
        let answers = others.iter().zip(join_all(queries).await);
        let stale =
            answers.filter(|(_, ca)| ca.as_ref().ok().and_then(Option::as_ref) != current.first());
        stale.map(|(master, _)| master.clone()).collect()
    }

    async fn signing_ca_of(&self, master: &str) -> Option<String> {
        let url = format!("http://{master}");
        let endpoint = endpoint(&url, CONFIRM_TIMEOUT, CONFIRM_TIMEOUT).ok()?;
        let channel = self
            .security
            .certificates
            .connect(&endpoint, PrincipalKind::Master);
        let mut client = MastersClient::new(channel.await.ok()?);
        let answer = client.get_leader(allot::GetLeaderRequest::default()).await;
        answer.ok()?.into_inner().authorities.into_iter().next()
    }
}

/// Applies the part of a change that concerns the holders of certificates.
pub(super) fn prepare_ca_retirement(
    access: &mut AccessControl,
    change: &Change,
    census: &CertificateCensus,
) -> Result<(), Status> {
    let prepared = match change {
        Change::Retire(id) => access.prepare_retirement(id, false, census),
        Change::ForceRetire(id) => access.prepare_retirement(id, true, census),
        _ => Ok(()),
    };
    prepared.map_err(failed_precondition)
}
