//! The commands of the Java universe.

use std::path::Path;

use allotment_proto::internal::allot::{JobJava, JobSpec};

use super::super::commands::SubmitCommand;
use super::super::quote;
use super::super::values::unquoted;
use super::{JobSpecBuilder, SubmitCommandReader, add_requirement, path_text};
use crate::internal::core::java::UNIVERSE;

impl JobSpecBuilder<'_> {
    pub(super) fn read_java(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
        spec: &mut JobSpec,
    ) {
        if spec.universe != Some(UNIVERSE) {
            return;
        }
        if spec.arguments.is_none() {
            let problem = "the first argument of a Java job must be its main class";
            reader.refuse(SubmitCommand::Arguments, problem);
        }
        let jar_files = reader.named(&["jar_files", "jarfiles"], |value| {
            let names = unquoted(value).split(|c: char| c == ',' || c.is_whitespace());
            let file = |name| {
                let path = path_text(&Path::new(spec.initial_dir()).join(name));
                self.files.check_file(&path).map(|()| path)
            };
            names.filter(|name| !name.is_empty()).map(file).collect()
        });
        let vm_arguments = reader.named(&["java_vm_args", "java_vm_arguments"], quote::arguments);
        spec.java = Some(JobJava {
            vm_arguments: vm_arguments.unwrap_or_default(),
            jar_files: jar_files.unwrap_or_default(),
        });
    }

    /// A Java job without an image needs an agent with Java.
    pub(super) fn require_java(spec: &mut JobSpec) {
        if spec.java.is_some() && spec.container.is_none() {
            add_requirement(spec, "TARGET.HasJava");
        }
    }
}
