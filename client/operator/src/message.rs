//! Classifies the messages of released peers that send no code for the distinction.
//!
//! Callers decide on the results of these functions, and never on the text itself.

/// Whether a 404 is about an app and names no command to run.
pub(crate) fn is_bare_unknown_app(message: &str) -> bool {
    // Marathon's message, which gives no hint, so add one.
    message.starts_with("App ") && !message.contains('`')
}

/// For a 409 about a group that already exists, the message without its advice for HTTP clients.
pub fn existing_group(message: &str) -> Option<&str> {
    message.split_once(" Use PUT ").map(|(exists, _)| exists)
}

/// Splits a message of the form `SUMMARY; DETAIL`, such as an exit status with its cause, or a
/// network problem with its fix.
pub fn split_detail(message: &str) -> Option<(&str, &str)> {
    message.split_once("; ")
}

/// An error message without the advice that follows its first semicolon.
pub(crate) fn without_advice(message: &str) -> &str {
    message.split(';').next().unwrap_or_default()
}
