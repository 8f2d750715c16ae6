//! The allocation and quota of each role, for `/metrics`.

use std::sync::atomic::AtomicU64;

use allotment_proto::allot::{RoleView, ScalarView};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub(super) type Labelled = Family<Vec<(&'static str, String)>, Gauge<f64, AtomicU64>>;

/// Escapes a label value, which the library does not do.
pub(super) fn label(name: &'static str, value: &str) -> (&'static str, String) {
    let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
    (name, escaped.replace('\n', "\\n"))
}

pub(super) fn register(registry: &mut Registry, roles: &[RoleView]) {
    let shares = Labelled::default();
    for role in roles {
        let labels = vec![label("role", &role.name)];
        shares.get_or_create(&labels).set(role.dominant_share);
    }
    registry.register("allocator_role_share", "Dominant share, 0 to 1", shares);
    let mut by_resource = |name: &str, help: &str, amounts_of: fn(&RoleView) -> &[ScalarView]| {
        let family = Labelled::default();
        for role in roles {
            for amount in amounts_of(role) {
                let labels = vec![label("role", &role.name), label("resource", &amount.name)];
                family.get_or_create(&labels).inc_by(amount.value);
            }
        }
        registry.register(format!("allocator_role_{name}"), help, family);
    };
    by_resource(
        "allocated",
        "Resources allocated to the role's tasks",
        |r| &r.allocated.scalars,
    );
    by_resource(
        "consumed",
        "Resources that count against the role's quota",
        |r| &r.consumed,
    );
    by_resource("guarantee", "The role's quota guarantee", |r| &r.guarantees);
    by_resource("limit", "The role's quota limit", |r| &r.limits);
}
