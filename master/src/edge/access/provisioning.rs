//! The Provisioning service, which the controller of agent pools calls.

use allotment_proto::allot;
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::provisioning_server::Provisioning;
use allotment_proto::pools::{CERTIFICATE_PREFIX, SCOPE};
use allotment_security::{Kind, Object, Right};
use tonic::{Request, Response, Status};

use super::super::clock::now;
use super::super::grpc::mismatch;
use super::AccessService;
use super::failed_precondition;
use super::gate::Call;
use crate::access::NAMESPACE;
use crate::access::rotation::Issued;
use crate::core::{Reply, Request as Asked};

#[tonic::async_trait]
impl Provisioning for AccessService {
    async fn sync_pools(
        &self,
        request: Request<allot::SyncPoolsRequest>,
    ) -> Result<Response<allot::SyncPoolsResponse>, Status> {
        Call::of(&request).may(Right::Administer, Object::App(SCOPE))?;
        let asked = Asked::SyncPools(Box::new(request.into_inner()));
        let Reply::Pools(mut view) = self.core.ask(asked).await? else {
            return Err(mismatch());
        };
        view.masters.clone_from(&self.view.borrow().masters);
        Ok(Response::new(view))
    }

    async fn admit_machine(
        &self,
        request: Request<allot::AdmitMachineRequest>,
    ) -> Result<Response<allot::AdmitMachineResponse>, Status> {
        let call = Call::of(&request);
        let allot::AdmitMachineRequest { machine, seconds } = request.into_inner();
        call.about(format!("machine {machine:.100}"));
        call.may(Right::Administer, Object::App(SCOPE))?;
        self.core.open()?;
        if !self.security.published().access.is_secured() {
            return Ok(Response::new(allot::AdmitMachineResponse { token: None }));
        }
        let change = Change::MakeToken(allot::MakeToken::default());
        let (fresh, by) = (self.fresh(&change).await?, call.caller.to_string());
        let admitted = self.core.update(|access| {
            let admitted = access.admit_machine(&machine, seconds, &by, now(), fresh.clone());
            Ok((admitted.map_err(failed_precondition)?, true))
        });
        admitted.await?;
        let token = Some(self.token(&change, fresh.token));
        Ok(Response::new(allot::AdmitMachineResponse { token }))
    }

    async fn release_machines(
        &self,
        request: Request<allot::ReleaseMachinesRequest>,
    ) -> Result<Response<allot::ReleaseMachinesResponse>, Status> {
        let call = Call::of(&request);
        let machines = request.into_inner().machines;
        call.about(format!("machines {:.500}", machines.join(", ")));
        call.may(Right::Administer, Object::App(SCOPE))?;
        let released = self
            .core
            .update(|access| Ok(((), access.release_machines(&machines))));
        released.await?;
        if self.security.published().access.is_secured() && !machines.is_empty() {
            let forget = |machine: &String| {
                let name = format!("{CERTIFICATE_PREFIX}{machine}");
                allot::StoreOperation {
                    key: Issued::new(Kind::Agent, &name, None, "").key(),
                    ..allot::StoreOperation::default()
                }
            };
            let commit = allot::StoreCommitRequest {
                namespace: NAMESPACE.to_owned(),
                operations: machines.iter().map(forget).collect(),
            };
            self.core.ask(Asked::StoreCommit(commit)).await?;
        }
        Ok(Response::new(allot::ReleaseMachinesResponse {}))
    }
}
