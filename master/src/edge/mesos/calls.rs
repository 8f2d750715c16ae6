//! The checks of a scheduler call that Mesos answers with 400 before it looks up the framework.

use allotment_client::mesos::Failure;
use allotment_proto::mesos::FrameworkInfo;
use allotment_proto::scheduler::Call;
use allotment_proto::scheduler::call::Type;
use http::StatusCode;

/// Checks a call's required fields and ids. `principal` is the authenticated caller, if there is
/// one.
pub(super) fn validate(call: &Call, principal: Option<&str>) -> Result<(), Failure> {
    if call.r#type.is_none() {
        return Err(Failure::bad_request(
            "field `type` is missing or has an unknown value",
        ));
    }
    let kind = call.r#type();
    if kind != Type::Subscribe && call.framework_id.is_none() {
        return Err(Failure::missing("framework_id"));
    }
    match kind {
        Type::Subscribe => {
            let info = &required_body(&call.subscribe, kind)?.framework_info;
            check_same_id(call, info, kind)?;
            match (info.principal.as_deref(), principal) {
                (Some(claimed_principal), Some(caller))
                    if !claimed_principal.is_empty() && claimed_principal != caller =>
                {
                    Err(Failure::bad_request(format!(
                        "field `subscribe.framework_info.principal` is \"{claimed_principal:.100}\", but the \
                         authenticated principal is \"{caller}\"; omit it, or use that one's password"
                    )))
                }
                _ => Ok(()),
            }
        }
        Type::UpdateFramework => {
            let info = &required_body(&call.update_framework, kind)?.framework_info;
            check_same_id(call, info, kind)
        }
        Type::Acknowledge => check_uuid(&required_body(&call.acknowledge, kind)?.uuid, kind),
        Type::AcknowledgeOperationStatus => {
            let acknowledged = required_body(&call.acknowledge_operation_status, kind)?;
            if acknowledged.agent_id.is_none() {
                return Err(Failure::missing("acknowledge_operation_status.agent_id"));
            }
            check_uuid(&acknowledged.uuid, kind)
        }
        Type::Accept => required_body(&call.accept, kind).map(drop),
        Type::Decline => required_body(&call.decline, kind).map(drop),
        Type::AcceptInverseOffers => required_body(&call.accept_inverse_offers, kind).map(drop),
        Type::DeclineInverseOffers => required_body(&call.decline_inverse_offers, kind).map(drop),
        Type::Kill => required_body(&call.kill, kind).map(drop),
        Type::Shutdown => required_body(&call.shutdown, kind).map(drop),
        Type::Reconcile => required_body(&call.reconcile, kind).map(drop),
        Type::ReconcileOperations => required_body(&call.reconcile_operations, kind).map(drop),
        Type::Message => required_body(&call.message, kind).map(drop),
        Type::Request => required_body(&call.request, kind).map(drop),
        Type::Teardown | Type::Revive | Type::Suppress => Ok(()),
        Type::Unknown => Err(Failure::new(
            StatusCode::NOT_IMPLEMENTED,
            "field `type` is not a call of Mesos 1.11",
        )),
    }
}

/// The field that has the name of the call's type.
fn field_name(kind: Type) -> String {
    kind.as_str_name().to_ascii_lowercase()
}

fn required_body<T>(body: &Option<T>, kind: Type) -> Result<&T, Failure> {
    body.as_ref()
        .ok_or_else(|| Failure::missing(&field_name(kind)))
}

fn check_same_id(call: &Call, info: &FrameworkInfo, kind: Type) -> Result<(), Failure> {
    let outer = call.framework_id.as_ref().map_or("", |id| &id.value);
    let inner = info.id.as_ref().map_or("", |id| &id.value);
    if outer == inner {
        return Ok(());
    }
    Err(Failure::bad_request(format!(
        "field `framework_id` is \"{outer:.100}\", but `{}.framework_info.id` is \"{inner:.100}\"; \
         use the same id in both",
        field_name(kind)
    )))
}

fn check_uuid(uuid: &[u8], kind: Type) -> Result<(), Failure> {
    if uuid.len() == 16 {
        return Ok(());
    }
    Err(Failure::bad_request(format!(
        "field `{}.uuid` has {} bytes; send the 16 bytes of the status' uuid",
        field_name(kind),
        uuid.len()
    )))
}
