//! Starts a trace with each deployment. It ends with the app's first task.

use allotment_framework_sdk::runtime::{self, traces::Traces};
use allotment_types::Timestamp;

use crate::core::events::MarathonEvent;
use crate::core::id::AppVersion;

/// Starts or forgets the traces of an event's apps. Called once the event's change is persisted.
pub(super) fn observe(traces: &mut Traces, event: &MarathonEvent) {
    match event.kind {
        _ if !traces.are_wanted() => {}
        "group_change_success" => {
            let now = runtime::now();
            // A version is the time at which its change was received.
            let version = event.body["version"].as_str().and_then(AppVersion::parse);
            let received = version.map_or(now, |v| Timestamp::from_millis(v.0).min(now));
            for app in &event.apps {
                traces.on_submitted(app.to_string(), received, now);
            }
        }
        "deployment_success" => event
            .apps
            .iter()
            .for_each(|app| traces.forget(app.as_str())),
        _ => {}
    }
}
