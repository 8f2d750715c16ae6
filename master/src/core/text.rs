//! Shortens untrusted text for use in messages.

/// A text from outside as it may appear in a sentence: bounded, control characters escaped.
pub(super) fn truncated(text: &str) -> String {
    shortened(text, 100)
}

/// At most `max` characters, control characters escaped.
pub(super) fn shortened(text: &str, max: usize) -> String {
    let mut shown = String::with_capacity(text.len().min(max * 4));
    for (i, c) in text.chars().enumerate() {
        if i >= max {
            shown.push('…');
            break;
        }
        if c.is_control() {
            shown.extend(c.escape_debug());
        } else {
            shown.push(c);
        }
    }
    shown
}
