//! Reading of user-written text files.

use std::path::Path;

use allotment_types::text;

use super::BatchClientError;

/// Reads a text file in any encoding that editors commonly use. `label` names the file in errors,
/// for example "the scenario".
///
/// # Errors
/// [`BatchClientError::Usage`] with the path and the cause.
pub(crate) fn read_text(label: &str, file: &Path) -> Result<String, BatchClientError> {
    let refused = |reason: String| {
        BatchClientError::Usage(format!("cannot read {label} {}: {reason}", file.display()))
    };
    let bytes = std::fs::read(file).map_err(|error| refused(error.to_string()))?;
    let text = text::decode(&bytes).map_err(|error| refused(error.to_string()))?;
    Ok(text.into_owned())
}

/// The last component of a program's path, as shown in tables.
pub(crate) fn base_name(path: &str) -> &str {
    Path::new(path)
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or(path)
}
