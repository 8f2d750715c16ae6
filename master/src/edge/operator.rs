//! The operator gRPC service, with its permission checks.
//!
//! Lists contain only what the caller may view. An operation on a task or a framework requires a
//! permission in its role. An operation on a role requires a permission in the parent role, so that
//! callers cannot enlarge their own share.

use std::sync::Arc;

use allotment_proto::allot::operator_server::Operator;
use allotment_proto::{allot, mesos};
use allotment_security::internal::{is_of_a_user, is_of_named_function};
use allotment_security::teams::{TaskScope, app_of_task};
use allotment_security::{Object, PrincipalKind, Right};
use allotment_types::AgentId;
use futures_util::StreamExt as _;
use tonic::{Request as GrpcRequest, Response, Status};

use super::access::gate::{AuthenticatedCall, denied};
use super::driver::CoreLoopEvent;
use super::grpc::{BoxStream, CoreService, reply_mismatch, stopping};
use super::outbox::{OutboxLimits, outbox};
use crate::internal::core::{MasterReply, MasterRequest};

/// Whether the caller may view at least one of these roles.
fn can_view_any_role<'a>(
    call: &AuthenticatedCall,
    mut roles: impl Iterator<Item = &'a String>,
) -> bool {
    roles.any(|role| call.caller.can(Right::View, Object::Role(role)))
}

fn can_view_task(call: &AuthenticatedCall, task: &allot::TaskView) -> bool {
    let owner = task.owner.as_deref();
    (call.caller).can_access_task(Right::View, &task.id, &task.role, owner)
}

/// The parent role, whose operators control the shares of its children.
pub(super) fn parent_scope(role: &str) -> Object<'_> {
    let parent = role.rsplit_once('/').map(|(parent, _)| parent);
    parent.map_or(Object::Cluster, Object::Role)
}

/// The role that a resource is reserved for.
pub(super) fn reserved_for(resource: &mesos::Resource) -> &str {
    let innermost = resource.reservations.last().and_then(|r| r.role.as_deref());
    innermost.unwrap_or_else(|| resource.role())
}

impl CoreService {
    async fn change_agent(
        &self,
        request: MasterRequest,
    ) -> Result<Response<allot::AgentView>, Status> {
        match self.request(request).await? {
            MasterReply::Agent(agent) => Ok(Response::new(*agent)),
            _ => Err(reply_mismatch()),
        }
    }

    async fn frameworks(&self) -> Result<Vec<allot::FrameworkView>, Status> {
        match self.request(MasterRequest::ListFrameworks).await? {
            MasterReply::Frameworks(frameworks) => Ok(frameworks),
            _ => Err(reply_mismatch()),
        }
    }

    async fn tasks(&self, query: allot::ListTasksRequest) -> Result<Vec<allot::TaskView>, Status> {
        match self.request(MasterRequest::ListTasks(query)).await? {
            MasterReply::Tasks(tasks) => Ok(tasks),
            _ => Err(reply_mismatch()),
        }
    }

    /// The user to whom a task belongs, unless that is its team. `stated` is the owner that its
    /// framework has named, or `None` for a forgotten task, whose user then has an empty name.
    pub(super) fn user_of_task(
        &self,
        id: &str,
        stated: Option<Option<String>>,
        principal: Option<&str>,
    ) -> Option<String> {
        if is_of_named_function(id) {
            return None;
        }
        let is_forgotten = stated.is_none() && is_of_a_user(id);
        let is_user = |name: &&str| {
            // The users of an identity provider are not in the table.
            let known = self.table.borrow().access.by_name(name);
            known.is_none_or(|it| it.kind() == Some(PrincipalKind::User))
        };
        let named = stated.flatten().or_else(|| is_forgotten.then(String::new));
        named.or_else(|| principal.filter(is_user).map(str::to_owned))
    }

    /// Requires the permission to stop every matching task.
    async fn may_kill(
        &self,
        call: &AuthenticatedCall,
        kill: &allot::KillTaskRequest,
    ) -> Result<(), Status> {
        call.set_audit_object(format!("task {}", kill.task_id));
        if call.caller.can(Right::Operate, Object::Cluster) {
            return Ok(());
        }
        let query = allot::ListTasksRequest {
            framework_id: kill.framework_id.clone(),
            task_id: Some(kill.task_id.clone()),
            ..allot::ListTasksRequest::default()
        };
        let tasks = self.tasks(query).await?;
        if tasks.is_empty() {
            return Err(Status::not_found(format!(
                "active task {:.200} not found; see `allot task list`",
                kill.task_id
            )));
        }
        let frameworks = self.frameworks().await?;
        for task in tasks {
            let app = app_of_task(&task.id);
            let framework = frameworks.iter().find(|it| it.id == task.framework_id);
            let principal = framework.and_then(|it| it.principal.as_deref());
            let owner = self.user_of_task(&task.id, Some(task.owner), principal);
            let scope = TaskScope {
                role: Some(&task.role),
                app: app.as_deref(),
                owner: owner.as_deref(),
            };
            let is_own_framework = principal.is_some() && principal == call.caller.name();
            if !is_own_framework {
                call.caller.may_access(Right::Run, scope).map_err(denied)?;
            }
        }
        Ok(())
    }

    /// Checks that a caller who can view only part of the cluster may see this explanation.
    async fn may_view_explanation(
        &self,
        call: &AuthenticatedCall,
        explanation: &allot::WhyResponse,
    ) -> Result<(), Status> {
        if call.caller.can(Right::View, Object::Cluster) || explanation.kind == "agent" {
            return Ok(());
        }
        let query = allot::ListTasksRequest {
            task_id: Some(explanation.id.clone()),
            ended: true,
            ..allot::ListTasksRequest::default()
        };
        let is_visible = match explanation.kind.as_str() {
            "role" => can_view_any_role(call, std::iter::once(&explanation.id)),
            "framework" => {
                let frameworks = self.frameworks().await?;
                frameworks
                    .iter()
                    .any(|f| f.id == explanation.id && can_view_any_role(call, f.roles.iter()))
            }
            "task" => {
                let tasks = self.tasks(query).await?;
                tasks.iter().any(|task| can_view_task(call, task))
            }
            _ => false,
        };
        if is_visible {
            return Ok(());
        }
        call.may(Right::View, Object::Cluster)
    }
}

#[tonic::async_trait]
impl Operator for CoreService {
    async fn get_cluster(
        &self,
        _: GrpcRequest<allot::GetClusterRequest>,
    ) -> Result<Response<allot::ClusterView>, Status> {
        match self.request(MasterRequest::GetCluster).await? {
            MasterReply::Cluster(view) => Ok(Response::new(view)),
            _ => Err(reply_mismatch()),
        }
    }

    async fn list_agents(
        &self,
        _: GrpcRequest<allot::ListAgentsRequest>,
    ) -> Result<Response<allot::ListAgentsResponse>, Status> {
        match self.request(MasterRequest::ListAgents).await? {
            MasterReply::Agents(agents) => Ok(Response::new(allot::ListAgentsResponse { agents })),
            _ => Err(reply_mismatch()),
        }
    }

    async fn get_agent(
        &self,
        request: GrpcRequest<allot::GetAgentRequest>,
    ) -> Result<Response<allot::AgentView>, Status> {
        let id = AgentId::parse(&request.into_inner().agent_id)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        match self.request(MasterRequest::GetAgent(id)).await? {
            MasterReply::Agent(agent) => Ok(Response::new(*agent)),
            _ => Err(reply_mismatch()),
        }
    }

    async fn list_frameworks(
        &self,
        _: GrpcRequest<allot::ListFrameworksRequest>,
    ) -> Result<Response<allot::ListFrameworksResponse>, Status> {
        // Unfiltered, because users must be able to find the frameworks that they may use.
        let frameworks = self.frameworks().await?;
        Ok(Response::new(allot::ListFrameworksResponse { frameworks }))
    }

    async fn list_tasks(
        &self,
        request: GrpcRequest<allot::ListTasksRequest>,
    ) -> Result<Response<allot::ListTasksResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let mut tasks = self.tasks(request.into_inner()).await?;
        tasks.retain(|task| can_view_task(&call, task));
        Ok(Response::new(allot::ListTasksResponse { tasks }))
    }

    async fn get_usage(
        &self,
        request: GrpcRequest<allot::GetUsageRequest>,
    ) -> Result<Response<allot::UsageView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        if let Some(role) = &request.role {
            call.may(Right::View, Object::Role(role))?;
        }
        let MasterReply::Usage(selection) = self.request(MasterRequest::GetUsage(request)).await?
        else {
            return Err(reply_mismatch());
        };
        let is_visible = move |role: &str| call.caller.can(Right::View, Object::Role(role));
        let view = tokio::task::spawn_blocking(|| selection.summarize(is_visible)).await;
        view.map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }

    async fn list_roles(
        &self,
        request: GrpcRequest<allot::ListRolesRequest>,
    ) -> Result<Response<allot::ListRolesResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        match self.request(MasterRequest::ListRoles).await? {
            MasterReply::Roles(mut roles) => {
                roles.retain(|role| can_view_any_role(&call, std::iter::once(&role.name)));
                Ok(Response::new(allot::ListRolesResponse { roles }))
            }
            _ => Err(reply_mismatch()),
        }
    }

    async fn kill_task(
        &self,
        request: GrpcRequest<allot::KillTaskRequest>,
    ) -> Result<Response<allot::KillTaskResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        self.may_kill(&call, &request).await?;
        self.request(MasterRequest::KillTask(request)).await?;
        Ok(Response::new(allot::KillTaskResponse {}))
    }

    async fn remove_framework(
        &self,
        request: GrpcRequest<allot::RemoveFrameworkRequest>,
    ) -> Result<Response<allot::RemoveFrameworkResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        let id = &request.framework_id;
        call.set_audit_object(format!("framework {id}"));
        if !call.caller.can(Right::Operate, Object::Cluster) {
            let mut matching = self.frameworks().await?;
            matching.retain(|f| f.id == *id || f.name == *id);
            if matching.is_empty() {
                return Err(Status::not_found(format!(
                    "no framework has the full id or name {id:.200}; see `allot framework list`"
                )));
            }
            for framework in matching {
                let principal = framework.principal.as_deref();
                let is_of_user = self.user_of_task("", Some(None), principal).is_some();
                let right = if is_of_user {
                    Right::Operate
                } else {
                    Right::Run
                };
                let (caller, roles) = (&call.caller, &framework.roles);
                let may_remove = principal == caller.name()
                    || caller.can(right, Object::Cluster)
                    || !roles.is_empty()
                        && roles.iter().all(|it| caller.can(right, Object::Role(it)));
                if !may_remove {
                    return Err(Status::permission_denied(format!(
                        "{caller} lacks the permission `{}` in the roles of framework {}; ask its \
                         owner or an operator",
                        right.as_str(),
                        framework.name
                    )));
                }
            }
        }
        self.request(MasterRequest::RemoveFramework(request))
            .await?;
        Ok(Response::new(allot::RemoveFrameworkResponse {}))
    }

    async fn remove_agent(
        &self,
        request: GrpcRequest<allot::RemoveAgentRequest>,
    ) -> Result<Response<allot::RemoveAgentResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("agent {}", request.agent));
        self.request(MasterRequest::RemoveAgent(request)).await?;
        Ok(Response::new(allot::RemoveAgentResponse {}))
    }

    async fn set_weight(
        &self,
        request: GrpcRequest<allot::SetWeightRequest>,
    ) -> Result<Response<allot::RoleView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("role {}", request.role));
        call.may(Right::Operate, parent_scope(&request.role))?;
        match self.request(MasterRequest::SetWeight(request)).await? {
            MasterReply::Role(role) => Ok(Response::new(*role)),
            _ => Err(reply_mismatch()),
        }
    }

    async fn get_demand(
        &self,
        request: GrpcRequest<allot::GetDemandRequest>,
    ) -> Result<Response<allot::DemandView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let MasterReply::Demand(mut view) = self.request(MasterRequest::GetDemand).await? else {
            return Err(reply_mismatch());
        };
        view.waiting
            .retain(|waiting| call.caller.can(Right::View, Object::Role(&waiting.role)));
        Ok(Response::new(view))
    }

    async fn set_preemption(
        &self,
        request: GrpcRequest<allot::SetPreemptionRequest>,
    ) -> Result<Response<allot::DemandView>, Status> {
        match self
            .request(MasterRequest::SetPreemption(request.into_inner()))
            .await?
        {
            MasterReply::Demand(view) => Ok(Response::new(view)),
            _ => Err(reply_mismatch()),
        }
    }

    async fn set_quota(
        &self,
        request: GrpcRequest<allot::SetQuotaRequest>,
    ) -> Result<Response<allot::SetQuotaResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("role {}", request.role));
        call.may(Right::Operate, parent_scope(&request.role))?;
        match self.request(MasterRequest::SetQuota(request)).await? {
            MasterReply::Quota(set) => Ok(Response::new(*set)),
            _ => Err(reply_mismatch()),
        }
    }

    async fn set_agent(
        &self,
        request: GrpcRequest<allot::SetAgentRequest>,
    ) -> Result<Response<allot::AgentView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("agent {}", request.agent));
        self.change_agent(MasterRequest::SetAgent(request)).await
    }

    async fn set_maintenance(
        &self,
        request: GrpcRequest<allot::SetMaintenanceRequest>,
    ) -> Result<Response<allot::AgentView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        call.set_audit_object(format!("agent {}", request.agent));
        self.change_agent(MasterRequest::SetMaintenance(request))
            .await
    }

    async fn reserve(
        &self,
        request: GrpcRequest<allot::ReserveRequest>,
    ) -> Result<Response<allot::AgentView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        for resource in &request.resources {
            call.may(Right::Operate, parent_scope(reserved_for(resource)))?;
        }
        self.change_agent(MasterRequest::Reserve(request)).await
    }

    async fn unreserve(
        &self,
        request: GrpcRequest<allot::ReserveRequest>,
    ) -> Result<Response<allot::AgentView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        for resource in &request.resources {
            call.may(Right::Operate, parent_scope(reserved_for(resource)))?;
        }
        self.change_agent(MasterRequest::Unreserve(request)).await
    }

    async fn why(
        &self,
        request: GrpcRequest<allot::WhyRequest>,
    ) -> Result<Response<allot::WhyResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        match self
            .request(MasterRequest::Why(request.into_inner()))
            .await?
        {
            MasterReply::Why(explanation) => {
                self.may_view_explanation(&call, &explanation).await?;
                Ok(Response::new(explanation))
            }
            _ => Err(reply_mismatch()),
        }
    }

    async fn get_network(
        &self,
        request: GrpcRequest<allot::GetNetworkRequest>,
    ) -> Result<Response<allot::NetworkView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let MasterReply::Network(mut view) = self
            .request(MasterRequest::GetNetwork(request.into_inner()))
            .await?
        else {
            return Err(reply_mismatch());
        };
        let can_view = |task: &str, role: &str, owner: Option<&str>| {
            call.caller.can_access_task(Right::View, task, role, owner)
        };
        view.services
            .retain(|service| can_view(&service.task_id, &service.role, None));
        for service in &mut view.services {
            service
                .endpoints
                .retain(|e| can_view(&e.task_id, &e.role, e.owner.as_deref()));
        }
        view.problems
            .retain(|p| p.role.is_none() || can_view(p.task_id(), p.role(), None));
        Ok(Response::new(*view))
    }

    type EventsStream = BoxStream<allot::ClusterEvent>;

    async fn events(
        &self,
        request: GrpcRequest<allot::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        self.ensure_leader()?;
        let call = AuthenticatedCall::from_request(&request);
        call.may(Right::View, Object::Cluster)?;
        let (outbox, outgoing, _) = outbox(OutboxLimits::WATCHER);
        let watch = CoreLoopEvent::Watch(request.into_inner(), outbox);
        self.events.send(watch).await.map_err(|_| stopping())?;
        let events = outgoing.map(|event| event.map(Arc::unwrap_or_clone));
        Ok(Response::new(Box::pin(events)))
    }
}
