//! Resolves image tags to digests once, when an app changes, so that every instance runs the same
//! image, even after a later scale-up or rollback.
//!
//! An app launches nothing while its tag is being resolved. If the registry is unreachable from
//! here, agents use the tag. The same lookup finds the port of a route that names none.

use std::sync::Arc;

use crate::core::app::AppDefinition;
use crate::core::definitions::routes::HTTP_PORT;
use crate::core::id::{AppId, AppVersion};
use crate::core::options::IMAGE_PORT;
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
            let image = unknown_tag(&state.spec).map(str::to_owned);
            let image = image.or_else(|| image_with_unknown_port(&state.spec));
            let Some(image) = image.filter(|_| self.settings.resolves_tags) else {
                continue;
            };
            let effect = ServicesEffect::ResolveTag {
                image,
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
        if digest.is_some() && unknown_tag(&state.spec).is_some() {
            self.amend(id, |app| app.image_digest = digest);
        }
    }

    /// Whether a lookup of the app's image must also report its ports.
    pub(crate) fn needs_image_ports(&self, id: &AppId) -> bool {
        (self.apps.get(id)).is_some_and(|it| image_with_unknown_port(&it.spec).is_some())
    }

    /// Applies the TCP ports that an image exposes, before the result of its lookup. As in Traefik,
    /// the lowest is used. Port 80 comes first, because release 0.2.0 always used it.
    pub fn on_image_ports(&mut self, id: &AppId, version: AppVersion, ports: &[u16]) {
        if self
            .apps
            .get(id)
            .is_some_and(|it| it.resolving_tag == Some(version))
        {
            let port = ports.iter().min_by_key(|it| (**it != HTTP_PORT, **it));
            let port = port.unwrap_or(&HTTP_PORT).to_string();
            self.amend(id, |app| {
                drop(app.labels.insert(IMAGE_PORT.to_owned(), port))
            });
            self.apps_to_publish.insert(id.clone());
        }
    }

    /// Changes the current definition without a new version.
    fn amend(&mut self, id: &AppId, change: impl FnOnce(&mut AppDefinition)) {
        let Some(state) = self.apps.get_mut(id) else {
            return;
        };
        change(Arc::make_mut(&mut state.spec));
        let app = Arc::clone(&state.spec);
        self.save_app(&app);
        let versions = self.history.entry(id.clone()).or_default();
        versions.insert(app.version, app);
    }
}

/// Gives a submitted definition the port that is known for its image, and no other.
pub(super) fn reuse_image_port(app: &mut AppDefinition, current: Option<&AppDefinition>) {
    // Only a restored version has a digest here, and its port belongs to that.
    if app.image_digest.is_none() {
        app.labels.remove(IMAGE_PORT);
        let same = current.filter(|it| it.image() == app.image());
        let port = same.and_then(|it| it.labels.get(IMAGE_PORT)).cloned();
        app.labels
            .extend(port.map(|it| (IMAGE_PORT.to_owned(), it)));
    }
}

/// The image whose exposed ports a route needs. A tag that is resolved again may have others.
fn image_with_unknown_port(app: &AppDefinition) -> Option<String> {
    let docker = app.container.as_ref()?.docker.as_ref()?;
    let is_known = app.labels.contains_key(IMAGE_PORT) && unknown_tag(app).is_none();
    let digest = app.image_digest.as_ref().map(|it| format!("@{it}"));
    (!is_known && docker.pull_config.is_none() && app.routes_to_image_port())
        .then(|| format!("{}{}", docker.image, digest.unwrap_or_default()))
}

/// The image whose tag must be resolved. An image that needs the app's own credentials is left to
/// the agents, which have them.
fn unknown_tag(app: &AppDefinition) -> Option<&str> {
    let docker = app.container.as_ref()?.docker.as_ref()?;
    let is_known = app.image_digest.is_some() || docker.image.contains('@');
    (!is_known && docker.pull_config.is_none()).then_some(&docker.image)
}
