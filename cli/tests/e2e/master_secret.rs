//! Seeded histories of what happens to a master's `secret` between its runs. The oracle is a ledger
//! of the values that `allot secret set` has acknowledged: each stays readable, or every health
//! command says that it is not, and its advice brings them back. Meanwhile nothing new is encrypted,
//! and no backup passes as complete. A series of backups keeps every value that it once had.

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
    fn start(flags: &'static [&'static str]) -> Self {
        let mut history = Self {
            directory: temp_dir(),
            flags,
            port: free_port(),
            master: None,
            ledger: Vec::new(),
        };
        history.restart(&[]);
        history
    }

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

    /// Whether a new secret was accepted.
    fn set(&mut self, value: u64) -> bool {
        let (path, file) = (format!("/s{}", self.ledger.len()), self.path("value"));
        fs::write(&file, value.to_string()).unwrap();
        let set = self.allot(&["secret", "set", &path, "--file", text(&file)]);
        self.ledger
            .extend((set.code == 0).then(|| (path, value.to_string())));
        set.code == 0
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
        let backup = self.allot(&["backup", text(&self.path("backup"))]);
        assert_eq!(backup.code == 0, is_readable, "{case}: {backup:?}");
        let _absent = fs::remove_file(self.path("backup"));
    }

    /// The file that `allot master check` names.
    fn advised_secret(&self) -> PathBuf {
        let advice = self.allot(&["master", "check"]).stdout;
        let (_, file) = advice.split_once("--secret-file ").unwrap();
        file.lines().next().unwrap().trim_end_matches('.').into()
    }
}

fn check_history(flags: &'static [&'static str], seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut history = History::start(flags);
    assert!(history.set(random.u64(..)));
    let (file, copy) = (history.path("data/secret"), history.path("copy"));
    fs::copy(&file, &copy).unwrap();
    let mut mishaps = Mishap::ALL;
    random.shuffle(&mut mishaps);
    for mishap in mishaps {
        let case = format!("{flags:?}, seed {seed}, {mishap:?} of {mishaps:?}");
        history.stop();
        mishap.apply(&file, &mut random);
        // Naming the default file changes nothing, if there is one.
        let names_file = mishap != Mishap::BothDeleted && random.bool();
        history.restart(&["--secret-file", text(&file)][..2 * usize::from(names_file)]);
        let is_readable = history.reads_all();
        let is_lost = [Mishap::Replaced, Mishap::BothDeleted].contains(&mishap);
        assert_eq!(is_readable, !is_lost, "{case}");
        history.check_reports(is_readable, &case);
        assert_eq!(history.set(random.u64(..)), is_readable, "{case}");
        if is_lost {
            if !flags.contains(&"--secure") {
                assert_ne!(history.allot(&["secure", "begin"]).code, 0, "{case}");
            }
            let right = match mishap {
                Mishap::Replaced => history.advised_secret(),
                _ => copy.clone(),
            };
            history.restart(&["--secret-file", text(&right)]);
            assert!(history.reads_all(), "{case}");
        }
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

#[test]
fn a_running_master_writes_its_deleted_secret_again_and_reports_a_replaced_one() {
    let histories = [Mishap::BothDeleted, Mishap::Replaced].map(|mishap| {
        let mut history = History::start(&[]);
        assert!(history.set(1));
        mishap.apply(
            &history.path("data/secret"),
            &mut fastrand::Rng::with_seed(3),
        );
        history
    });
    let [mut deleted, replaced] = histories;
    // Both need the next scrub.
    eventually("the secret is back", || {
        deleted.path("data/secret").exists().then_some(())
    });
    deleted.restart(&[]);
    assert!(deleted.reads_all());
    let advice = format!("copy {} over it", text(&replaced.path("data/secret.old.1")));
    eventually("the change is reported", || {
        replaced
            .allot(&["status"])
            .stdout
            .contains(&advice)
            .then_some(())
    });
}

#[test]
fn an_unsecured_cluster_recovers_from_a_lost_secret_by_setting_its_values_again() {
    let mut history = History::start(&[]);
    assert!(history.set(1) && history.set(2));
    let backups = history.path("backups");
    fs::create_dir(&backups).unwrap();
    let back_up = ["backup", text(&backups), "--keep=1", "--allow-missing"];
    let complete = history
        .allot(&[&back_up[..], &["-o", "json"]].concat())
        .json();
    history.stop();
    Mishap::Replaced.apply(
        &history.path("data/secret"),
        &mut fastrand::Rng::with_seed(4),
    );
    history.restart(&[]);
    history.ledger.clear();
    assert!(history.set(3));
    let report = history.allot(&["status"]).stdout;
    assert!(
        report.contains("cannot decrypt 1 of 2 stored secrets"),
        "{report}"
    );
    assert!(report.contains("secret.old.1"), "{report}");
    history.allot(&back_up).ok();
    assert!(Path::new(complete["file"].as_str().unwrap()).exists());
    assert!(history.set(4) && history.reads_all());
    history.check_reports(true, "all are set again");
}

#[test]
fn a_series_of_backups_keeps_the_secrets_of_every_cluster_that_lost_its_registry() {
    let (mut history, mut random) = (History::start(&[]), fastrand::Rng::with_seed(5));
    let (backups, log) = (history.path("backups"), history.path("data/raft"));
    let keep = random.usize(1..=2);
    // Each cluster's last backup, and the values that were acknowledged before it.
    let mut clusters = Vec::<(PathBuf, Vec<(String, String)>)>::new();
    for n_earlier in 0..3 {
        let (mut file, mut notes) = (PathBuf::new(), String::new());
        for _ in 0..random.usize(keep..=keep + 1) {
            assert!(history.set(random.u64(..)));
            let keep = format!("--keep={keep}");
            let backup = history.allot(&["backup", text(&backups), &keep, "-o", "json"]);
            notes.clone_from(&backup.stderr);
            file = backup.json()["file"].as_str().unwrap().into();
        }
        assert_eq!(
            fs::read_dir(&backups).unwrap().count(),
            keep * (n_earlier + 1)
        );
        assert!(
            clusters
                .iter()
                .all(|it| notes.contains(text(it.0.strip_prefix(&backups).unwrap()))),
            "{notes}"
        );
        clusters.push((file, std::mem::take(&mut history.ledger)));
        history.stop();
        fs::remove_dir_all(&log).unwrap();
        history.restart(&[]);
        eventually("the master warns", || {
            let log = history.master.as_ref().unwrap().stderr();
            log.contains("has lost the registry").then_some(())
        });
    }
    for (n, (file, ledger)) in clusters.into_iter().enumerate() {
        history.stop();
        let (data, parts) = (history.path("data"), history.path(&format!("parts{n}")));
        fs::remove_dir_all(&data).unwrap();
        history
            .allot(&["backup", text(&file), "--extract", text(&parts)])
            .ok();
        let registry = parts.join("registry.backup");
        history
            .allot(&["master", "restore", text(&registry), "--data", text(&data)])
            .ok();
        history.restart(&["--secret-file", text(&parts.join("secret"))]);
        history.ledger = ledger;
        assert!(history.reads_all(), "cluster {n}");
    }
}

#[test]
fn a_schedule_follows_a_new_passphrase_and_keeps_the_backups_of_the_old_one() {
    let history = History::start(&[]);
    let [backups, current, old, new] =
        ["backups", "current", "old", "new"].map(|it| history.path(it));
    fs::write(&old, "the old passphrase").unwrap();
    fs::write(&new, "the new passphrase").unwrap();
    fs::copy(&old, &current).unwrap();
    let master = format!("--master=http://127.0.0.1:{}", history.port);
    let mut every = command(&["backup", text(&backups), "--every=1s", "--keep=1", &master]);
    every.args(["--passphrase-file", text(&current)]);
    let mut every = ComponentProcess::start_command(every);
    every.line("verified");
    fs::copy(&new, &current).unwrap();
    eventually("the old backup is named", || {
        every.stderr().contains("stay, because").then_some(())
    });
    assert_eq!(every.terminate(), 0);
    for passphrase in [old, new] {
        let verifies = |file: PathBuf| {
            let args = ["--verify", "--passphrase-file", text(&passphrase)];
            history
                .allot(&[&["backup", text(&file)], &args[..]].concat())
                .code
                == 0
        };
        let mut files = fs::read_dir(&backups).unwrap().map(|it| it.unwrap().path());
        assert!(files.any(verifies), "{}", passphrase.display());
    }
}

#[test]
fn a_series_of_partial_backups_keeps_every_secret_that_a_value_needs() {
    let (mut history, mut random) = (History::start(&[]), fastrand::Rng::with_seed(6));
    assert!((0..4).all(|value| history.set(value)));
    let (backups, file) = (history.path("backups"), history.path("data/secret"));
    history.ledger.clear();
    // Each of these has encrypted one of the values.
    let mut secrets = Vec::new();
    for value in 0..3 {
        history.stop();
        Mishap::Replaced.apply(&file, &mut random);
        history.restart(&[]);
        assert!(history.set(value));
        secrets.push(fs::read_to_string(&file).unwrap().trim().to_owned());
        for _ in 0..random.usize(1..=2) {
            let back_up = ["backup", text(&backups), "--keep=1", "--allow-missing"];
            history.allot(&back_up).ok();
        }
    }
    let mut kept = Vec::new();
    for (n, backup) in fs::read_dir(&backups).unwrap().enumerate() {
        let (backup, parts) = (backup.unwrap().path(), history.path(&format!("parts{n}")));
        let extract = ["backup", text(&backup), "--extract", text(&parts)];
        history.allot(&extract).ok();
        let secret = fs::read_to_string(parts.join("secret")).unwrap();
        kept.push(secret.trim().to_owned());
    }
    kept.sort();
    secrets.sort();
    assert_eq!(kept, secrets);
}
