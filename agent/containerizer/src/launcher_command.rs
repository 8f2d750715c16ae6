//! The command with which the agent starts its helper processes.

use std::ffi::OsString;
use std::path::PathBuf;

use allotment_images::LayerUnpacker;
use allotment_images::unpacker::UnpackerError;

/// How the launcher process is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LauncherCommand {
    /// The program; `/proc/self/exe` is the running binary itself.
    pub program: PathBuf,
    /// The leading arguments. Followed by `--socket-fd N` they must call [`crate::launcher_main`];
    /// followed by `--unpack` and its arguments, [`crate::unpack_main`].
    pub args: Vec<String>,
}

impl LauncherCommand {
    /// Checks whether an agent of the current user can run container images on this machine.
    /// Blocks.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn check_image_support(&self) -> Result<(), UnpackerError> {
        self.unpacker().is_ready()
    }

    /// The image unpacker for this process.
    #[doc(hidden)]
    pub fn unpacker(&self) -> LayerUnpacker {
        if nix::unistd::geteuid().is_root() {
            return LayerUnpacker::InProcess;
        }
        let first = self.args.iter().map(OsString::from);
        let words = std::iter::once(self.program.clone().into()).chain(first);
        LayerUnpacker::Program(words.chain(["--unpack".into()]).collect())
    }
}

impl Default for LauncherCommand {
    fn default() -> Self {
        Self {
            program: PathBuf::from("/proc/self/exe"),
            args: vec!["launcher".to_owned()],
        }
    }
}
