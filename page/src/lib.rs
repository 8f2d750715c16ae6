//! The web UI, served on the master's port ([`router`]). `allot top` uses the same routes.
//!
//! - `model`: pure functions of the master's rows: lists, fair shares, history, items that need
//!   attention, and replays.
//! - `edge`: the routes below `/ui/`, the caches that back them, and the clients for agents and
//!   frameworks.
//!
//! The browser code in `web/` is served as it is, with no build step.

mod edge;
mod model;

pub use edge::{WebUiSettings, router, router_with_simulator};
pub use model::csv::usage_csv;
pub use model::format::escaped;
pub use model::replay::Simulator;

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::WebUiSettings as Settings;
