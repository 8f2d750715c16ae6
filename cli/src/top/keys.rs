//! Reads keys from the terminal. Nothing is read between calls, so that a shell can take over the
//! keyboard.

use std::io::{self, stdin};
use std::os::fd::AsFd as _;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use ratatui::crossterm::event::{self, KeyCode, KeyEvent, KeyModifiers};

/// The polling interval, short enough to be imperceptible.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TopKey {
    Letter(char),
    Up,
    Down,
    Enter,
    Backspace,
    Escape,
    Interrupt,
}

/// Waits for input; may be cancelled. A resize returns no keys.
pub(super) async fn next() -> io::Result<Vec<TopKey>> {
    loop {
        // Crossterm would read a closed terminal forever.
        if is_hung_up() {
            return Ok(vec![TopKey::Interrupt]);
        }
        if event::poll(Duration::ZERO)? {
            let pressed = event::read()?.as_key_press_event();
            return Ok(pressed.map(translate).unwrap_or_default());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_hung_up() -> bool {
    let keyboard = stdin();
    // Hang-ups and errors are reported without being requested.
    let mut poll_fds = [PollFd::new(keyboard.as_fd(), PollFlags::empty())];
    poll(&mut poll_fds, PollTimeout::ZERO) == Ok(1)
}

fn translate(pressed: KeyEvent) -> Vec<TopKey> {
    let has_modifier = |modifier| pressed.modifiers.contains(modifier);
    let key = match (pressed.code, has_modifier(KeyModifiers::CONTROL)) {
        (KeyCode::Up, _) => return vec![TopKey::Up],
        (KeyCode::Down, _) => return vec![TopKey::Down],
        (KeyCode::Esc, _) => return vec![TopKey::Escape],
        (KeyCode::Char('c'), true) => TopKey::Interrupt,
        (KeyCode::Enter, _) | (KeyCode::Char('j'), true) => TopKey::Enter,
        (KeyCode::Backspace, _) | (KeyCode::Char('h'), true) => TopKey::Backspace,
        (KeyCode::Char(letter), false) if !letter.is_control() => TopKey::Letter(letter),
        _ => return Vec::new(),
    };
    // Esc and a key that arrive together look like Alt with that key.
    let escape = has_modifier(KeyModifiers::ALT).then_some(TopKey::Escape);
    escape.into_iter().chain([key]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modified_letter_is_not_typed_as_that_letter() {
        let of = |letter, modifiers| translate(KeyEvent::new(KeyCode::Char(letter), modifiers));
        assert_eq!(of('Ü', KeyModifiers::SHIFT), [TopKey::Letter('Ü')]);
        assert_eq!(of('c', KeyModifiers::CONTROL), [TopKey::Interrupt]);
        assert_eq!(of('q', KeyModifiers::CONTROL), []);
        assert_eq!(
            of('a', KeyModifiers::ALT),
            [TopKey::Escape, TopKey::Letter('a')]
        );
        assert_eq!(of('\u{9b}', KeyModifiers::NONE), []);
    }
}
