//! The messages between agent, launcher and inits, and the records that they persist.
//!
//! - `messages`: between agent and launcher. `report`: from an init to its launcher.
//! - `id_map`: host ids for the users of an image.
//! - `journal`: the state that the next launcher needs. `plan`: converts a launch request into
//!   system call arguments.

pub(super) mod device;
pub(super) mod id_map;
pub(super) mod journal;
pub(super) mod messages;
pub(super) mod plan;
pub(super) mod report;
