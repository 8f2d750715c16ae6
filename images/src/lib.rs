//! Container images: brought from registries, unpacked once for all tasks, mounted under containers.
//!
//! - [`name`]: what people call an image.
//! - [`registry`]: how registries speak; [`login`]: who we are there; [`errors`]: what goes wrong.
//! - [`pull`]: one image, from its name to unpacked layers.
//! - [`layer`]: one layer, put onto those below it; [`unpacker`]: by whom; [`packing`]: compressed
//!   archives.
//! - [`store`]: what this machine has, and how long it is kept; `places`: a layer of its own.
//! - [`import`]: an image file, cached as one layer; `sif`: its format; [`squashfs`]: unpacking it.
//! - [`apptainer`]: how a program starts in such a file or in an unpacked directory.
//! - [`made`]: an image of what is on this machine, for trying things out.
//! - [`tags`]: what a tag means now.
//! - [`process`]: what an image says of the program that runs in it.
//! - [`run_options`]: the options of `docker run`; [`capabilities`]: their names.
//! - [`remove`]: deleting folders whatever their permissions.
//!
//! Bytes come through a function that the agent gives ([`web::Web`]), so that proxies and
//! authorities are the same for everything that it fetches.

pub mod apptainer;
pub mod capabilities;
mod clock;
pub mod errors;
pub mod import;
pub mod layer;
pub mod login;
pub mod made;
pub mod name;
pub mod packing;
mod places;
pub mod process;
pub mod pull;
pub mod registry;
pub mod remove;
pub mod run_options;
mod sif;
pub mod squashfs;
pub mod store;
pub mod tags;
pub mod unpacker;
pub mod web;

pub use errors::PullError;
pub use name::Name;
pub use process::Process;
pub use pull::{Images, Progress, Pulled};
pub use registry::Registries;
pub use sif::SifError;
pub use store::{Image, Root};
pub use tags::Tags;
pub use unpacker::Unpacker;
pub use web::Web;
