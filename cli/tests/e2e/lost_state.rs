//! Seeded histories in which a lone master or queue loses its state. The oracle is a ledger of the
//! secrets and jobs that were acknowledged. A series of backups keeps each one that it once had, and
//! a process whose files are deleted while it runs loses none.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::common::{eventually, finish, text};
use crate::site::NamedProcessCluster;

const PROCESSES: [&str; 2] = ["master-0", "batch"];

struct Ledger {
    site: NamedProcessCluster,
    n_items: usize,
    /// The names of the secrets and jobs that the cluster must have.
    items: BTreeSet<String>,
}

impl Ledger {
    fn start() -> Self {
        let mut site = NamedProcessCluster::start(false);
        site.add("batch");
        let mut ledger = Self {
            site,
            n_items: 0,
            items: BTreeSet::new(),
        };
        ledger.add_both();
        ledger
    }

    fn record(&mut self, name: String, args: &[&str]) -> bool {
        let is_accepted = self.site.allot(args).code == 0;
        self.n_items += 1;
        self.items.extend(is_accepted.then_some(name));
        is_accepted
    }

    fn add_secret(&mut self) -> bool {
        let name = format!("/secret-{}-", self.n_items);
        fs::write(self.site.path("value"), &name).unwrap();
        self.record(name.clone(), &["secret", "set", &name, "--file=value"])
    }

    fn add_job(&mut self) -> bool {
        let name = format!("job-{}-", self.n_items);
        let submit = format!("executable = /bin/true\narguments = {name}\nhold = true\nqueue\n");
        fs::write(self.site.path("held.sub"), submit).unwrap();
        self.record(name, &["job", "submit", "held.sub"])
    }

    fn add_both(&mut self) {
        eventually("a secret is accepted", || self.add_secret().then_some(()));
        eventually("a job is accepted", || self.add_job().then_some(()));
    }

    #[track_caller]
    fn check(&self, case: &str) {
        let list = |kind| {
            eventually("the cluster responds", || {
                let listed = self.site.allot(&[kind, "list", "--output=json"]);
                (listed.code == 0).then_some(listed.stdout)
            })
        };
        let listed = list("secret") + &list("job");
        let lost = Vec::from_iter(self.items.iter().filter(|it| !listed.contains(*it)));
        assert!(lost.is_empty(), "{case}: {lost:?} are not in {listed}");
    }

    fn copy(&self, from: &str, to: &str) {
        let _absent = fs::remove_dir_all(self.site.path(to));
        let [from, to] = [from, to].map(|it| self.site.path(it));
        finish(Command::new("cp").args(["-a", text(&from), text(&to)])).ok();
    }

    fn while_stopped(&mut self, work: impl FnOnce(&Self)) {
        for name in PROCESSES.into_iter().rev() {
            assert_eq!(self.site.take(name).terminate(), 0);
        }
        work(self);
        for name in PROCESSES {
            self.site.run(name, &[]);
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// A restart, after which the backups must rotate as usual.
    None,
    MasterReverted,
    MachineReverted,
    QueueForcedBack,
    QueueForcedEmpty,
}

/// The backups in one directory, with the items of each.
struct Series {
    name: &'static str,
    keep: usize,
    files: BTreeMap<PathBuf, BTreeSet<String>>,
}

impl Series {
    /// Returns the command's notes.
    fn back_up(&mut self, ledger: &Ledger, rotates: bool, case: &str) -> String {
        let keep = format!("--keep={}", self.keep);
        let args = ["backup", self.name, "--output=json", &keep];
        fs::create_dir_all(ledger.site.path(self.name)).unwrap();
        let backup = ledger.site.allot(&args[..3 + usize::from(rotates)]);
        let notes = backup.stderr.clone();
        let file = PathBuf::from(backup.json()["file"].as_str().unwrap());
        assert!(!file.to_str().unwrap().contains("partial"), "{case}");
        let replaced = self.files.insert(file, ledger.items.clone());
        assert_eq!(replaced, None, "{case}");
        let once = BTreeSet::from_iter(self.files.values().flatten().cloned());
        self.files.retain(|file, _| file.exists());
        let now = BTreeSet::from_iter(self.files.values().flatten().cloned());
        assert_eq!(now, once, "{case}: {notes}");
        notes
    }
}

fn check_series(seed: u64) {
    let (mut ledger, mut random) = (Ledger::start(), fastrand::Rng::with_seed(seed));
    let mut series = [("hourly", 2), ("daily", 1)].map(|(name, keep)| Series {
        name,
        keep,
        files: BTreeMap::new(),
    });
    let mut losses = [
        Loss::None,
        Loss::MasterReverted,
        Loss::MachineReverted,
        Loss::QueueForcedBack,
        Loss::QueueForcedEmpty,
    ];
    random.shuffle(&mut losses[1..]);
    for loss in losses {
        let case = format!("seed {seed}, {loss:?} of {losses:?}");
        ledger.while_stopped(|it| {
            for name in PROCESSES {
                it.copy(name, &format!("{name}.image"));
            }
        });
        let in_image = ledger.items.clone();
        ledger.add_both();
        for series in &mut series {
            series.back_up(&ledger, random.bool(), &case);
        }
        let (is_master_lost, is_queue_lost) = match loss {
            Loss::None => (false, false),
            Loss::MasterReverted => (true, false),
            Loss::MachineReverted => (true, true),
            Loss::QueueForcedBack | Loss::QueueForcedEmpty => (false, true),
        };
        ledger.while_stopped(|it| {
            for (name, is_lost) in PROCESSES.into_iter().zip([is_master_lost, is_queue_lost]) {
                if is_lost {
                    it.copy(&format!("{name}.image"), name);
                }
            }
            if loss == Loss::QueueForcedEmpty {
                fs::remove_file(it.site.path("batch/queue.redb")).unwrap();
            }
            if is_queue_lost && !is_master_lost {
                fs::write(it.site.path("batch/force-start"), "").unwrap();
            }
        });
        ledger.items.retain(|it| match it.starts_with("job") {
            true if loss == Loss::QueueForcedEmpty => false,
            true => !is_queue_lost || in_image.contains(it),
            false => !is_master_lost || in_image.contains(it),
        });
        ledger.check(&case);
        for series in &mut series {
            let mut notes = String::new();
            for _ in 0..=series.keep {
                ledger.add_both();
                notes = series.back_up(&ledger, true, &case);
            }
            // Each file beyond the limit has a reason, and is named.
            let extra = series.files.iter().rev().skip(series.keep);
            for (file, items) in extra {
                let name = file.file_name().unwrap().to_str().unwrap();
                assert!(notes.contains(name), "{case}: {name} is not in {notes}");
                assert!(loss != Loss::None || !items.is_subset(&ledger.items));
            }
            assert_eq!(notes.is_empty(), loss == Loss::None, "{case}: {notes}");
        }
    }
}

#[test]
fn a_series_of_backups_keeps_what_the_cluster_has_lost() {
    check_series(1);
}

#[test]
fn a_queue_loses_no_job_when_its_database_is_deleted_or_replaced() {
    let (mut ledger, mut random) = (Ledger::start(), fastrand::Rng::with_seed(2));
    let [database, older] = ["batch/queue.redb", "older"].map(|it| ledger.site.path(it));
    for is_replaced in [false, true, random.bool()] {
        let case = format!("replaced: {is_replaced}");
        fs::copy(&database, &older).unwrap();
        for _ in 0..random.usize(1..4) {
            ledger.add_both();
        }
        match is_replaced {
            true => fs::rename(&older, &database).unwrap(),
            false => fs::remove_file(&database).unwrap(),
        }
        assert!(!ledger.add_job(), "{case}");
        let mut queue = ledger.site.take("batch");
        assert_eq!(queue.wait(), 1, "{case}");
        let log = queue.stderr();
        assert!(log.contains("deleted or replaced"), "{case}: {log}");
        assert!(log.trim_end().ends_with("start it again"), "{case}: {log}");
        if is_replaced {
            let (_, advice) = log.rsplit_once("`mv ").unwrap();
            let (files, _) = advice.split_once('`').unwrap();
            finish(Command::new("mv").args(files.split(' '))).ok();
        }
        ledger.site.run("batch", &[]);
        ledger.check(&case);
    }
}

#[test]
fn idle_processes_write_their_deleted_state_again() {
    let mut ledger = Ledger::start();
    let [log, database] = ["master-0/raft", "batch/queue.redb"].map(|it| ledger.site.path(it));
    fs::remove_dir_all(&log).unwrap();
    fs::remove_file(&database).unwrap();
    assert!(ledger.add_secret());
    // Both need the next scrub.
    eventually("the files are back", || {
        let names = fs::read_dir(&log).ok()?.flatten().map(|it| it.file_name());
        let has_log = names
            .into_iter()
            .any(|it| it.to_string_lossy().starts_with("log-"));
        (has_log && database.exists()).then_some(())
    });
    assert!(ledger.add_secret());
    assert_eq!(ledger.site.take("batch").wait(), 1);
    ledger.site.take("master-0").kill_9();
    for name in PROCESSES {
        ledger.site.run(name, &[]);
    }
    ledger.check("after the restart");
}
