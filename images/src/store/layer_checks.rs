//! When the store checks its layers, and what it does about a damaged one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{ImageStore, Layer, StoredImage, write_record};
use crate::integrity::{LayerCheck, LayerCheckStep};

/// The start of the chain id of a damaged layer. No image asks for it, so the next pull replaces it.
pub(super) const DAMAGED: &str = "damaged ";

/// What is known about a layer's contents. A check holds its lock, so that launches share it.
#[derive(Debug, Default)]
pub(super) struct LayerIntegrity {
    pub(super) expected: Option<u32>,
    pub(super) last_check: Option<LayerCheck>,
}

fn lock(integrity: &Mutex<LayerIntegrity>) -> MutexGuard<'_, LayerIntegrity> {
    integrity.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ImageStore {
    /// Whether no layer of an image is known to be damaged.
    pub(crate) fn is_intact(&self, image: &StoredImage) -> bool {
        let index = self.index();
        (image.layers.iter()).all(|layer| index.integrity.contains_key(layer))
    }

    /// Whether [`Self::check`] would do anything.
    pub(crate) fn is_check_due(&self, image: &StoredImage) -> bool {
        let index = self.index();
        let is_checked = |layer: &String| {
            let integrity = index.integrity.get(layer).and_then(|it| it.try_lock().ok());
            integrity.is_some_and(|it| it.last_check.is_some_and(|check| !check.is_due()))
        };
        !image.layers.iter().all(is_checked)
    }

    /// Checks the layers of a pinned image as far as that is due, and returns whether they are
    /// intact. Blocks.
    pub(crate) fn check(self: &Arc<Self>, image: &StoredImage) -> bool {
        for name in &image.layers {
            let Some(shared) = self.index().integrity.get(name).cloned() else {
                continue;
            };
            let (mut integrity, path) = (lock(&shared), self.layers_dir().join(name));
            match integrity.last_check.as_mut().map(|it| it.next_step(&path)) {
                Some(LayerCheckStep::Nothing) => {}
                None | Some(LayerCheckStep::Read) => {
                    self.on_layer_read(name, &mut integrity, LayerCheck::read(&path));
                }
                Some(LayerCheckStep::ReadInBackground) => {
                    let (pin, name, shared) =
                        (self.hold(&image.id), name.clone(), Arc::clone(&shared));
                    let read = move || {
                        let check = LayerCheck::read(&path);
                        pin.store.on_layer_read(&name, &mut lock(&shared), check);
                    };
                    let thread = std::thread::Builder::new().name("image-check".to_owned());
                    let _next_time = thread.spawn(read);
                }
            }
        }
        self.is_intact(image)
    }

    fn on_layer_read(&self, name: &str, integrity: &mut LayerIntegrity, check: LayerCheck) {
        integrity.last_check = Some(check);
        let expected = integrity.expected;
        if expected == Some(check.sums.contents) {
            return;
        }
        let checksum = Some(*integrity.expected.get_or_insert(check.sums.contents));
        let mut index = self.index();
        let mut layers = index.layers.iter();
        let Some((mut chain, bytes)) = layers
            .find(|(_, it)| it.0 == name)
            .map(|(chain, it)| (chain.clone(), it.1))
        else {
            return;
        };
        if expected.is_some() {
            let path = self.layers_dir().join(name);
            tracing::error!(path = %path.display(), "a layer is damaged; its images will be pulled again");
            index.integrity.remove(name);
            index.layers.remove(&chain);
            chain = format!("{DAMAGED}{name}");
            (index.layers).insert(chain.clone(), (name.to_owned(), bytes));
        }
        let record = self.layers_dir().join(format!("{name}.json"));
        let _checked_again_after_a_restart = write_record(
            &record,
            &Layer {
                chain,
                bytes,
                checksum,
            },
        );
    }
}
