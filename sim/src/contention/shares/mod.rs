//! Fair shares on unequal machines.
//!
//! - `reference`: dynamic hierarchical DRF from the papers. It imports nothing.
//! - `site`: the real master, agents and queue, observed through the agents' containers.
//! - `draw`: generated clusters and events. `properties`: what must hold on them.
//! - `cases`: fixed situations.

mod cases;
mod draw;
mod properties;
mod reference;
mod site;
