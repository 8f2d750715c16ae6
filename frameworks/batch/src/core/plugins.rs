//! File transfer plugins: programs that transfer URLs in the job's sandbox, as the job's user. A
//! wrapper script (`plugins.sh`) calls them before and after the job.

use allotment_proto::internal::allot::JobSpec;
use allotment_types::shell;

use super::launch::{JobProgram, base_name};

/// The name prefix of the files that the wrapper script leaves in the sandbox.
pub(super) const FILE_PREFIX: &str = "_condor_plugin_";
/// A marker file that is written just before the program starts, after plugins have fetched the
/// inputs.
pub(super) const START_MARKER: &str = "_condor_plugin_start";
/// The file that contains `in URL: why` or `out URL: why` when a transfer failed.
pub const ERROR_FILE: &str = "_condor_plugin_error";
/// The fallback that uploads output to `http` or `https` URLs when there is no plugin.
pub const CURL: &str = "curl";

/// The scheme of a URL in lower case. `None` for a path.
pub fn scheme(url: &str) -> Option<String> {
    let (scheme, _) = url.split_once("://")?;
    let is_scheme_char = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    (!scheme.is_empty() && scheme.chars().all(is_scheme_char)).then(|| scheme.to_ascii_lowercase())
}

/// The job's plugin for the scheme of `url`, if it has one.
fn plugin_for_url<'a>(spec: &'a JobSpec, url: &str) -> Option<&'a str> {
    let (plugins, scheme) = (spec.plugins.as_ref()?, scheme(url)?);
    Some(
        &plugins
            .items
            .iter()
            .find(|plugin| plugin.name == scheme)?
            .value,
    )
}

/// The plugin that fetches an input. `None` if the agent fetches it.
pub(super) fn input_plugin<'a>(spec: &'a JobSpec, url: &str) -> Option<&'a str> {
    plugin_for_url(spec, url).filter(|plugin| *plugin != CURL)
}

/// A line of shell script that calls `function` with `words`, each quoted.
fn shell_call(function: &str, words: &[&str]) -> String {
    let words = words.iter().map(|word| format!(" {}", shell::quote(word)));
    format!("{function}{}\n", words.collect::<String>())
}

/// The lines of the wrapper script that upload the job's output to URLs.
fn upload_script(spec: &JobSpec) -> String {
    let mut script = String::new();
    let mut remapped = Vec::new();
    for remap in spec.output_remaps.iter().flat_map(|list| &list.items) {
        remapped.push(remap.name.as_str());
        if let Some(plugin) = plugin_for_url(spec, &remap.value) {
            script += &shell_call("upload", &[plugin, &remap.value, &remap.name]);
        }
    }
    let Some(plugin) = plugin_for_url(spec, spec.output_destination()) else {
        return script;
    };
    let destination = spec.output_destination().trim_end_matches('/');
    let Some(named) = &spec.transfer_output else {
        return script
            + &shell_call(
                "upload_new",
                &[vec![plugin, destination], remapped].concat(),
            );
    };
    for name in named
        .items
        .iter()
        .filter(|name| !remapped.contains(&name.as_str()))
    {
        let url = match name {
            name if spec.preserve_paths() => {
                format!("{destination}/{}", name.trim_end_matches('/'))
            }
            name if name.ends_with('/') => destination.to_owned(),
            name => format!("{destination}/{}", base_name(name)),
        };
        script += &shell_call("upload", &[plugin, &url, name]);
    }
    script
}

/// Wraps a program in a script that runs the plugin transfers.
pub(super) fn wrap(spec: &JobSpec, program: &mut JobProgram) {
    let mut script = include_str!("plugins.sh").to_owned();
    for url in spec.transfer_input.iter().flat_map(|list| &list.items) {
        if let Some(plugin) = input_plugin(spec, url) {
            script += &shell_call("transfer in", &[plugin, url, base_name(url)]);
        }
    }
    script += "mark_start\n";
    let uploads = upload_script(spec);
    if uploads.is_empty() {
        script += "exec \"$@\"\n";
    } else {
        // The program still gets its grace period when both it and the shell receive SIGTERM.
        script += "trap 'exit 143' TERM\n\"$@\"\ncode=$?\n";
        if let Some(code) = spec.checkpoint_exit_code {
            script += &format!("[ $code != {code} ] || exit $code\n");
        }
        if spec.output_on_success() {
            script += &format!("[ $code = {} ] || exit $code\n", spec.success_exit_code());
        }
        script += &format!("{uploads}exit $code\n");
    }
    let path = std::mem::replace(&mut program.path, "/bin/sh".to_owned());
    program
        .arguments
        .splice(..0, ["-c".to_owned(), script, "sh".to_owned(), path]);
}
