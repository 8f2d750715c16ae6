//! Plugins that keep running after their agent was killed, and could change a network after its
//! removal.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Kills all plugins running for a container. Every plugin has the container's name in its
/// environment, and passes it to the plugins that it calls.
pub(super) async fn kill_all(container: &str) {
    const TRIES: u32 = 100;
    const PAUSE: Duration = Duration::from_millis(10);
    // One scan is not enough: a process in the middle of `exec` shows no environment.
    const EMPTY_SCANS: u32 = 2;
    let mut quiet = 0;
    for _ in 0..TRIES {
        let working = working_for(container);
        quiet = if working.is_empty() { quiet + 1 } else { 0 };
        if quiet == EMPTY_SCANS {
            return;
        }
        for process in working {
            let _ = kill(process, Signal::SIGKILL);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn working_for(container: &str) -> Vec<Pid> {
    let variable = format!("CNI_CONTAINERID={container}");
    let works = |process: &Pid| {
        let environment = std::fs::read(format!("/proc/{process}/environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|one| one == variable.as_bytes())
    };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.map(Pid::from_raw).filter(works).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[tokio::test]
    async fn the_plugins_of_one_container_are_killed() {
        let start = |container: &str| {
            let mut plugin = Command::new("sleep");
            plugin.arg("60").env("CNI_CONTAINERID", container);
            plugin.spawn().unwrap()
        };
        let [mine, other] = ["orphans-test", "orphans-test-2"];
        let [mut ended, mut left] = [start(mine), start(other)];
        while working_for(mine).is_empty() || working_for(other).is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let ending = std::thread::spawn(move || ended.wait().unwrap());
        kill_all(mine).await;
        assert!(!ending.join().unwrap().success());
        assert_eq!(working_for(other).len(), 1);
        left.kill().unwrap();
        left.wait().unwrap();
    }
}
