//! The gRPC service for usage limits.

use allotment_proto::allot::limits_server::Limits;
use allotment_proto::allot::{
    GetLimitsRequest, SetMaxRunTimeRequest, SetUserLimitRequest, UsageLimits,
};
use allotment_security::Right;
use tonic::{Request, Response, Status};

use super::access::gate::AuthenticatedCall;
use super::grpc::{CoreService, reply_mismatch};
use super::operator::parent_scope;
use crate::core::{MasterReply, MasterRequest};

impl CoreService {
    async fn limits_after(&self, request: MasterRequest) -> Result<Response<UsageLimits>, Status> {
        match self.request(request).await? {
            MasterReply::Limits(limits) => Ok(Response::new(limits)),
            _ => Err(reply_mismatch()),
        }
    }
}

#[tonic::async_trait]
impl Limits for CoreService {
    async fn get_limits(
        &self,
        _: Request<GetLimitsRequest>,
    ) -> Result<Response<UsageLimits>, Status> {
        self.limits_after(MasterRequest::GetLimits).await
    }

    async fn set_max_run_time(
        &self,
        request: Request<SetMaxRunTimeRequest>,
    ) -> Result<Response<UsageLimits>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("role {:.256}", request.role));
        call.may(Right::Operate, parent_scope(&request.role))?;
        self.limits_after(MasterRequest::SetMaxRunTime(request))
            .await
    }

    async fn set_user_limit(
        &self,
        request: Request<SetUserLimitRequest>,
    ) -> Result<Response<UsageLimits>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("user {:.256}", request.user));
        self.limits_after(MasterRequest::SetUserLimit(request))
            .await
    }
}
