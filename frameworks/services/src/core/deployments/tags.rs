//! Tags of images become digests once, when an app changes: every instance then runs the same image,
//! a later scale-up and a rollback too.
//!
//! While its registry is asked an app launches nothing. Where that cannot be asked from here, agents go
//! on with the tag.

use std::sync::Arc;

use crate::core::app::App;
use crate::core::id::{AppId, Version};
use crate::core::{Core, Effect};

impl Core {
    /// Takes over what is known of the image of `app`, which replaces `present`: from that, from its
    /// running instances, or from its own past, when an earlier version comes back. With
    /// `forcePullImage` that is only good for more of the same instances.
    pub(in crate::core) fn keep_digest(&self, app: &mut App, present: Option<&App>, restart: bool) {
        let scales = !restart && present.is_some_and(|present| app.same_config(present));
        let docker = app.container.as_ref().and_then(|c| c.docker.as_ref());
        if docker.is_some_and(|docker| docker.force_pull_image) && !scales {
            app.image_digest = None;
        } else if docker.is_some() && app.image_digest.is_none() {
            let running = self.fleet(&app.id).map(|instance| &*instance.app);
            let mut known = present.into_iter().chain(running);
            let same =
                known.find(|other| other.image_digest.is_some() && other.image() == app.image());
            app.image_digest = same.and_then(|same| same.image_digest.clone());
        }
    }

    /// Has registries asked about the tags of apps that changed.
    pub(in crate::core) fn ask_about_tags(&mut self) {
        for id in std::mem::take(&mut self.untagged) {
            let Some(state) = self.apps.get_mut(&id) else {
                continue;
            };
            state.asks_tag = None;
            let Some(image) = unknown_tag(&state.spec).filter(|_| self.settings.asks_tags) else {
                continue;
            };
            let effect = Effect::AskTag {
                image: image.to_owned(),
                version: state.spec.version,
                app: id,
            };
            state.asks_tag = Some(state.spec.version);
            self.out.then.push(effect);
        }
    }

    /// The registry said what the tag means, or could not be asked.
    pub(in crate::core) fn on_tag(&mut self, id: &AppId, version: Version, digest: Option<String>) {
        let state = self.apps.get_mut(id);
        let Some(state) = state.filter(|state| state.asks_tag == Some(version)) else {
            return;
        };
        state.asks_tag = None;
        self.scheduler.wake();
        if digest.is_none() {
            return;
        }
        let mut app = App::clone(&state.spec);
        app.image_digest = digest;
        let app = Arc::new(app);
        state.spec = Arc::clone(&app);
        self.save_app(&app);
        let versions = self.history.entry(id.clone()).or_default();
        versions.insert(version, app);
    }
}

/// The image whose tag is to be asked about. One that needs credentials of the app's own is left to
/// agents, who have them.
fn unknown_tag(app: &App) -> Option<&str> {
    let docker = app.container.as_ref()?.docker.as_ref()?;
    let is_known = app.image_digest.is_some() || docker.image.contains('@');
    (!is_known && docker.pull_config.is_none()).then_some(&docker.image)
}
