//! Resolves image tags to digests once, when an app changes, so that every instance runs the same
//! image, even after a later scale-up or rollback.
//!
//! An app launches nothing while its tag is being resolved. If the registry is unreachable from
//! here, agents use the tag.

use std::sync::Arc;

use crate::core::app::AppDefinition;
use crate::core::id::{AppId, AppVersion};
use crate::core::{ServicesCore, ServicesEffect};

impl ServicesCore {
    /// Reuses a known digest for `app`, which replaces `current`: that of `current`, of its running
    /// instances, or its own if it is a restored version. With `forcePullImage`, only scaling
    /// reuses a digest.
    pub(in crate::core) fn reuse_digest(
        &self,
        app: &mut AppDefinition,
        current: Option<&AppDefinition>,
        restart: bool,
    ) {
        let scales = !restart && current.is_some_and(|current| app.same_config(current));
        let docker = app.container.as_ref().and_then(|c| c.docker.as_ref());
        if docker.is_some_and(|docker| docker.force_pull_image) && !scales {
            app.image_digest = None;
        } else if docker.is_some() && app.image_digest.is_none() {
            let running = self.instances_of(&app.id).map(|instance| &*instance.app);
            let mut known = current.into_iter().chain(running);
            let same =
                known.find(|other| other.image_digest.is_some() && other.image() == app.image());
            app.image_digest = same.and_then(|same| same.image_digest.clone());
        }
    }

    /// Requests the digests for the tags of changed apps.
    pub(in crate::core) fn resolve_tags(&mut self) {
        for id in std::mem::take(&mut self.apps_to_resolve) {
            let Some(state) = self.apps.get_mut(&id) else {
                continue;
            };
            state.resolving_tag = None;
            let Some(image) = unknown_tag(&state.spec).filter(|_| self.settings.resolves_tags)
            else {
                continue;
            };
            let effect = ServicesEffect::ResolveTag {
                image: image.to_owned(),
                version: state.spec.version,
                app: id,
            };
            state.resolving_tag = Some(state.spec.version);
            self.out.then.push(effect);
        }
    }

    /// Applies the result of resolving a tag, which may have failed.
    pub(in crate::core) fn on_tag(
        &mut self,
        id: &AppId,
        version: AppVersion,
        digest: Option<String>,
    ) {
        let state = self.apps.get_mut(id);
        let Some(state) = state.filter(|state| state.resolving_tag == Some(version)) else {
            return;
        };
        state.resolving_tag = None;
        self.scheduler.wake();
        if digest.is_none() {
            return;
        }
        let mut app = AppDefinition::clone(&state.spec);
        app.image_digest = digest;
        let app = Arc::new(app);
        state.spec = Arc::clone(&app);
        self.save_app(&app);
        let versions = self.history.entry(id.clone()).or_default();
        versions.insert(version, app);
    }
}

/// The image whose tag must be resolved. An image that needs the app's own credentials is left to
/// the agents, which have them.
fn unknown_tag(app: &AppDefinition) -> Option<&str> {
    let docker = app.container.as_ref()?.docker.as_ref()?;
    let is_known = app.image_digest.is_some() || docker.image.contains('@');
    (!is_known && docker.pull_config.is_none()).then_some(&docker.image)
}
