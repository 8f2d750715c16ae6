//! `gpus:auto`: the number of GPU devices on the machine, or of GPUs in the agent's batch job.
//!
//! This is never the default, because an agent with GPUs is offered only to frameworks that declare
//! GPU support.

use allotment_containerizer::nvidia_numbers;

use std::path::Path;

/// Replaces `gpus:auto` in a resource text with the detected number.
pub(super) fn resolve_auto_gpus(text: &str, dev: &Path) -> String {
    let parts = text.split(';').map(|part| match part.split_once(':') {
        Some((name, value))
            if name.trim() == "gpus" && value.trim().eq_ignore_ascii_case("auto") =>
        {
            let n_job_gpus = crate::allocation::gpus().map(|names| names.len());
            format!(
                "gpus:{}",
                n_job_gpus.unwrap_or_else(|| nvidia_numbers(dev).len())
            )
        }
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join(";")
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbered_devices_count() {
        let dev = tempfile::tempdir().unwrap();
        for name in ["nvidia0", "nvidia2", "nvidiactl", "nvidia-uvm", "sda1"] {
            std::fs::write(dev.path().join(name), "").unwrap();
        }
        assert_eq!(
            super::resolve_auto_gpus("cpus:4; gpus: auto", dev.path()),
            "cpus:4;gpus:2"
        );
    }
}
