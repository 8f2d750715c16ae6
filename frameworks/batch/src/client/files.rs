//! Files that people wrote, read as they saved them.

use std::path::Path;

use allotment_types::text;

use super::Failure;

/// The text of a file, whatever editor saved it; `what` names it in a refusal, as "the scenario".
///
/// # Errors
/// [`Failure::Usage`] with the file and what is wrong with it.
pub(crate) fn text(what: &str, file: &Path) -> Result<String, Failure> {
    let refused =
        |why: String| Failure::Usage(format!("cannot read {what} {}: {why}", file.display()));
    let bytes = std::fs::read(file).map_err(|error| refused(error.to_string()))?;
    let text = text::decode(&bytes).map_err(|error| refused(error.to_string()))?;
    Ok(text.into_owned())
}

/// The folder and last part of a program's path, as tables show it.
pub(crate) fn base_name(path: &str) -> &str {
    Path::new(path)
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or(path)
}
