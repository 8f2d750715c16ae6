//! Agents that run the tasks of one Unix user only.

/// The attribute of a secured agent that cannot change its user. Its text is `NAME/UID`.
pub const ATTRIBUTE: &str = "allot.only_user";

/// Whether an agent with this attribute runs tasks of a host user, which may be a name or a uid,
/// followed by `:GROUP`.
pub fn accepts(attribute: &str, host_user: &str) -> bool {
    let user = host_user
        .split_once(':')
        .map_or(host_user, |(user, _)| user);
    attribute.split('/').any(|listed_user| listed_user == user)
}
