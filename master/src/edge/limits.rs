//! The gRPC service for usage limits.

use allotment_proto::allot::limits_server::Limits;
use allotment_proto::allot::{
    GetLimitsRequest, SetMaxRunTimeRequest, SetUserLimitRequest, UsageLimits,
};
use allotment_security::Right;
use tonic::{Code, Request, Response, Status};

use super::access::gate::AuthenticatedCall;
use super::grpc::{CoreService, refusal_status, reply_mismatch};
use super::operator::parent_scope;
use crate::internal::core::{MasterRequest, MasterRequestError, StoredLimits};

impl CoreService {
    async fn stored_limits(&self) -> Result<StoredLimits, Status> {
        let reply = self.request(StoredLimits::read()).await?;
        StoredLimits::from_reply(&reply).ok_or_else(reply_mismatch)
    }

    /// Repeats the change while other changes get in between.
    async fn change_limits(
        &self,
        change: impl Fn(&mut StoredLimits) -> Result<MasterRequest, MasterRequestError>,
    ) -> Result<Response<UsageLimits>, Status> {
        loop {
            let mut stored = self.stored_limits().await?;
            let commit = change(&mut stored).map_err(refusal_status)?;
            match self.request(commit).await {
                Err(status) if status.code() == Code::Aborted => {}
                reply => return reply.map(|_| Response::new(stored.into_limits())),
            }
        }
    }
}

#[tonic::async_trait]
impl Limits for CoreService {
    async fn get_limits(
        &self,
        _: Request<GetLimitsRequest>,
    ) -> Result<Response<UsageLimits>, Status> {
        Ok(Response::new(self.stored_limits().await?.into_limits()))
    }

    async fn set_max_run_time(
        &self,
        request: Request<SetMaxRunTimeRequest>,
    ) -> Result<Response<UsageLimits>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("role {:.256}", request.role));
        call.may(Right::Operate, parent_scope(&request.role))?;
        self.change_limits(|limits| limits.set_max_run_time(&request))
            .await
    }

    async fn set_user_limit(
        &self,
        request: Request<SetUserLimitRequest>,
    ) -> Result<Response<UsageLimits>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("user {:.256}", request.user));
        self.change_limits(|limits| limits.set_user_limit(&request))
            .await
    }
}
