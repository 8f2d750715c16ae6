//! The released paths of the modules that the product has under `internal`.

pub mod core {
    pub use crate::compat::core::{
        FunctionChange, FunctionsCore, FunctionsRequest, StoredFunction,
    };
    pub use crate::internal::core::{
        ApiOrigin, FunctionAction, FunctionsEffect, FunctionsNotice, FunctionsResponse,
        FunctionsSettings, LinkPeer, WorkerPathSigner, function_of,
    };
}

pub mod definition {
    pub use crate::compat::definition::{Definition, FunctionView};
    pub use crate::internal::definition::{
        ACCOUNT, COMMAND_RUNTIME, Code, DEFINITION_LEN_MAX, EVENT_LEN_MAX, FailedEvent,
        FunctionDefinitionError, JOB_RUNTIME, OPTIONS_TAG, PAYLOAD_LEN_MAX, PYTHON_RUNTIME, REGION,
        STACK_TAG, WorkerOptions, WorkerOptionsError, arn, check_name, parse_reference,
        qualified_name, short_name,
    };
}

pub mod detect {
    pub use crate::compat::definition::complete;
    #[doc(hidden)]
    pub use crate::internal::detect::DetectedCodeFiles as Files;
    pub use crate::internal::detect::{DetectedCodeFiles, HandlerDetectionError};
}
