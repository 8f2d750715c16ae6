//! The Java universe: a class or jar file becomes a command line of the agent's `java`.

use allotment_proto::internal::allot::{JobSpec, StringList};

use super::launch::base_name;

/// HTCondor's number for the Java universe.
pub(crate) const UNIVERSE: u32 = 10;

/// Jobs have the same pid in their namespaces and share `/tmp`. Their JVMs would compete for one
/// statistics file there, and print a warning to standard output.
const NO_PID_FILE: &str = "-XX:+PerfDisableSharedMem";

/// Converts a Java job to an ordinary command. Its files become inputs unless it runs `in_place`.
pub(super) fn as_command(spec: &mut JobSpec, in_place: bool) {
    let Some(java) = spec.java.take() else {
        return;
    };
    let code = spec.executable.replace("java".to_owned());
    let mut files = java.jar_files;
    if let Some(code) = code.filter(|code| !files.contains(code)) {
        files.push(code);
    }
    let entries = files
        .iter()
        .filter_map(|file| match (file.ends_with(".class"), in_place) {
            (true, true) => file.rsplit_once('/').map(|(directory, _)| directory),
            (true, false) => None,
            (false, true) => Some(file.as_str()),
            (false, false) => Some(base_name(file)),
        });
    let entries = entries.filter(|entry| *entry != spec.initial_dir());
    let class_path: Vec<&str> = std::iter::once(".").chain(entries).collect();
    let mut items = vec![
        NO_PID_FILE.to_owned(),
        "-classpath".to_owned(),
        class_path.join(":"),
    ];
    items.extend(java.vm_arguments);
    items.extend(spec.arguments.take().unwrap_or_default().items);
    spec.arguments = Some(StringList { items });
    if !in_place && spec.transfer_executable != Some(false) {
        let inputs = &mut spec.transfer_input.get_or_insert_default().items;
        files.retain(|file| !inputs.contains(file));
        inputs.extend(files);
    }
    spec.transfer_executable = Some(false);
}
