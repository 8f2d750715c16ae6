//! The Provisioning service, which the controller of agent pools calls.

use allotment_proto::allot;
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::provisioning_server::Provisioning;
use allotment_proto::pools::{CERTIFICATE_PREFIX, SCOPE};
use allotment_security::{Object, PrincipalKind, Right};
use tonic::{Request, Response, Status};

use super::super::clock::now;
use super::super::grpc::reply_mismatch;
use super::AccessService;
use super::failed_precondition;
use super::gate::AuthenticatedCall;
use crate::access::NAMESPACE;
use crate::access::rotation::IssuedCertificate;
use crate::internal::core::{MasterReply, MasterRequest};

#[tonic::async_trait]
impl Provisioning for AccessService {
    async fn sync_pools(
        &self,
        request: Request<allot::SyncPoolsRequest>,
    ) -> Result<Response<allot::SyncPoolsResponse>, Status> {
        AuthenticatedCall::from_request(&request).may(Right::Administer, Object::App(SCOPE))?;
        let core_request = MasterRequest::SyncPools(Box::new(request.into_inner()));
        let MasterReply::Pools(mut view) = self.core.request(core_request).await? else {
            return Err(reply_mismatch());
        };
        view.masters.clone_from(&self.view.borrow().masters);
        Ok(Response::new(view))
    }

    async fn admit_machine(
        &self,
        request: Request<allot::AdmitMachineRequest>,
    ) -> Result<Response<allot::AdmitMachineResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let allot::AdmitMachineRequest { machine, seconds } = request.into_inner();
        call.set_audit_object(format!("machine {machine:.100}"));
        call.may(Right::Administer, Object::App(SCOPE))?;
        self.core.ensure_leader()?;
        if !self.security.published().access.is_secured() {
            return Ok(Response::new(allot::AdmitMachineResponse { token: None }));
        }
        let change = Change::MakeToken(allot::MakeToken::default());
        let (inputs, by) = (self.change_inputs(&change).await?, call.caller.to_string());
        let admitted = self.core.update(|access| {
            let admitted = access.admit_machine(&machine, seconds, &by, now(), inputs.clone());
            Ok((admitted.map_err(failed_precondition)?, true))
        });
        admitted.await?;
        let token = Some(self.token(&change, inputs.token));
        Ok(Response::new(allot::AdmitMachineResponse { token }))
    }

    async fn release_machines(
        &self,
        request: Request<allot::ReleaseMachinesRequest>,
    ) -> Result<Response<allot::ReleaseMachinesResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let machines = request.into_inner().machines;
        call.set_audit_object(format!("machines {:.500}", machines.join(", ")));
        call.may(Right::Administer, Object::App(SCOPE))?;
        let released = self
            .core
            .update(|access| Ok(((), access.release_machines(&machines))));
        released.await?;
        if self.security.published().access.is_secured() && !machines.is_empty() {
            let forget = |machine: &String| {
                let name = format!("{CERTIFICATE_PREFIX}{machine}");
                allot::StoreOperation {
                    key: IssuedCertificate::new(PrincipalKind::Agent, &name, None, "").key(),
                    ..allot::StoreOperation::default()
                }
            };
            let commit = allot::StoreCommitRequest {
                namespace: NAMESPACE.to_owned(),
                operations: machines.iter().map(forget).collect(),
            };
            self.core
                .request(MasterRequest::StoreCommit(commit))
                .await?;
        }
        Ok(Response::new(allot::ReleaseMachinesResponse {}))
    }
}
