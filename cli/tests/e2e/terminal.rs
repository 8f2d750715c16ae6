//! Interactive terminal behaviour: tables that fit the width, repeated listings, and completions.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::common::{E2eCluster, allot, command, finish};

/// Both sides of a pseudo-terminal with this many columns: the test's and the program's.
fn terminal(columns: u16) -> (OwnedFd, OwnedFd) {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = openpt(flags).unwrap();
    unlockpt(&ours).unwrap();
    let device = ioctl_tiocgptpeer(&ours, flags).unwrap();
    let size = Winsize {
        ws_row: 24,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    tcsetwinsize(&device, size).unwrap();
    (ours, device)
}

/// The output of `allot ARGS` on a terminal with this many columns, without colours.
fn on_terminal(cluster: &E2eCluster, columns: u16, args: &[&str]) -> String {
    let (ours, device) = terminal(columns);
    let mut allot = command(args);
    allot
        .env("ALLOT_MASTER", &cluster.url)
        .env("NO_COLOR", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::from(device));
    let mut child = allot.spawn().unwrap();
    // Close our copy of the program's side, or reading would never end.
    drop(allot);
    let mut shown = Vec::new();
    // Reading a terminal whose other side is closed returns an error.
    let _closed = File::from(ours).read_to_end(&mut shown);
    assert!(child.wait().unwrap().success(), "{args:?}");
    String::from_utf8(shown).unwrap().replace("\r\n", "\n")
}

#[test]
fn tables_fit_their_terminal_and_keep_the_ids() {
    let cluster = E2eCluster::start(&["cpus:1;mem:64"]);
    let id = cluster.list("node")[0]["id"].as_str().unwrap().to_owned();
    for columns in [80, 100, 200] {
        for listing in [&["node", "list"][..], &["master", "list"], &["events"]] {
            let shown = on_terminal(&cluster, columns, listing);
            let too_long = shown
                .lines()
                .find(|line| line.chars().count() > columns.into());
            assert_eq!(too_long, None, "{columns}: {shown}");
        }
        let nodes = on_terminal(&cluster, columns, &["node", "list"]);
        assert!(nodes.contains(&id), "{nodes}");
        assert_eq!(nodes.contains("--wide"), columns < 200, "{nodes}");
    }
    let whole = on_terminal(&cluster, 80, &["node", "list", "--wide"]);
    let piped = cluster.allot(&["node", "list"]).ok();
    for shown in [whole, piped] {
        assert!(
            shown.contains("URL") && shown.contains("http://"),
            "{shown}"
        );
        assert_eq!(shown.lines().count(), 2, "{shown}");
    }
}

#[test]
fn an_interactive_run_forwards_input_and_returns_the_exit_code() {
    let cluster = E2eCluster::start(&["cpus:1;mem:512"]);
    let (ours, device) = terminal(100);
    let mut allot = command(&["run", "--mem=64", "-it", "--", "sh"]);
    allot
        .env("ALLOT_MASTER", &cluster.url)
        .stdin(Stdio::from(device.try_clone().unwrap()))
        .stdout(Stdio::from(device.try_clone().unwrap()))
        .stderr(Stdio::from(device));
    let mut child = allot.spawn().unwrap();
    drop(allot);
    let mut ours = File::from(ours);
    let mut shown = String::new();
    let mut sees = |ours: &mut File, text: &str| {
        while !shown.contains(text) {
            let mut buffer = [0; 1024];
            let n = ours.read(&mut buffer).unwrap_or(0);
            assert!(n > 0, "{text:?} is not in {shown:?}");
            shown.push_str(&String::from_utf8_lossy(&buffer[..n]));
        }
    };
    // The first prompt is shown too, although the shell started before the attachment.
    let is_root = nix::unistd::geteuid().is_root();
    sees(&mut ours, if is_root { "# " } else { "$ " });
    ours.write_all(b"stty size; echo $((40 + 2)); exit 5\n")
        .unwrap();
    sees(&mut ours, "24 100\r\n42\r\n");
    assert_eq!(child.wait().unwrap().code(), Some(5));
}

/// The completions that bash offers for `line` with the cursor at its end.
fn completed(line: &[&str], master: &str) -> Vec<String> {
    let script = allot(&["completions", "bash"]).ok();
    let test = r#"
        eval "$SCRIPT"
        COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); COMP_TYPE=9
        _clap_complete_allot allot "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD-1]}"
        printf '%s\n' "${COMPREPLY[@]}"
    "#;
    let mut bash = Command::new("bash");
    bash.args(["--norc", "-c", test, "bash"])
        .args(line)
        .env("PATH", "/usr/bin:/bin")
        .env("SCRIPT", script)
        .env("ALLOT_MASTER", master);
    let ended = finish(&mut bash);
    assert_eq!(ended.stderr, "", "{line:?}");
    let offered = ended.ok();
    offered
        .lines()
        .filter(|l| !l.is_empty())
        .map(str::to_owned)
        .collect()
}

#[test]
fn a_shell_completes_what_is_in_the_cluster() {
    let cluster = E2eCluster::start(&["cpus:1;mem:64"]);
    let offered = |line: &[&str]| completed(line, &cluster.url);
    assert_eq!(offered(&["allot", "node", "show", ""]), ["localhost"]);
    let id = cluster.list("node")[0]["id"].as_str().unwrap().to_owned();
    assert_eq!(offered(&["allot", "node", "show", &id[..8]]), [id]);
    assert_eq!(
        offered(&["allot", "task", "list", "--node", "lo"]),
        ["localhost"]
    );
    assert!(offered(&["allot", "node", "dr"]).contains(&"drain".to_owned()));
    let nobody = completed(&["allot", "node", "show", ""], "http://127.0.0.1:1");
    assert!(
        nobody.iter().all(|flag| flag.starts_with("--")),
        "{nobody:?}"
    );
}
