//! Finds the runtime and the handler of code that is deployed without them.

use std::collections::BTreeMap;
use std::path::Path;

use crate::internal::definition::Definition;
use crate::runtimes::is_built_in;

/// The names that Lambda's examples use. They win over other functions that take an `event`.
const USUAL: [&str; 3] = ["lambda_handler", "handler", "lambdaHandler"];
const NODE: [&str; 3] = ["js", "mjs", "cjs"];

/// The files of an archive, with the text of the sources at its top; see [`crate::archive::check`].
pub type DetectedCodeFiles = BTreeMap<String, String>;

/// Why code does not show its handler or runtime.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum HandlerDetectionError {
    #[error(
        "all its files are in subdirectories; pack the contents of the directory, or pass \
         --handler DIRECTORY/FILE.FUNCTION"
    )]
    OnlySubdirectories,
    #[error("it is saved as UTF-16; save it as UTF-8")]
    Utf16Source,
    #[error(
        "it has no `def handler(event, context)`, exported `handler` or `bootstrap`; pass \
         --handler FILE.FUNCTION"
    )]
    NoHandler,
    #[error("it has several handlers ({}); choose one with --handler", names.join(", "))]
    SeveralHandlers { names: Vec<String> },
    #[error(
        "it has no file for the handler {handler:?}; correct --handler FILE.FUNCTION, or pass \
         --runtime"
    )]
    MissingHandlerFile { handler: String },
}

/// The runtime for a source file.
pub(crate) fn runtime_of(file: &str) -> Option<&'static str> {
    match Path::new(file).extension()?.to_str()? {
        "py" => Some("python3"),
        extension => NODE.contains(&extension).then_some("nodejs"),
    }
}

/// The function that a line defines at the top level, if it could be a handler.
fn defined(line: &str) -> Option<&str> {
    let starts = [
        "def ",
        "exports.",
        "module.exports.",
        "export const ",
        "export function ",
        "export async function ",
    ];
    let rest = starts.iter().find_map(|start| line.strip_prefix(start));
    let text = rest.unwrap_or(line);
    let (name, after) = text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_')?);
    let is_handler = match rest {
        Some(_) => USUAL.contains(&name) || after.contains("(event"),
        None => USUAL.contains(&name) && after.trim_start().starts_with('='),
    };
    is_handler.then_some(name)
}

/// The runtime that can load `handler`, if its module is among the files.
fn runtime(files: &DetectedCodeFiles, handler: &str) -> Option<&'static str> {
    let python = handler
        .rsplit_once('.')
        .map(|(module, _)| module.replace('.', "/"));
    let python = python
        .iter()
        .flat_map(|it| [format!("{it}.py"), format!("{it}/__init__.py")]);
    let node = handler.split('.').next().unwrap_or_default();
    let mut names = python.chain(NODE.map(|extension| format!("{node}.{extension}")));
    match files.contains_key("bootstrap") {
        true => Some("provided.al2023"),
        false => runtime_of(&names.find(|name| files.contains_key(name))?),
    }
}

/// The only handler in the files. It is empty for a `bootstrap`.
fn handler(files: &DetectedCodeFiles) -> Result<String, HandlerDetectionError> {
    if files.contains_key("bootstrap") {
        return Ok(String::new());
    }
    let mut found = Vec::new();
    for (file, text) in files.iter().filter(|(file, _)| runtime_of(file).is_some()) {
        let (module, _) = file.rsplit_once('.').unwrap_or_default();
        let names = text
            .trim_start_matches('\u{feff}')
            .split(['\n', '\r'])
            .filter_map(defined);
        found.extend(names.map(|name| (USUAL.contains(&name), format!("{module}.{name}"))));
    }
    if found.iter().any(|(is_usual, _)| *is_usual) {
        found.retain(|(is_usual, _)| *is_usual);
    }
    let mut names: Vec<_> = found.into_iter().map(|(_, name)| name).collect();
    names.dedup();
    let is_nested = !files.is_empty() && files.keys().all(|name| name.contains('/'));
    match &names[..] {
        [only] => Ok(only.clone()),
        [] if is_nested => Err(HandlerDetectionError::OnlySubdirectories),
        [] if files.values().any(|text| text.contains("d\0e\0")) => {
            Err(HandlerDetectionError::Utf16Source)
        }
        [] => Err(HandlerDetectionError::NoHandler),
        _ => Err(HandlerDetectionError::SeveralHandlers { names }),
    }
}

/// Sets the handler and runtime for new code. Those that were given come first, then the
/// definition's earlier ones if they suit the code.
///
/// # Errors
/// The code does not show which to use.
pub fn complete(
    files: &DetectedCodeFiles,
    definition: &mut Definition,
    given_runtime: Option<&str>,
    given_handler: Option<&str>,
) -> Result<(), HandlerDetectionError> {
    let earlier = definition.runtime.as_str();
    // Other languages have handlers that cannot be found here.
    if !definition.handler.is_empty()
        && (earlier == "go1.x" || !earlier.is_empty() && !is_built_in(earlier))
    {
        return Ok(());
    }
    let (module, name) = definition.handler.rsplit_once('.').unwrap_or_default();
    let is_renamed = files.get(&format!("{module}.py")).is_some_and(|text| {
        !text.is_empty()
            && !text
                .split(|c: char| !c.is_alphanumeric() && c != '_')
                .any(|word| word == name)
    });
    if given_handler.is_none() && (is_renamed || runtime(files, &definition.handler).is_none()) {
        definition.handler = handler(files)?;
    }
    if given_runtime.is_none() {
        let found = runtime(files, &definition.handler).ok_or_else(|| {
            HandlerDetectionError::MissingHandlerFile {
                handler: definition.handler.clone(),
            }
        })?;
        if !earlier.starts_with(found) {
            found.clone_into(&mut definition.runtime);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(all: &[(&str, &str)]) -> DetectedCodeFiles {
        all.iter()
            .map(|(name, text)| ((*name).into(), (*text).into()))
            .collect()
    }

    #[test]
    fn the_only_handler_is_found() {
        for (file, text, name, language) in [
            (
                "a.py",
                "\u{feff}def lambda_handler(e, c):\r\n",
                "a.lambda_handler",
                "python3",
            ),
            (
                "a.py",
                "def log(event):\ndef handler(\n",
                "a.handler",
                "python3",
            ),
            (
                "a.py",
                "def add(x, y):\ndef run(event, _):",
                "a.run",
                "python3",
            ),
            ("a.py", "handler = Mangum(app)", "a.handler", "python3"),
            (
                "a.mjs",
                "export const handler = async () => 1",
                "a.handler",
                "nodejs",
            ),
            ("bootstrap", "", "", "provided.al2023"),
        ] {
            let files = files(&[(file, text), ("notes.txt", "def handler(")]);
            assert_eq!(handler(&files).unwrap(), name);
            assert_eq!(runtime(&files, name), Some(language));
        }
    }

    #[test]
    fn nothing_is_guessed() {
        let two = files(&[("a.py", "def handler("), ("b.py", "def handler(")]);
        assert!(
            handler(&two)
                .unwrap_err()
                .to_string()
                .contains("a.handler, b.handler")
        );
        assert_eq!(runtime(&two, "c.handler"), None);
        let nested = files(&[("src/a.py", "")]);
        assert!(
            handler(&nested)
                .unwrap_err()
                .to_string()
                .contains("subdirectories")
        );
        assert_eq!(runtime(&nested, "src.a.handler"), Some("python3"));
    }
}
