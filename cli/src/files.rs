//! Reading of user-written text files.

use std::path::Path;

use allotment_files::internal::{Draft, FileMode};
use allotment_types::text;

use crate::exit::CliError;

/// Reads a text file in any encoding that editors commonly use. `label` names the file in errors,
/// for example "the scenario".
///
/// # Errors
/// [`CliError::Usage`] with the path and the cause.
pub(crate) fn read_text(label: &str, file: &Path) -> Result<String, CliError> {
    let refused = |reason: String| {
        CliError::Usage(format!("cannot read {label} {}: {reason}", file.display()))
    };
    let bytes = std::fs::read(file).map_err(|error| refused(error.to_string()))?;
    let text = text::decode(&bytes).map_err(|error| refused(error.to_string()))?;
    Ok(text.into_owned())
}

/// Starts a replacement of `file` that only its owner can read.
pub(crate) fn private_draft(file: &Path) -> anyhow::Result<Draft> {
    Draft::create(file, FileMode::Private).map_err(|error| {
        crate::exit::usage(format!("cannot write {}: {}", file.display(), error.kind()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_decoded_or_rejected_with_its_name() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("settings");
        std::fs::write(&file, b"\xEF\xBB\xBF{\r\n}").unwrap();
        assert_eq!(read_text("the settings", &file).unwrap(), "{\n}");
        std::fs::write(&file, b"a\n\xE9").unwrap();
        for (file, part) in [
            (&file, "line 2"),
            (&directory.path().join("gone"), "No such"),
        ] {
            let error = read_text("the settings", file).unwrap_err().to_string();
            assert!(error.contains("cannot read the settings /"), "{error}");
            assert!(error.contains(part), "{error}");
        }
    }
}
