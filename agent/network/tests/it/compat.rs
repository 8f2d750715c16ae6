//! This file compiles against release `a24cf5cb`. Do not update it.

use std::os::fd::OwnedFd;

use allotment_network::{Networks, Request};

#[expect(dead_code, reason = "only its types are of interest")]
fn attaching_passes_as_an_async_closure() {
    fn attach<T>(_: impl AsyncFn(&Networks, Request) -> T) {}
    fn reattach<T>(_: impl AsyncFn(&Networks, &Request, Option<OwnedFd>) -> T) {}

    attach(Networks::attach);
    reattach(Networks::reattach);
}
