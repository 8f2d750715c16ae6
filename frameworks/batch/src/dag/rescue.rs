//! Rescue files: a failed DAG records its completed nodes, so that the next run does only the rest.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::manager::{DagManager, DagNodeStage};
use super::{Dag, DagNodeKind};

/// The maximum number of rescue files of a DAG.
pub const NUMBER_MAX: u32 = 999;

/// The name of a rescue file, such as `x.dag.rescue001`.
pub fn name(file: &str, number: u32) -> String {
    format!("{file}.rescue{number:03}")
}

/// The number of the newest rescue file.
pub fn latest(file: &str) -> Option<u32> {
    (1..=NUMBER_MAX).rfind(|number| Path::new(&name(file, *number)).exists())
}

/// The number of the rescue file to write next. The last one is overwritten.
pub fn next(file: &str) -> u32 {
    latest(file).map_or(1, |number| NUMBER_MAX.min(number + 1))
}

/// The path of a save point file. A bare name is placed in `save_files` next to the DAG file.
pub fn save_point(graph: &Path, name: &str) -> PathBuf {
    if name.contains('/') {
        name.into()
    } else {
        graph.with_file_name("save_files").join(name)
    }
}

/// The text of a rescue file.
pub fn text(file: &str, manager: &DagManager) -> String {
    let nodes = manager.graph.nodes.iter().zip(manager.progress());
    let done: Vec<&str> = nodes
        .clone()
        .filter(|(node, progress)| {
            progress.stage == DagNodeStage::Done && node.kind == DagNodeKind::Job
        })
        .map(|(node, _)| node.name.as_str())
        .collect();
    let failed = nodes
        .clone()
        .filter(|(_, progress)| progress.stage == DagNodeStage::Failed);
    let failed: Vec<&str> = failed.map(|(node, _)| node.name.as_str()).collect();
    let mut text = format!(
        "# Rescue DAG file, of {file}\n# Total number of Nodes: {}\n# Nodes premarked DONE: {}\n\
         # Nodes that failed: {}\n#   {}<ENDLIST>\n\n",
        manager.graph.nodes.len(),
        done.len(),
        failed.len(),
        failed
            .iter()
            .flat_map(|name| [*name, ","])
            .collect::<String>()
    );
    for (node, progress) in nodes.filter(|(node, _)| node.kind == DagNodeKind::Job) {
        let name = &node.name;
        if progress.stage == DagNodeStage::Done {
            let _infallible = writeln!(text, "DONE {name}");
        }
        let _infallible = match node.retries {
            (0, _) => Ok(()),
            (n, None) => writeln!(text, "RETRY {name} {n}"),
            (n, Some(code)) => writeln!(text, "RETRY {name} {n} UNLESS-EXIT {code}"),
        };
    }
    text
}

/// A line of a rescue file that marks no node of the DAG as done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} does not refer to a node of this DAG; remove the file to start over")]
pub struct RescueFileError {
    /// Counted from 1.
    pub line: usize,
}

/// Marks the nodes that a rescue file lists as done.
///
/// # Errors
/// A line is invalid, or names a node that is not in the DAG.
pub fn apply(graph: &mut Dag, text: &str) -> Result<(), RescueFileError> {
    let mut names: std::collections::BTreeMap<String, usize> = std::collections::BTreeMap::new();
    for (node_index, node) in graph.nodes.iter().enumerate() {
        names.insert(node.name.clone(), node_index);
    }
    for (line, number) in text.lines().zip(1..) {
        let mut words = line.split_whitespace();
        let (Some(word), Some(name)) = (words.next(), words.next()) else {
            continue;
        };
        if word.starts_with('#') {
            continue;
        }
        // Retry counts start over.
        if word.eq_ignore_ascii_case("RETRY") {
            continue;
        }
        let node_index = names
            .get(name)
            .filter(|_| word.eq_ignore_ascii_case("DONE"));
        let node = node_index.and_then(|node_index| graph.nodes.get_mut(*node_index));
        let node = node.ok_or(RescueFileError { line: number })?;
        node.done = true;
    }
    Ok(())
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::NUMBER_MAX as MOST;
