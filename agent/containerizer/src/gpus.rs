//! The GPU devices of this machine.

use std::path::Path;

/// The `N` of each `nvidiaN` in a directory of devices, in order.
pub fn nvidia_numbers(dev: &Path) -> Vec<u32> {
    let entries = std::fs::read_dir(dev).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut numbers: Vec<u32> = names
        .filter_map(|name| name.strip_prefix("nvidia")?.parse().ok())
        .collect();
    numbers.sort_unstable();
    numbers
}
