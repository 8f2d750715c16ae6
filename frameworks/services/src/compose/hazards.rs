//! Rejects an import that would stop a service for a replacement that cannot start.

use std::path::Path;

use super::error::ComposeError;
use super::service::ComposeService;
use super::{Project, label};
use crate::core::data::LocalSource;
use crate::core::storage::ImageLookup;

/// A service with data stops before its replacement starts.
pub(super) fn check(service: &ComposeService, project: &Project<'_>) -> Result<(), ComposeError> {
    let storage = project.present;
    let present = storage.apps.get(&label(&service.name));
    let Some(present) = present.filter(|it| it.has_tasks && !storage.is_forced) else {
        return Ok(());
    };
    let has_persistent = service
        .volumes
        .iter()
        .any(|it| it["persistent"].is_object());
    if !has_persistent && (!service.writes_data() || service.asks_for_overlap()) {
        return Ok(());
    }
    let is_refused = |path: &&str| {
        let source = LocalSource::HostPath(path.into());
        let allowed = storage.allowed_paths.as_ref();
        allowed.is_some_and(|all| !all.iter().any(|it| Path::new(path).starts_with(it)))
            && !path.contains("{{")
            && !storage.used.contains(&source)
    };
    let mut paths = service
        .volumes
        .iter()
        .filter_map(|it| it["hostPath"].as_str());
    let (key, value, wanted) = match (storage.images.get(service.image()), paths.find(is_refused)) {
        (Some(ImageLookup::Missing(cause)), _) if service.image() != present.image => (
            "image",
            service.image(),
            format!("an image that exists ({cause})"),
        ),
        (_, Some(path)) => {
            let wanted = "a path that an agent allows with `allot agent --host-path-volumes`";
            ("volumes", path, wanted.to_owned())
        }
        _ => return Ok(()),
    };
    Err(ComposeError::InvalidValue {
        key: format!("services.{}.{key}", service.name),
        value: Box::new(value.into()),
        expected: format!(
            "{wanted}, or --force to stop the service for a replacement that cannot start"
        ),
    })
}
