//! The submit commands for special transfers: checkpoints, and URLs with their plugins.

use std::path::Path;

use allotment_proto::internal::allot::{FileTransfer, JobSpec};

use super::super::commands::SubmitCommand;
use super::super::error::SubmitPathError;
use super::super::lines::shorten;
use super::super::paths::{self, PathField};
use super::super::values::{boolean, list, unquoted};
use super::{
    JobSpecBuilder, SubmitCommandReader, add_requirement, parse_sandbox_paths, path_text, variables,
};
use crate::internal::core::plugins::{CURL, scheme};

/// Keeps a URL as it is, and converts a path or a `file://` URL to an absolute path.
pub(super) fn resolve_location(directory: &str, source_text: &str) -> String {
    let source_text = source_text.strip_prefix("file://").unwrap_or(source_text);
    scheme(source_text).map_or_else(
        || path_text(&Path::new(directory).join(source_text)),
        |_| source_text.to_owned(),
    )
}

impl JobSpecBuilder<'_> {
    pub(super) fn read_transfers(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
        spec: &mut JobSpec,
    ) {
        spec.checkpoint_exit_code = reader.number(SubmitCommand::CheckpointExitCode, 0, 255);
        spec.checkpoint_files =
            reader.value(SubmitCommand::TransferCheckpointFiles, parse_sandbox_paths);
        if spec.checkpoint_exit_code.is_some() && spec.parallel.is_some() {
            reader.refuse(
                SubmitCommand::CheckpointExitCode,
                "parallel jobs do not support checkpoints; remove it",
            );
        }
        spec.preserve_paths = reader
            .value(SubmitCommand::PreserveRelativePaths, boolean)
            .filter(|flag| *flag);
        spec.output_destination = reader.value(SubmitCommand::OutputDestination, |source_text| {
            let to = resolve_location(spec.initial_dir(), unquoted(source_text));
            if scheme(&to).is_none() {
                self.files.check_directory(&to)?;
                let field = paths::PathField::OutputDestination;
                paths::record_form(&mut spec.fixed_paths, field, unquoted(source_text));
            }
            Ok::<_, SubmitPathError>(to)
        });
        let job_plugins = reader.value(SubmitCommand::TransferPlugins, |source_text| {
            self.own_plugins(source_text, spec)
        });
        let mut plugins = job_plugins.unwrap_or_default();
        if spec.file_transfer() == FileTransfer::No {
            return;
        }
        let is_web = |scheme: &String| scheme == "http" || scheme == "https";
        let inputs = spec.transfer_input.iter().flat_map(|list| &list.items);
        let inputs = inputs
            .filter_map(|url| scheme(url))
            .filter(|scheme| !is_web(scheme));
        let remaps = spec.output_remaps.iter().flat_map(|list| &list.items);
        let outputs = remaps
            .map(|remap| &remap.value)
            .chain(&spec.output_destination);
        let schemes: Vec<String> = inputs
            .chain(outputs.filter_map(|url| scheme(url)))
            .collect();
        for scheme in schemes {
            if plugins.iter().any(|(known, _)| *known == scheme) {
                continue;
            }
            if is_web(&scheme) {
                plugins.push((scheme, CURL.to_owned()));
                continue;
            }
            let attribute = format!("TransferPlugin_{}", scheme.replace(['+', '-', '.'], "_"));
            self.warn(&format!(
                "`transfer_plugins` has no plugin for {scheme}://, so the job waits for an agent \
                 with the attribute {attribute}"
            ));
            add_requirement(spec, &format!("isString(TARGET.{attribute})"));
            spec.machine_macros = Some(true);
            plugins.push((scheme, format!("$$({attribute})")));
        }
        spec.plugins = variables(plugins);
        if spec.plugins.is_some() && spec.container.is_some() && spec.executable.is_none() {
            reader.refuse(
                SubmitCommand::Executable,
                "transfer plugins wrap the job's program, so you must specify it",
            );
        }
    }

    /// Parses `a,b = one.py; c = other`. The plugins are transferred with the job's inputs.
    fn own_plugins(
        &mut self,
        source_text: &str,
        spec: &mut JobSpec,
    ) -> Result<Vec<(String, String)>, SubmitPathError> {
        let mut plugins = Vec::new();
        for pair in unquoted(source_text)
            .split(';')
            .filter(|pair| !pair.trim().is_empty())
        {
            let (schemes, program) =
                pair.split_once('=')
                    .ok_or_else(|| SubmitPathError::InvalidPlugin {
                        value: shorten(pair),
                    })?;
            let path = resolve_location(spec.initial_dir(), program.trim());
            self.files.check_file(&path)?;
            let name = format!("./{}", path.rsplit('/').next().unwrap_or_default());
            plugins.extend(list(schemes).map(|scheme| (scheme.to_ascii_lowercase(), name.clone())));
            let inputs = &mut spec.transfer_input.get_or_insert_default().items;
            if !inputs.contains(&path) {
                let field = PathField::TransferInput(inputs.len());
                paths::record_form(&mut spec.fixed_paths, field, program.trim());
                inputs.push(path);
            }
        }
        Ok(plugins)
    }
}
