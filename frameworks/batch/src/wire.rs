//! The messages of the files in `proto/`, and the client and the server of `allot.v1.Batch`.

#![allow(
    clippy::all,
    clippy::cast_possible_truncation,
    clippy::or_fun_call,
    dead_code,
    missing_debug_implementations,
    unreachable_pub,
    reason = "generated"
)]

tonic::include_proto!("allot.batch");
tonic::include_proto!("allot.v1");
