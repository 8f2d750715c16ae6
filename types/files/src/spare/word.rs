//! Repairs files that hold one word. Their readers report what remains wrong, so these only warn.

use std::path::Path;

use super::Verdict;

/// Repairs a file that holds a name, or updates its spare. A missing one is restored too, because
/// its program would silently choose another name.
pub fn repair_name(path: &Path) {
    repair(path, true, |word, _| !word.is_empty());
}

/// Repairs a file that holds an id, or updates its spare. All ids of a kind have the same length.
pub fn repair_id(path: &Path) {
    repair(path, false, |id, spare| id.len() == spare.len());
}

fn repair(path: &Path, is_irreplaceable: bool, is_whole: fn(&[u8], &[u8]) -> bool) {
    let verify = |found: &[u8], spare: Option<&[u8]>| {
        let word = found.trim_ascii();
        let is_whole = spare.is_none_or(|spare| is_whole(word, spare.trim_ascii()));
        match is_whole && word.iter().all(u8::is_ascii_graphic) {
            true => Verdict::Plausible,
            false => Verdict::Invalid,
        }
    };
    match super::repair(path, is_irreplaceable, verify) {
        Ok(false) => {}
        Ok(true) => {
            let path = path.display();
            tracing::warn!("{path} was missing or damaged, and was restored from its spare copy");
        }
        Err(error) => tracing::warn!(%error, "cannot check a file against its spare copy"),
    }
}
