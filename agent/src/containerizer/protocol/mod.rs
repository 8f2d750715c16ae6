//! What agent, launcher and inits say to each other and write down.
//!
//! - `messages`: between agent and launcher. `report`: from an init to its launcher.
//! - `id_map`: host ids for the users of an image.
//! - `journal`: what the next launcher must know. `plan`: from an order to what the kernel is asked.

pub(super) mod device;
pub(super) mod id_map;
pub(super) mod journal;
pub(super) mod messages;
pub(super) mod plan;
pub(super) mod report;
