//! The released Rust API, where it differs from the product's.
//!
//! The product's `JobSpec` has a field for a job's options, and the released one has them among its
//! `policies`. Every released type that contains one is declared here. Its methods convert to the
//! product's type and call that.
//!
//! - `paths`: every released path below the modules of `internal`.
//! - `jobs`, `records`, `queue`, `store`: the types. `functions`, `options`: the functions, and the
//!   methods of types that the product shares. `renamed`: the names of release 0.1.0.

#[path = "../../../../proto/shared/twin.rs"]
#[macro_use]
mod twin;

/// Methods of a wrapper whose signatures are those of the type in its field `inner`.
macro_rules! delegate {
    ($(pub fn $name:ident(&self $(, $argument:ident: $type:ty)*) -> $result:ty;)*) => {$(
        pub fn $name(&self $(, $argument: $type)*) -> $result {
            self.inner.$name($($argument),*)
        }
    )*};
}

mod functions;
mod jobs;
mod options;
pub(crate) mod paths;
mod queue;
mod records;
mod renamed;
mod store;

use allotment_proto::{allot, internal};

use crate::old_form::OldForm as _;
use twin::{Convert, Twin, transcode};

/// A released message converts as if a peer of 0.3.0 had sent or received it.
macro_rules! messages {
    ($($name:ident)*) => {$(
        impl Convert<internal::allot::$name, Twin> for allot::$name {
            fn convert(self) -> internal::allot::$name {
                let mut twin: internal::allot::$name = transcode(&self);
                twin.remove_old_form();
                twin
            }
        }

        impl Convert<allot::$name, Twin> for internal::allot::$name {
            fn convert(mut self) -> allot::$name {
                self.add_old_form();
                transcode(&self)
            }
        }
    )*};
}

messages!(ClusterSubmission JobSpec JobTable JobView SubmitJobsRequest);
