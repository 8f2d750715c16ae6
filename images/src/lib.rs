//! Container images: pulled from registries, unpacked once for all tasks, and mounted as
//! containers' roots.
//!
//! - [`name`]: image references.
//! - [`registry`]: the registry protocol. [`login`]: credentials. [`errors`]: pull errors.
//! - [`pull`]: one image, from its name to unpacked layers.
//! - [`layer`]: applies one layer onto those below it. [`unpacker`]: the process that does so.
//!   [`compression`]: compressed archives.
//! - [`store`]: the images on this machine and their retention. `mount_points`: the layer of mount
//!   points. `integrity`: finds damaged layers.
//! - [`import`]: an image file, cached as one layer. `sif`: its format. [`squashfs`]: unpacking it.
//! - [`apptainer`]: how a program starts in such a file or in an unpacked directory.
//! - [`local_image`]: builds an image from local files, for trying things out.
//! - [`tags`]: resolves a tag to its current digest.
//! - [`process`]: an image's process configuration.
//! - [`run_options`]: the options of `docker run`. [`capabilities`]: their names.
//!   [`host_access`]: those that an agent allows. `nfs`: the options of an NFS volume.
//! - [`remove`]: deletes directories regardless of their permissions.
//!
//! HTTP goes through a function that the agent provides ([`web::DownloadClient`]), so all of its
//! downloads use the same proxies and certificate authorities.

pub mod apptainer;
pub mod capabilities;
mod clock;
#[cfg_attr(clippy, deprecated = "only for released programs")]
mod compat;
pub mod compression;
pub mod errors;
pub mod host_access;
pub mod import;
pub mod integrity;
pub mod layer;
pub mod local_image;
pub mod login;
mod mount_points;
pub mod name;
mod nfs;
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
pub use name::ImageReference;
pub use process::ImageProcess;
pub use pull::{ImagePuller, PinnedImage, PullProgress};
pub use registry::RegistrySettings;
pub use sif::SifError;
pub use store::{ImageRootLayers, StoredImage};
pub use tags::TagResolver;
pub use unpacker::LayerUnpacker;
pub use web::DownloadClient;

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    DownloadClient as Web, ImageProcess as Process, ImagePuller as Images, ImageReference as Name,
    ImageRootLayers as Root, LayerUnpacker as Unpacker, PinnedImage as Pulled,
    PullProgress as Progress, RegistrySettings as Registries, StoredImage as Image,
    TagResolver as Tags, compression as packing, local_image as made,
};

/// For Allotment's own crates. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    /// A task's variable with a JSON list of host paths and names of volumes. If the task mounts one
    /// that is missing, its agent fails it instead of creating the directory.
    pub const EXISTING_PATHS_VARIABLE: &str = "ALLOT_EXISTING_PATHS";

    pub use crate::nfs::{NFS_ATTRIBUTE, NfsOptionsError, NfsVolume, split_export};
    use crate::{ImageReference, PullError, TagResolver};

    /// The JSON of the configuration of an image for this machine's platform.
    ///
    /// # Errors
    /// [`PullError`].
    pub async fn configuration(
        tags: &TagResolver,
        name: &ImageReference,
    ) -> Result<Vec<u8>, PullError> {
        tags.configuration(name).await
    }
}
