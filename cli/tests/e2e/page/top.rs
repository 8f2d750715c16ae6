//! `allot top` in tmux.

use std::process::Command;

use serde_json::json;

use super::WebUiTestCluster;
use crate::common::{eventually, finish};

/// A 100 by 24 terminal with its own tmux server.
struct Tmux<'a>(&'a WebUiTestCluster);

impl Tmux<'_> {
    fn run(&self, args: &[&str]) -> String {
        let mut tmux = Command::new("tmux");
        tmux.args(["-u", "-f", "/dev/null", "-S"])
            .arg(self.0.directory.path().join("tmux"));
        tmux.env("ALLOT_MASTER", &self.0.master)
            .env("XDG_CONFIG_HOME", "/nowhere");
        finish(tmux.args(args)).stdout
    }

    /// Sends these keys, and returns the screen once it shows `text`.
    #[track_caller]
    fn after(&self, keys: &[&str], text: &str) -> String {
        self.run(&[&["send-keys"], keys].concat());
        eventually(text, || {
            Some(self.run(&["capture-pane", "-p"])).filter(|shown| shown.contains(text))
        })
    }
}

impl Drop for Tmux<'_> {
    fn drop(&mut self) {
        self.run(&["kill-server"]);
    }
}

#[test]
#[ignore = "needs tmux and curl"]
fn keys_lead_into_a_task_its_log_and_a_shell_and_back() {
    let local = WebUiTestCluster::start(&[]);
    let writes = r"printf '\033]2;taken\007\nserving\n'; echo warned >&2; sleep 1000";
    local.add(&json!({ "id": "/web", "cmd": writes, "env": { "PS1": "inside> " } }));
    local.add(&json!({ "id": "/large", "cmd": "true", "cpus": 32 }));
    let task = local.running();
    assert!(local.allot(&["top"]).ok().contains(&task));

    let tmux = Tmux(&local);
    let top = format!(
        "'{}' top; echo left with $?; sleep 60",
        env!("CARGO_BIN_EXE_allot")
    );
    tmux.run(&["new-session", "-d", "-x100", "-y24", "sh", "-c", &top]);
    assert!(tmux.after(&[], "Requests 32 cores").contains("1 allocated"));
    tmux.after(&["a"], "AGENT (3)");
    tmux.after(&["t", "/", "web", "Enter"], "/web");
    tmux.after(&[], "TASK (1)");
    tmux.after(&["Enter"], "serving");
    assert!(!tmux.run(&["display-message", "-p", "#T"]).contains("taken"));
    tmux.after(&["e"], "warned");
    tmux.after(&["s"], "inside>");
    tmux.after(&["echo in $MARATHON_APP_ID", "Enter"], "in /web");
    tmux.after(&["exit", "Enter"], "warned");
    local.process.signal("TERM");
    tmux.after(&[], "cannot reach the master");
    tmux.after(&["q"], "left with 0");
}
