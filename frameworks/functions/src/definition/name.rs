//! The names of functions. Each role has its own, and `NAME@ROLE` tells them apart.

use super::{ACCOUNT, FunctionDefinitionError, REGION};
use crate::archive::hash;

const ROLE_LEN_MAX: usize = 64;

const fn is_allowed(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_')
}

/// The ARN of a function.
pub fn arn(name: &str) -> String {
    format!(
        "arn:aws:lambda:{REGION}:{ACCOUNT}:function:{}",
        short_name(name)
    )
}

/// Checks the name of a function or an API.
///
/// # Errors
/// It is not a name that Lambda accepts.
pub fn check_name(name: &str) -> Result<(), FunctionDefinitionError> {
    if (1..=64).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(FunctionDefinitionError::InvalidName {
        name: name.to_owned(),
    })
}

/// `NAME` of `NAME` or `NAME@ROLE`.
pub fn short_name(reference: &str) -> &str {
    reference.split('@').next().unwrap_or(reference)
}

/// `NAME@ROLE`. It is part of URLs and task ids, so a role with other characters than a name has is
/// abbreviated, with a hash.
pub fn qualified_name(name: &str, role: &str) -> String {
    let name = short_name(name);
    if role.len() <= ROLE_LEN_MAX && role.chars().all(is_allowed) {
        return format!("{name}@{role}");
    }
    let readable = role.replace(|c| !is_allowed(c), "-");
    format!("{name}@{readable:.40}-{:.12}", hash(role.as_bytes()))
}

/// Reads `NAME` or `NAME@ROLE`.
///
/// # Errors
/// The name is invalid, or the role is empty.
pub fn parse_reference(text: &str) -> Result<String, FunctionDefinitionError> {
    match text.split_once('@').filter(|(_, role)| !role.is_empty()) {
        Some((name, role)) => check_name(name).map(|()| qualified_name(name, role)),
        None => check_name(text).map(|()| text.to_owned()),
    }
}
