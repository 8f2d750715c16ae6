//! This file compiles against release `a24cf5cb`. Do not update it.

use allotment_images::{Images, Name, PullError, Pulled};

#[expect(dead_code, reason = "only its types are of interest")]
fn pull_passes_as_an_async_closure() {
    fn pull(_: impl AsyncFn(&Images, &Name, bool) -> Result<Pulled, PullError>) {}

    pull(Images::pull);
}
