//! ClassAds, HTCondor's expression language: a job's `requirements` and `rank`, the ad that
//! describes a machine, and matching between the two.
//!
//! - [`expression`]: the syntax tree and its formatting. `tokens` and `parse`: the lexer and the
//!   parser.
//! - [`ad`]: named expressions. [`value`]: the results of evaluation.
//! - `evaluate`: names, lists and nested ads. `operators`, `functions`: one rule each.
//! - `maps`: the map files of `userMap`.
//!
//! The crate is pure: the time, the time zone and the random seed come from [`AdEnvironment`]. An
//! expression's author controls its cost, so its depth and number of steps are bounded. Beyond
//! those bounds it evaluates to the ClassAd value `error`.

pub mod ad;
mod evaluate;
pub mod expression;
mod functions;
mod maps;
mod operators;
mod parse;
mod tokens;
pub mod value;

pub use ad::ClassAd;
pub use evaluate::{AdEnvironment, matches, rank};
pub use expression::AdExpression;
pub use maps::{UserMapError, UserMaps};
pub use parse::AdParseError;
pub use value::AdValue;

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    AdEnvironment as Surroundings, AdExpression as Expression, AdParseError as ParseError,
    AdValue as Value, ClassAd as Ad,
};
