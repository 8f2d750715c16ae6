//! Checks a framework's permissions for its definitions, and encrypts the keys in them.

use allotment_proto::scheduler;
use allotment_routes::internal::publisher::is_for_routes;
use allotment_routes::internal::wire::{CertificateSource, Route, ServiceDefinitions};
use allotment_security::{Caller, Denied, Object, Right};
use bytes::Bytes;
use prost::Message as _;

use super::super::access::AccessService;
use super::super::access::gate::AuthenticatedCall;

/// The name under which inline certificates are encrypted.
pub(super) const INLINE_SEAL_NAME: &str = "ingress/inline";

/// Changes a MESSAGE with definitions into what the core may store. A definition in a role that the
/// caller lacks is dropped, and a route that needs another permission is blocked.
pub(in crate::edge) async fn admit_definitions(
    access: &AccessService,
    stream: &AuthenticatedCall,
    call: &mut scheduler::Call,
) {
    let message = call.message.as_mut();
    let Some(message) =
        message.filter(|it| is_for_routes(&it.agent_id.value, &it.executor_id.value))
    else {
        return;
    };
    // The core rejects what cannot be decoded.
    let Ok(mut decoded) = ServiceDefinitions::decode(message.data.clone()) else {
        return;
    };
    stream.with_current(|caller| {
        decoded
            .definitions
            .retain(|it| caller.can(Right::Run, Object::Role(&it.role)));
        for route in decoded.definitions.iter_mut().flat_map(|it| &mut it.routes) {
            if let Err(denied) = check_route(caller, route) {
                route.blocked = denied.to_string();
                route.framework_address.clear();
                route.set_certificate_source(CertificateSource::Cluster);
            }
        }
    });
    for certificate in decoded
        .definitions
        .iter_mut()
        .flat_map(|it| &mut it.certificates)
    {
        let seal = access.seal_for_writing().await.ok();
        let sealed = seal.and_then(|seal| seal.close(INLINE_SEAL_NAME, &certificate.pem).ok());
        certificate.pem = sealed.map(Bytes::from).unwrap_or_default();
    }
    message.data = decoded.encode_to_vec().into();
}

fn check_route(caller: &Caller, route: &Route) -> Result<(), Denied> {
    if !route.framework_address.is_empty() {
        caller.may(Right::Run, Object::Cluster)?;
    }
    if route.certificate_source() == CertificateSource::Secret {
        caller.may(Right::Run, Object::App(&route.certificate))?;
    }
    Ok(())
}
