//! The submit commands for special transfers: checkpoints, and URLs with their plugins.

use std::path::Path;

use allotment_proto::allot::{FileTransfer, JobSpec};

use super::super::commands::Command;
use super::super::error::SubmitFileError;
use super::super::lines::shorten;
use super::super::values::{boolean, list, unquoted};
use super::{Builder, Reader, in_sandbox, require, text, variables};
use crate::core::plugins::{CURL, scheme};

/// Keeps a URL as it is, and converts a path or a `file://` URL to an absolute path.
pub(super) fn place(folder: &str, said: &str) -> String {
    let said = said.strip_prefix("file://").unwrap_or(said);
    scheme(said).map_or_else(|| text(&Path::new(folder).join(said)), |_| said.to_owned())
}

impl Builder<'_> {
    pub(super) fn read_transfers(&mut self, reader: &mut Reader<'_, '_>, spec: &mut JobSpec) {
        spec.checkpoint_exit_code = reader.number(Command::CheckpointExitCode, 0, 255);
        spec.checkpoint_files = reader.value(Command::TransferCheckpointFiles, in_sandbox);
        if spec.checkpoint_exit_code.is_some() && spec.parallel.is_some() {
            reader.refuse(
                Command::CheckpointExitCode,
                "parallel jobs do not support checkpoints; remove it",
            );
        }
        spec.preserve_paths = reader
            .value(Command::PreserveRelativePaths, boolean)
            .filter(|is| *is);
        spec.output_destination = reader.value(Command::OutputDestination, |said| {
            let to = place(spec.initial_dir(), unquoted(said));
            if scheme(&to).is_none() {
                self.files.folder(&to)?;
            }
            Ok::<_, SubmitFileError>(to)
        });
        let own = reader.value(Command::TransferPlugins, |said| {
            self.own_plugins(said, spec)
        });
        let mut plugins = own.unwrap_or_default();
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
            require(spec, &format!("isString(TARGET.{attribute})"));
            spec.machine_macros = Some(true);
            plugins.push((scheme, format!("$$({attribute})")));
        }
        spec.plugins = variables(plugins);
        if spec.plugins.is_some() && spec.container.is_some() && spec.executable.is_none() {
            reader.refuse(
                Command::Executable,
                "transfer plugins wrap the job's program, so you must specify it",
            );
        }
    }

    /// Parses `a,b = one.py; c = other`. The plugins are transferred with the job's inputs.
    fn own_plugins(
        &mut self,
        said: &str,
        spec: &mut JobSpec,
    ) -> Result<Vec<(String, String)>, SubmitFileError> {
        let mut plugins = Vec::new();
        for pair in unquoted(said)
            .split(';')
            .filter(|pair| !pair.trim().is_empty())
        {
            let (schemes, program) =
                pair.split_once('=')
                    .ok_or_else(|| SubmitFileError::InvalidPlugin {
                        value: shorten(pair),
                    })?;
            let path = place(spec.initial_dir(), program.trim());
            self.files.file(&path)?;
            let name = format!("./{}", path.rsplit('/').next().unwrap_or_default());
            plugins.extend(list(schemes).map(|scheme| (scheme.to_ascii_lowercase(), name.clone())));
            let inputs = &mut spec.transfer_input.get_or_insert_default().items;
            if !inputs.contains(&path) {
                inputs.push(path);
            }
        }
        Ok(plugins)
    }
}
