//! Repairs files that hold one word. Their readers report what remains wrong, so these only warn.

use std::path::Path;

use super::{Verdict, repair_from_spare};

/// Repairs a file that holds a name, or updates its spare.
pub fn repair_word(path: &Path) {
    repair(path, |word, _| !word.is_empty());
}

/// Repairs a file that holds an id, or updates its spare. All ids of a kind have the same length.
pub fn repair_id(path: &Path) {
    repair(path, |id, spare| id.len() == spare.len());
}

fn repair(path: &Path, is_whole: fn(&[u8], &[u8]) -> bool) {
    let verify = |found: &[u8], spare: Option<&[u8]>| {
        let word = found.trim_ascii();
        let is_whole = spare.is_none_or(|spare| is_whole(word, spare.trim_ascii()));
        match is_whole && word.iter().all(u8::is_ascii_graphic) {
            true => Verdict::Plausible,
            false => Verdict::Invalid,
        }
    };
    match repair_from_spare(path, verify) {
        Ok(false) => {}
        Ok(true) => {
            let path = path.display();
            tracing::warn!("{path} was damaged, and was restored from its spare copy");
        }
        Err(error) => tracing::warn!(%error, "cannot check a file against its spare copy"),
    }
}
