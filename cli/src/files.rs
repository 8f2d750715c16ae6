//! Reading of user-written text files.

use std::path::Path;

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

/// Creates a private temporary file that can be renamed to `file`.
pub(crate) fn temporary_beside(file: &Path) -> anyhow::Result<tempfile::NamedTempFile> {
    let directory = file.parent().filter(|it| !it.as_os_str().is_empty());
    let created = tempfile::NamedTempFile::new_in(directory.unwrap_or_else(|| Path::new(".")));
    created.map_err(|error| {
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
