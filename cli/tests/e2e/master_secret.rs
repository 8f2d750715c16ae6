//! Seeded histories of what happens to a master's `secret` between its runs. The oracle is a ledger
//! of the values that `allot secret set` has acknowledged: each stays readable, or every health
//! command says that it is not, and its advice brings them back.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::common::{
    ComponentProcess, FinishedCommand, command, eventually, finish, free_port, temp_dir, text,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mishap {
    /// Other letters, with the file's time unchanged.
    Rot,
    Truncated,
    Deleted,
    SpareDamaged,
    /// An editor saves it with another line ending.
    Saved,
    /// An operator writes another secret into it.
    Replaced,
    BothDeleted,
}

impl Mishap {
    const ALL: [Self; 7] = [
        Self::Rot,
        Self::Truncated,
        Self::Deleted,
        Self::SpareDamaged,
        Self::Saved,
        Self::Replaced,
        Self::BothDeleted,
    ];

    fn apply(self, file: &Path, random: &mut fastrand::Rng) {
        let (mut bytes, spare) = (fs::read(file).unwrap(), file.with_extension("spare"));
        let len = bytes.trim_ascii().len();
        let start = random.usize(..len);
        match self {
            Self::Rot | Self::Replaced => {
                let time = fs::metadata(file).unwrap().modified().unwrap();
                bytes[start..random.usize(start + 1..=len)].fill_with(|| random.u8(b'G'..=b'Z'));
                fs::write(file, bytes).unwrap();
                if self == Self::Rot {
                    File::open(file).unwrap().set_modified(time).unwrap();
                }
            }
            Self::Truncated => fs::write(file, &bytes[..start]).unwrap(),
            Self::Deleted => fs::remove_file(file).unwrap(),
            Self::SpareDamaged => fs::write(spare, &bytes[start..]).unwrap(),
            Self::Saved => fs::write(file, [bytes.trim_ascii(), b"\r\n"].concat()).unwrap(),
            Self::BothDeleted => {
                fs::remove_file(file).unwrap();
                fs::remove_file(spare).unwrap();
            }
        }
    }
}

struct History {
    directory: tempfile::TempDir,
    flags: &'static [&'static str],
    port: u16,
    master: Option<ComponentProcess>,
    /// Each secret's path and value.
    ledger: Vec<(String, String)>,
}

impl History {
    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn stop(&mut self) {
        if let Some(master) = self.master.take() {
            master.kill_9();
        }
    }

    fn restart(&mut self, flags: &[&str]) {
        self.stop();
        let (port, data) = (format!("--port={}", self.port), self.path("data"));
        let args = [&["master", &port, "--data", text(&data)], self.flags, flags].concat();
        self.master
            .insert(ComponentProcess::start(&args))
            .ready("master");
        eventually("the master leads", || {
            (self.allot(&["secret", "list"]).code == 0).then_some(())
        });
    }

    fn allot(&self, args: &[&str]) -> FinishedCommand {
        let mut command = command(args);
        command.env("ALLOT_MASTER", format!("http://127.0.0.1:{}", self.port));
        if self.flags.contains(&"--secure") {
            command.env("ALLOT_CREDENTIALS", self.path("data/admin.pem"));
        }
        finish(&mut command)
    }

    fn set(&mut self, value: String) {
        let (path, file) = (format!("/s{}", self.ledger.len()), self.path("value"));
        fs::write(&file, &value).unwrap();
        self.allot(&["secret", "set", &path, "--file", text(&file)])
            .ok();
        self.ledger.push((path, value));
    }

    fn reads_all(&self) -> bool {
        self.ledger.iter().all(|(path, value)| {
            let read = self.allot(&["secret", "get", path]);
            assert!(read.code != 0 || read.stdout == *value, "{read:?}");
            read.code == 0
        })
    }

    fn check_reports(&self, is_readable: bool, case: &str) {
        for args in [&["status"][..], &["doctor"], &["master", "check"]] {
            let report = self.allot(args);
            let is_reported = report.stdout.contains("--secret-file");
            assert_eq!(is_reported, !is_readable, "{case}: {report:?}");
            assert!(is_readable || report.code != 0, "{case}: {report:?}");
        }
    }

    /// The files that the advice names.
    fn earlier_secrets(&self) -> Vec<PathBuf> {
        let numbered = (1..).map(|number| self.path(&format!("data/secret.old.{number}")));
        numbered.take_while(|path| path.exists()).collect()
    }
}

fn check_history(flags: &'static [&'static str], seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut history = History {
        directory: temp_dir(),
        flags,
        port: free_port(),
        master: None,
        ledger: Vec::new(),
    };
    history.restart(&[]);
    history.set(random.u64(..).to_string());
    let (file, copy) = (history.path("data/secret"), history.path("copy"));
    fs::copy(&file, &copy).unwrap();
    let mut mishaps = Mishap::ALL;
    random.shuffle(&mut mishaps);
    for mishap in mishaps {
        let case = format!("{flags:?}, seed {seed}, {mishap:?} of {mishaps:?}");
        history.stop();
        mishap.apply(&file, &mut random);
        history.restart(&[]);
        let is_readable = history.reads_all();
        history.check_reports(is_readable, &case);
        let candidates = match mishap {
            Mishap::Replaced => history.earlier_secrets(),
            Mishap::BothDeleted => vec![copy.clone()],
            _ => Vec::new(),
        };
        let mut restores = |candidate: &PathBuf| {
            history.restart(&["--secret-file", text(candidate)]);
            history.reads_all()
        };
        assert!(
            is_readable || candidates.iter().any(&mut restores),
            "{case}"
        );
        history.set(random.u64(..).to_string());
    }
    history.restart(&[]);
    assert!(history.reads_all());
    history.check_reports(true, "the end");
}

#[test]
fn a_secured_cluster_reads_its_secrets_or_says_how_to() {
    check_history(&["--secure"], 1);
}

#[test]
fn an_unsecured_cluster_reads_its_secrets_or_says_how_to() {
    check_history(&[], 2);
}
