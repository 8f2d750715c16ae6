//! The paths of a job that follow its initial directory.
//!
//! A description has only absolute paths. Its `fixed_paths` says which of them were also written
//! so, because those stay where they are when the directory changes, as in HTCondor.

use std::collections::BTreeSet;

use allotment_proto::internal::allot::{JobFixedPaths, JobSpec};

use crate::internal::core::plugins::scheme;

/// The number of `fixed_paths` in `reset`.
const FIXED_PATHS: u32 = 55;

/// The place of a path in a description.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathField {
    /// `input`.
    Input,
    /// `output`.
    Output,
    /// `error`.
    Error,
    /// `output_destination`.
    OutputDestination,
    /// This item of `transfer_input`.
    TransferInput(usize),
    /// The destination of this item of `output_remaps`.
    OutputRemap(usize),
}

impl PathField {
    fn is_replaced_by(self, changes: &JobSpec) -> bool {
        match self {
            Self::Input => changes.input.is_some(),
            Self::Output => changes.output.is_some(),
            Self::Error => changes.error.is_some(),
            Self::OutputDestination => changes.output_destination.is_some(),
            Self::TransferInput(_) => changes.transfer_input.is_some(),
            Self::OutputRemap(_) => changes.output_remaps.is_some(),
        }
    }

    fn add_to(self, fixed: &mut JobFixedPaths) {
        match self {
            Self::Input => fixed.input = Some(true),
            Self::Output => fixed.output = Some(true),
            Self::Error => fixed.error = Some(true),
            Self::OutputDestination => fixed.output_destination = Some(true),
            Self::TransferInput(n) => fixed.transfer_input.extend(u32::try_from(n)),
            Self::OutputRemap(n) => fixed.output_remaps.extend(u32::try_from(n)),
        }
    }
}

/// Records that the user gave the path in `field` as `written`.
pub fn record_form(fixed: &mut Option<JobFixedPaths>, field: PathField, written: &str) {
    if is_absolute(written) {
        field.add_to(fixed.get_or_insert_default());
    }
}

/// Whether a path or a `file://` URL is absolute.
fn is_absolute(written: &str) -> bool {
    written.starts_with('/') || written.starts_with("file:///")
}

fn fixed_fields(fixed: &JobFixedPaths) -> BTreeSet<PathField> {
    let single = [
        fixed.input().then_some(PathField::Input),
        fixed.output().then_some(PathField::Output),
        fixed.error().then_some(PathField::Error),
        (fixed.output_destination()).then_some(PathField::OutputDestination),
    ];
    let inputs = (fixed.transfer_input.iter()).map(|n| PathField::TransferInput(*n as usize));
    let remaps = (fixed.output_remaps.iter()).map(|n| PathField::OutputRemap(*n as usize));
    (inputs.chain(remaps).chain(single.into_iter().flatten())).collect()
}

/// The paths of a description that may follow its initial directory.
pub(crate) fn paths(spec: &mut JobSpec) -> impl Iterator<Item = (PathField, &mut String)> {
    let single = [
        Some(PathField::Input).zip(spec.input.as_mut()),
        Some(PathField::Output).zip(spec.output.as_mut()),
        Some(PathField::Error).zip(spec.error.as_mut()),
        Some(PathField::OutputDestination).zip(spec.output_destination.as_mut()),
    ];
    let inputs = spec.transfer_input.iter_mut().flat_map(|it| &mut it.items);
    let inputs = (0..).map(PathField::TransferInput).zip(inputs);
    let remaps = spec.output_remaps.iter_mut().flat_map(|it| &mut it.items);
    let remaps = ((0..).map(PathField::OutputRemap)).zip(remaps.map(|remap| &mut remap.value));
    inputs.chain(remaps).chain(single.into_iter().flatten())
}

/// Moves the paths that nodes of a parallel job have for themselves, if they are in its directory.
fn move_nodes(job: &mut JobSpec, directory: &str) {
    let nodes = job.parallel.iter_mut().flat_map(|it| &mut it.nodes);
    let own = nodes.filter_map(|it| it.changes.as_mut());
    for own in own.filter(|it| it.initial_dir.is_none()) {
        own.initial_dir.clone_from(&job.initial_dir);
        if own.fixed_paths.is_none() && !own.reset.contains(&FIXED_PATHS) {
            own.fixed_paths.clone_from(&job.fixed_paths);
        }
        let mut changes = JobSpec {
            initial_dir: Some(directory.to_owned()),
            ..JobSpec::default()
        };
        resolve(own, &mut changes);
        own.initial_dir = None;
    }
}

/// Moves the relative paths of `current` to the initial directory that it has after `changes`, and
/// makes those of `changes` absolute.
pub(crate) fn resolve(current: &mut JobSpec, changes: &mut JobSpec) {
    let old = format!("{}/", current.initial_dir().trim_end_matches('/'));
    let new = changes.initial_dir.as_deref().unwrap_or(&old);
    let new = format!("{}/", new.trim_end_matches('/'));
    if new != old {
        move_nodes(current, &new);
    }
    let mut fixed = fixed_fields(&current.fixed_paths.take().unwrap_or_default());
    for (field, path) in paths(current).filter(|_| new != old) {
        if path.starts_with(&old) && !fixed.contains(&field) {
            path.replace_range(..old.len(), &new);
        } else if path.starts_with('/') {
            // It must also stay if it is below the new directory, and that changes again.
            fixed.insert(field);
        }
    }
    fixed.retain(|field| !field.is_replaced_by(changes));
    let make_absolute = |path: &mut String| {
        if !path.is_empty() && !path.starts_with('/') && scheme(path).is_none() {
            path.insert_str(0, &new);
        }
    };
    for (field, path) in paths(changes) {
        fixed.extend(path.starts_with('/').then_some(field));
        make_absolute(path);
    }
    changes.log.iter_mut().for_each(make_absolute);
    if current.transfer_executable != Some(false) {
        changes.executable.iter_mut().for_each(make_absolute);
    }
    for field in fixed {
        field.add_to(current.fixed_paths.get_or_insert_default());
    }
}
