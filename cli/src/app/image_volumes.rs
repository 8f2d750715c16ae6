//! Asks the framework what images declare. Only an import makes their `VOLUME`s persistent.

use allotment_services::internal::has_mount;
use hyper::Method;
use serde_json::Value;

use super::api::{ServicesApiClient, checked_id};
use crate::output;

/// What the images of these apps declare, by name. The caller must be able to deploy at `id`.
pub(super) async fn declarations(
    api: &ServicesApiClient,
    id: &str,
    apps: &[Value],
) -> anyhow::Result<Value> {
    let names = apps
        .iter()
        .map(|it| it["container"]["docker"]["image"].clone());
    let target = format!("/v1/images/{}", checked_id(id)?);
    api.request(Method::POST, &target, Some(names.collect()))
        .await?
        .json()
}

/// Whether a container mounts something at this path, or above it.
fn is_mounted(container: &Value, path: &str) -> bool {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let is_above = |it: &str| it.starts_with('/') && std::path::Path::new(path).starts_with(it);
    has_mount(
        &items(&container["volumes"]),
        &items(&container["docker"]["parameters"]),
        is_above,
    )
}

/// Names the `VOLUME`s of an app's image at which it mounts nothing.
pub(super) async fn note_unmounted(api: &ServicesApiClient, id: &str, app: &Value) {
    let Some(image) = app["container"]["docker"]["image"].as_str() else {
        return;
    };
    // The task reports an image that cannot be read.
    let found = declarations(api, id, std::slice::from_ref(app))
        .await
        .unwrap_or_default();
    let declared = found[image]["found"]["volumes"]
        .as_array()
        .into_iter()
        .flatten();
    for path in declared
        .filter_map(Value::as_str)
        .filter(|it| !is_mounted(&app["container"], it))
    {
        output::note(&format!(
            "{id}: the image's VOLUME at {path} is empty after each restart; to keep its data, mount a volume there, or import a Compose file"
        ));
    }
}
