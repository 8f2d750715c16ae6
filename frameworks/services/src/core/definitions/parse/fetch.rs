//! `fetch` and its older equivalent `uris`: files to fetch into the sandbox.

use crate::core::app::AppFetchFile;
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

pub(super) fn read(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Vec<AppFetchFile> {
    let mut uris = f.texts("uris", p).filter(|uris| !uris.is_empty());
    let list = f
        .value("fetch")
        .and_then(|list| list.as_array())
        .filter(|list| !list.is_empty());
    if let (Some(uri_list), Some(list)) = (&uris, list) {
        // Responses of Marathon before 1.5 list the same files in both, and users have saved such
        // responses.
        let fetched = |uri: &String| list.iter().any(|file| file["uri"] == uri.as_str());
        if uri_list.len() != list.len() || !uri_list.iter().all(fetched) {
            p.rule_error(
                "/uris",
                "uris and fetch list different files; set only one of them",
            );
        }
        uris = None;
    }
    let mut files = Vec::new();
    for (i, uri) in uris.into_iter().flatten().enumerate() {
        let file = AppFetchFile {
            uri,
            extract: true,
            executable: false,
            cache: false,
            dest_path: None,
        };
        check_fetch(&format!("/uris({i})"), &file, p);
        files.push(file);
    }
    files.extend(self::files(f, "fetch", p));
    files
}

/// A list of files with their fetch options.
pub(super) fn files(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    p: &mut ValidationProblems,
) -> Vec<AppFetchFile> {
    let files = f.objects(key, p, |f, p| {
        let Some(uri) = f.text("uri", p) else {
            p.rule_error(
                f.field_path("uri"),
                "is undefined; specify the file to fetch",
            );
            return None;
        };
        // Until Marathon 1.4 it was `outputFile`.
        let [name, older] = ["destPath", "outputFile"].map(|key| f.text(key, p));
        let file = AppFetchFile {
            uri,
            extract: f.flag("extract", p).unwrap_or(true),
            executable: f.flag("executable", p).unwrap_or(false),
            cache: f.flag("cache", p).unwrap_or(false),
            dest_path: name.or(older),
        };
        check_fetch(f.field_path("").trim_end_matches('/'), &file, p);
        Some(file)
    });
    files.into_iter().flatten().collect()
}

/// Whether the part of a URL after its scheme starts with a host that an agent could contact.
fn has_host(rest: &str) -> bool {
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.trim_end().rsplit('@').next().unwrap_or_default();
    host.parse::<http::uri::Authority>().is_ok()
}

fn check_fetch(at: &str, file: &AppFetchFile, p: &mut ValidationProblems) {
    let known = ["/", "file:///", "http://", "https://"];
    if !known.iter().any(|start| file.uri.starts_with(start)) {
        p.rule_error(
            at,
            format!(
                "{:?} cannot be fetched yet; use an absolute path, file:///, http:// or https://",
                file.uri.chars().take(80).collect::<String>()
            ),
        );
    }
    if let Some(("http" | "https", rest)) = file.uri.split_once("://")
        && !has_host(rest)
    {
        let truncated: String = file.uri.chars().take(80).collect();
        p.rule_error(
            at,
            format!("{truncated:?} has no valid host; use a URL such as https://HOST/FILE"),
        );
    }
    if let Some(dest) = &file.dest_path
        && (dest.is_empty() || dest.starts_with('/') || dest.split('/').any(|part| part == ".."))
    {
        p.rule_error(at, "destPath must be a path inside the sandbox");
    }
}
