//! An alias: traces are part of the SDK's runtime.

pub use allotment_framework_sdk::runtime::traces::Traces;
