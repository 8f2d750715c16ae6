//! The errors of parsing and evaluating a placement constraint.

/// Why the parts of a constraint are invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConstraintParseError {
    #[error("a constraint has 2 or 3 parts, [field, operator, value?], not {n_parts}")]
    PartCount { n_parts: usize },
    #[error("the field is empty; use hostname or an agent attribute")]
    EmptyField,
    #[error(
        "operator {operator:?} is unknown; use one of UNIQUE, CLUSTER, GROUP_BY, MAX_PER, \
         LIKE, UNLIKE, IS"
    )]
    UnknownOperator { operator: String },
    #[error("UNIQUE takes no value")]
    UniqueWithValue,
    #[error("GROUP_BY takes a number, not {value:?}")]
    GroupByNotNumber { value: String },
    #[error("MAX_PER needs a number as its value")]
    MaxPerNotNumber,
    #[error("{pattern:?} is not a valid regular expression: {error}")]
    InvalidRegex {
        pattern: String,
        error: regex::Error,
    },
    #[error("{operator} needs a regular expression as its value")]
    MissingRegex { operator: &'static str },
    #[error("IS takes letters, digits and `_/.-`, not {value:?}")]
    InvalidIsValue { value: String },
    #[error("IS needs a value")]
    MissingIsValue,
}

/// Why a constraint rules out an agent. It borrows its values, because placement only tests for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConstraintViolation<'a> {
    #[error("the agent has no attribute {field:?}")]
    MissingAttribute { field: &'a str },
    #[error("an instance is already on {field} {value} and {field} must be UNIQUE")]
    NotUnique { field: &'a str, value: &'a str },
    #[error("{field} is {value} and all instances must run on {wanted}")]
    OutsideCluster {
        field: &'a str,
        value: &'a str,
        wanted: &'a str,
    },
    #[error("{n_instances} instances are on {field} {value} and MAX_PER is {max}")]
    MaxPerReached {
        field: &'a str,
        value: &'a str,
        n_instances: u32,
        max: u32,
    },
    #[error("{field} {value} already has an instance")]
    ValueInUse { field: &'a str, value: &'a str },
    #[error("{field} is {value}, which is not LIKE {pattern}")]
    NotLike {
        field: &'a str,
        value: &'a str,
        pattern: &'a str,
    },
    #[error("{field} is {value}, which must be UNLIKE {pattern}")]
    NotUnlike {
        field: &'a str,
        value: &'a str,
        pattern: &'a str,
    },
    #[error("{field} is {value}, not {wanted}")]
    NotEqual {
        field: &'a str,
        value: &'a str,
        wanted: &'a str,
    },
    #[error("instances are already spread over the requested {wanted} values of {field}")]
    SpreadComplete { field: &'a str, wanted: u32 },
    #[error(
        "{field} {value} has {n_instances} instances, while {field} {other} has only \
         {n_on_other} and room for another"
    )]
    EmptierValue {
        field: &'a str,
        value: &'a str,
        n_instances: u32,
        other: &'a str,
        n_on_other: u32,
    },
    #[error(
        "{field} {value} has {n_instances} instances, while other values that GROUP_BY \
         expects may have none"
    )]
    ExpectedValues {
        field: &'a str,
        value: &'a str,
        n_instances: u32,
    },
}
