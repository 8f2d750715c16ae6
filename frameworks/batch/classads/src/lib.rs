//! ClassAds, the language of HTCondor: a job's `requirements` and `rank`, the ad in which a machine
//! says what it is, and whether the two match.
//!
//! - [`expression`]: what was written, and how it is written again. `tokens` and `parse`: reading it.
//! - [`ad`]: named expressions. [`value`]: what they are worth.
//! - `evaluate`: names, lists and ads within ads. `operators`, `functions`: one rule each.
//! - `maps`: what `userMap` looks names up in.
//!
//! Pure: the time, the time zone and chance come with [`Surroundings`]. Whoever writes an expression
//! decides what it costs, so its depth and its steps are bounded; beyond them it is an error, as
//! ClassAds have it.

pub mod ad;
mod evaluate;
pub mod expression;
mod functions;
mod maps;
mod operators;
mod parse;
mod tokens;
pub mod value;

pub use ad::Ad;
pub use evaluate::{Surroundings, matches, rank};
pub use expression::Expression;
pub use maps::{UserMapError, UserMaps};
pub use parse::ParseError;
pub use value::Value;
