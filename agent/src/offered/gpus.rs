//! `gpus:auto`: the number of GPUs on the machine, or in the agent's batch job.
//!
//! This is never the default, because an agent with GPUs is offered only to frameworks that declare
//! GPU support.

use allotment_containerizer::{IsolatorSettings, count_gpus};
use allotment_types::{Fixed, ResourceName};

use crate::config::DeclaredResources;

fn count(settings: &IsolatorSettings) -> usize {
    let on_machine = || {
        count_gpus(&settings.cdi_spec_dirs).unwrap_or_else(|error| {
            tracing::error!(%error, "gpus:auto offers no GPU");
            0
        })
    };
    crate::allocation::gpus().map_or_else(on_machine, |names| names.len())
}

/// Replaces `gpus:auto` in a resource text with the number that the default settings give. `None`
/// if the text does not have it.
pub(super) fn resolve_auto_gpus(text: &str) -> Option<String> {
    let is_auto = |part: &&str| {
        part.split_once(':').is_some_and(|(name, value)| {
            name.trim() == "gpus" && value.trim().eq_ignore_ascii_case("auto")
        })
    };
    let part = text.split(';').find(is_auto)?;
    let n_gpus = count(&IsolatorSettings::default());
    Some(text.replace(part, &format!("gpus:{n_gpus}")))
}

impl DeclaredResources {
    /// Counts `gpus:auto` again, with the agent's own settings. Blocks.
    pub(crate) fn count_gpus(&mut self, settings: &IsolatorSettings) {
        if self.has_auto_gpus {
            let amount = Fixed::units(count(settings) as u64);
            self.resources =
                std::mem::take(&mut self.resources).with_scalar(ResourceName::GPUS, amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gpus_and_slices_of_any_vendors_specification_count() {
        let directory = tempfile::tempdir().unwrap();
        let devices = ["'0'", "'1:0'", "'1:1'", "all"]
            .map(|it| format!("{{name: {it}, containerEdits: {{}}}}"));
        let text = format!("kind: amd.com/gpu\ndevices: [{}]", devices.join(", "));
        std::fs::write(directory.path().join("amd.yaml"), text).unwrap();
        let settings = IsolatorSettings {
            cdi_spec_dirs: vec![directory.path().to_owned()],
            ..IsolatorSettings::default()
        };
        for (flag, expected) in [
            ("cpus:4; gpus: auto", "cpus:4;gpus:3"),
            ("gpus:1", "gpus:1"),
        ] {
            let mut declared = crate::resources(flag).unwrap();
            declared.count_gpus(&settings);
            assert_eq!(declared.resources, expected.parse().unwrap());
        }
    }
}
