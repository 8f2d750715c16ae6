//! The cluster in a browser, on the master's port ([`router`]); `allot top` asks the same routes.
//!
//! - `model`: what is made of the master's rows: lists, fair shares, history, what needs attention,
//!   replays. Pure.
//! - `edge`: the routes below `/ui/`, the copies that they answer from, and the ways to agents and
//!   frameworks.
//!
//! What the browser runs is in `web/`, as it is served: there is nothing to build.

mod edge;
mod model;

pub use edge::{Settings, router, router_with_simulator};
pub use model::csv::usage_csv;
pub use model::replay::Simulator;
pub use model::words::escaped;
