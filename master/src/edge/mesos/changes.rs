//! The calls of the operator API that change something, with the permissions of the native API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_client::mesos::{Failure, process};
use allotment_proto::allot::operator_server::Operator as _;
use allotment_proto::master::{self, call, call::Type};
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_proto::mesos::{quota, value};
use allotment_proto::{allot, convert, mesos};
use allotment_security::{Object, Right};
use allotment_types::AgentId;
use http::StatusCode;
use tonic::{Code, Status};

use super::super::access::gate::AuthenticatedCall;
use super::super::operator::{parent_scope, reserved_for};
use super::{MesosApi, failure, messages};
use crate::internal::core::{MasterRequest, MesosOperatorCommand};

/// Applies a change, and returns Mesos' status code for its success.
pub(super) async fn apply(
    api: &MesosApi,
    caller: &Arc<AuthenticatedCall>,
    call: master::Call,
) -> Result<StatusCode, Failure> {
    let kind = call.r#type();
    let missing = || Failure::missing(&kind.as_str_name().to_ascii_lowercase());
    let audit = OperatorCallAudit { caller, kind };
    caller.audit();
    let command = match kind {
        Type::SetLoggingLevel => {
            let set = call.set_logging_level.ok_or_else(missing)?;
            audit.authorize_cluster(format!("level {}", set.level))?;
            return process::set_logging_level(set.level, set.duration).map(|()| StatusCode::OK);
        }
        Type::Teardown => {
            let framework_id = call.teardown.ok_or_else(missing)?.framework_id.value;
            audit.set_object(format!("framework {framework_id}"));
            let mut request = tonic::Request::new(allot::RemoveFrameworkRequest { framework_id });
            request.extensions_mut().insert(Arc::clone(caller));
            api.core()
                .remove_framework(request)
                .await
                .map_err(failure)?;
            return Ok(StatusCode::OK);
        }
        Type::UpdateWeights => weights_command(audit, call.update_weights.ok_or_else(missing)?)?,
        Type::UpdateQuota => {
            let update = call.update_quota.ok_or_else(missing)?;
            quotas_command(audit, update.force, update.quota_configs)?
        }
        Type::SetQuota => {
            set_quota(
                api,
                audit,
                call.set_quota.ok_or_else(missing)?.quota_request,
            )
            .await?
        }
        Type::RemoveQuota => {
            remove_quota(api, audit, call.remove_quota.ok_or_else(missing)?.role).await?
        }
        Type::ReserveResources
        | Type::UnreserveResources
        | Type::CreateVolumes
        | Type::DestroyVolumes
        | Type::GrowVolume
        | Type::ShrinkVolume => {
            let (agent, operation) = to_offer_operation(call).ok_or_else(missing)?;
            let agent = agent.ok_or_else(|| Failure::missing("agent_id"))?;
            audit.set_object(format!("agent {}", agent.value));
            may_convert(caller, &operation)?;
            MesosOperatorCommand::Convert(agent_id(&agent)?, Box::new(operation))
        }
        Type::UpdateMaintenanceSchedule => {
            let schedule = call
                .update_maintenance_schedule
                .ok_or_else(missing)?
                .schedule;
            audit.authorize_cluster(describe_machines(
                schedule.windows.iter().flat_map(|w| &w.machine_ids),
            ))?;
            MesosOperatorCommand::SetSchedule(schedule.windows)
        }
        Type::StartMaintenance => {
            let down = call.start_maintenance.ok_or_else(missing)?.machines;
            audit.authorize_cluster(describe_machines(down.iter()))?;
            MesosOperatorCommand::StartMaintenance(down)
        }
        Type::StopMaintenance => {
            let up = call.stop_maintenance.ok_or_else(missing)?.machines;
            audit.authorize_cluster(describe_machines(up.iter()))?;
            MesosOperatorCommand::StopMaintenance(up)
        }
        Type::DrainAgent => {
            let drain = call.drain_agent.ok_or_else(missing)?;
            MesosOperatorCommand::Drain {
                agent: audit.authorize_agent(&drain.agent_id)?,
                grace_max: drain.max_grace_period.map(parse_grace_period).transpose()?,
                mark_gone: drain.mark_gone(),
            }
        }
        Type::DeactivateAgent => MesosOperatorCommand::Deactivate(
            audit.authorize_agent(&call.deactivate_agent.ok_or_else(missing)?.agent_id)?,
        ),
        Type::ReactivateAgent => MesosOperatorCommand::Reactivate(
            audit.authorize_agent(&call.reactivate_agent.ok_or_else(missing)?.agent_id)?,
        ),
        Type::MarkAgentGone => MesosOperatorCommand::MarkGone(
            audit.authorize_agent(&call.mark_agent_gone.ok_or_else(missing)?.agent_id)?,
        ),
        _ => {
            let message = "field `type` is not a call of Mesos 1.11";
            return Err(Failure::new(StatusCode::NOT_IMPLEMENTED, message));
        }
    };
    let success = match command {
        MesosOperatorCommand::Convert(..) => StatusCode::ACCEPTED,
        _ => StatusCode::OK,
    };
    let applied = api.core().request(MasterRequest::Command(command)).await;
    applied
        .map(|_| success)
        .map_err(|status| rejection(kind, status))
}

/// Converts an error of the core, using Mesos' status code for the calls where it differs from the
/// default mapping.
fn rejection(kind: Type, status: Status) -> Failure {
    let is_not_found = status.code() == Code::NotFound;
    let mut failure = failure(status);
    match kind {
        Type::MarkAgentGone if is_not_found => failure.status = StatusCode::NOT_FOUND,
        Type::UpdateQuota | Type::RemoveQuota | Type::ReactivateAgent
            if failure.status == StatusCode::CONFLICT =>
        {
            failure.status = StatusCode::BAD_REQUEST;
        }
        _ => {}
    }
    failure
}

/// Records a call's object for the audit log, which otherwise has only the path.
#[derive(Clone, Copy)]
struct OperatorCallAudit<'a> {
    caller: &'a AuthenticatedCall,
    kind: Type,
}

impl OperatorCallAudit<'_> {
    fn set_object(self, object: String) {
        self.caller
            .set_audit_object(format!("{} {object}", self.kind.as_str_name()));
    }

    fn authorize_cluster(self, object: String) -> Result<(), Failure> {
        self.set_object(object);
        Ok(self.caller.may(Right::Operate, Object::Cluster)?)
    }

    fn authorize_agent(self, id: &mesos::AgentId) -> Result<AgentId, Failure> {
        self.authorize_cluster(format!("agent {}", id.value))?;
        agent_id(id)
    }

    /// A role's share is set in its parent role, so the permission is checked there.
    fn authorize_roles<'a>(self, roles: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
        let roles: Vec<&str> = roles.collect();
        self.set_object(format!("role {}", roles.join(",")));
        self.caller.may(Right::Operate, Object::Something)?;
        let may = |role| self.caller.may(Right::Operate, parent_scope(role));
        Ok(roles.into_iter().try_for_each(may)?)
    }
}

fn agent_id(id: &mesos::AgentId) -> Result<AgentId, Failure> {
    AgentId::try_from(id)
        .map_err(|error| Failure::bad_request(format!("field `agent_id`: {error}")))
}

fn describe_machines<'a>(machines: impl Iterator<Item = &'a mesos::MachineId>) -> String {
    let name =
        |machine: &'a mesos::MachineId| machine.hostname.as_deref().unwrap_or_else(|| machine.ip());
    format!(
        "machines {}",
        machines.take(100).map(name).collect::<Vec<_>>().join(",")
    )
}

fn parse_grace_period(wire: master::Duration) -> Result<Duration, Failure> {
    match (u64::try_from(wire.seconds()), u32::try_from(wire.nanos())) {
        (Ok(seconds), Ok(nanos)) => Ok(Duration::new(seconds, nanos)),
        _ => Err(Failure::bad_request(
            "field `drain_agent.max_grace_period` must not be negative",
        )),
    }
}

fn weights_command(
    audit: OperatorCallAudit<'_>,
    update: call::UpdateWeights,
) -> Result<MesosOperatorCommand, Failure> {
    let request = |info: mesos::WeightInfo| allot::SetWeightRequest {
        role: info.role().trim().to_owned(),
        weight: info.weight,
    };
    let requests: Vec<_> = update.weight_infos.into_iter().map(request).collect();
    audit.authorize_roles(requests.iter().map(|request| request.role.as_str()))?;
    Ok(MesosOperatorCommand::SetWeights(requests))
}

fn quotas_command(
    audit: OperatorCallAudit<'_>,
    force: Option<bool>,
    configs: Vec<quota::QuotaConfig>,
) -> Result<MesosOperatorCommand, Failure> {
    audit.authorize_roles(configs.iter().map(|config| config.role.as_str()))?;
    let views = |amounts: BTreeMap<String, value::Scalar>| {
        let view = |(name, amount): (String, value::Scalar)| allot::ScalarView {
            name,
            value: amount.value,
            lot: None,
        };
        amounts.into_iter().map(view).collect()
    };
    let request = |config: quota::QuotaConfig| allot::SetQuotaRequest {
        role: config.role,
        guarantees: views(config.guarantees),
        limits: views(config.limits),
        force,
    };
    Ok(MesosOperatorCommand::SetQuotas(
        configs.into_iter().map(request).collect(),
    ))
}

async fn has_quota(
    api: &MesosApi,
    caller: &AuthenticatedCall,
    role: &str,
) -> Result<bool, Failure> {
    let roles = api.roles(caller).await?;
    Ok(roles
        .iter()
        .any(|view| view.name == role && messages::has_quota(view)))
}

/// SET_QUOTA: the guarantee is also the limit, and an existing quota is not replaced.
async fn set_quota(
    api: &MesosApi,
    audit: OperatorCallAudit<'_>,
    request: quota::QuotaRequest,
) -> Result<MesosOperatorCommand, Failure> {
    let role = request
        .role
        .ok_or_else(|| Failure::missing("quota_request.role"))?;
    let invalid = |problem: String| {
        Failure::bad_request(format!("field `quota_request.guarantee`: {problem}"))
    };
    if request.guarantee.is_empty() || request.guarantee.iter().any(|r| r.scalar.is_none()) {
        return Err(invalid(
            "list at least one resource, and only scalars".to_owned(),
        ));
    }
    let amounts =
        convert::amounts_from_wire(&request.guarantee).map_err(|e| invalid(e.to_string()))?;
    let amounts = amounts.into_iter().map(|(name, amount)| {
        let value = amount.as_f64();
        (name.as_str().to_owned(), value::Scalar { value })
    });
    let guarantees: BTreeMap<_, _> = amounts.collect();
    let names: BTreeSet<_> = request.guarantee.iter().map(|r| &r.name).collect();
    if names.len() < request.guarantee.len() {
        return Err(invalid("list each resource once".to_owned()));
    }
    let config = quota::QuotaConfig {
        role: role.clone(),
        limits: guarantees.clone(),
        guarantees,
    };
    let command = quotas_command(audit, request.force, vec![config])?;
    if has_quota(api, audit.caller, &role).await? {
        let message = format!("role {role} already has a quota; use UPDATE_QUOTA");
        return Err(Failure::bad_request(message));
    }
    Ok(command)
}

async fn remove_quota(
    api: &MesosApi,
    audit: OperatorCallAudit<'_>,
    role: String,
) -> Result<MesosOperatorCommand, Failure> {
    let config = quota::QuotaConfig {
        role: role.clone(),
        ..Default::default()
    };
    let command = quotas_command(audit, Some(true), vec![config])?;
    if !has_quota(api, audit.caller, &role).await? {
        let message = format!("role \"{role:.100}\" has no quota; see GET_QUOTA");
        return Err(Failure::bad_request(message));
    }
    Ok(command)
}

/// The agent and the offer operation of a call. `None` if the call lacks its body.
fn to_offer_operation(call: master::Call) -> Option<(Option<mesos::AgentId>, Operation)> {
    let mut out = Operation::default();
    let (kind, agent) = match call.r#type() {
        Type::ReserveResources => {
            let call::ReserveResources {
                agent_id,
                resources,
                source,
            } = call.reserve_resources?;
            out.reserve = Some(operation::Reserve { source, resources });
            (operation::Type::Reserve, Some(agent_id))
        }
        Type::UnreserveResources => {
            let call::UnreserveResources {
                agent_id,
                resources,
            } = call.unreserve_resources?;
            out.unreserve = Some(operation::Unreserve { resources });
            (operation::Type::Unreserve, Some(agent_id))
        }
        Type::CreateVolumes => {
            let call::CreateVolumes { agent_id, volumes } = call.create_volumes?;
            out.create = Some(operation::Create { volumes });
            (operation::Type::Create, Some(agent_id))
        }
        Type::DestroyVolumes => {
            let call::DestroyVolumes { agent_id, volumes } = call.destroy_volumes?;
            out.destroy = Some(operation::Destroy { volumes });
            (operation::Type::Destroy, Some(agent_id))
        }
        Type::GrowVolume => {
            let call::GrowVolume {
                agent_id,
                volume,
                addition,
            } = call.grow_volume?;
            out.grow_volume = Some(Box::new(operation::GrowVolume { volume, addition }));
            (operation::Type::GrowVolume, agent_id)
        }
        Type::ShrinkVolume => {
            let call::ShrinkVolume {
                agent_id,
                volume,
                subtract,
            } = call.shrink_volume?;
            out.shrink_volume = Some(Box::new(operation::ShrinkVolume { volume, subtract }));
            (operation::Type::ShrinkVolume, agent_id)
        }
        _ => return None,
    };
    out.set_type(kind);
    Some((agent, out))
}

/// A reservation enlarges a role's share, and so needs `operate` in its parent role. A volume needs
/// it in the role itself.
fn may_convert(caller: &AuthenticatedCall, operation: &Operation) -> Result<(), Status> {
    caller.may(Right::Operate, Object::Something)?;
    let reserved = operation
        .reserve
        .iter()
        .flat_map(|r| r.resources.iter().chain(&r.source));
    let reserved = reserved.chain(operation.unreserve.iter().flat_map(|u| &u.resources));
    for resource in reserved {
        caller.may(Right::Operate, parent_scope(reserved_for(resource)))?;
    }
    let volumes = (operation.create.iter().flat_map(|create| &create.volumes))
        .chain(
            operation
                .destroy
                .iter()
                .flat_map(|destroy| &destroy.volumes),
        )
        .chain(operation.grow_volume.iter().map(|grow| &grow.volume))
        .chain(operation.shrink_volume.iter().map(|shrink| &shrink.volume));
    for volume in volumes {
        caller.may(Right::Operate, Object::Role(reserved_for(volume)))?;
    }
    Ok(())
}
