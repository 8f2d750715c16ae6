//! The process that unpacks an image layer for an agent that is not root.

use std::ffi::OsString;

use super::isolators::UserNamespace;

/// Unpacks the layer on standard input according to `arguments`; returns the exit status.
///
/// The calling process must do nothing else and must not have started any thread.
#[must_use]
pub fn unpack_main(arguments: &[OsString]) -> i32 {
    let entered = UserNamespace::for_mounts().enter();
    let entered = entered.map_err(|errno| {
        format!(
            "this agent does not run as root and cannot create a user namespace to unpack images \
             in: {}",
            errno.desc()
        )
    });
    match allotment_images::unpacker::serve(entered, arguments) {
        Ok(()) => 0,
        // The agent no longer waits for the reply.
        Err(_) => 1,
    }
}
