//! Seeded histories in which a lone master or queue loses its state. The oracle is a ledger of the
//! secrets and jobs that were acknowledged. A series of backups keeps each one that it once had, and
//! a process whose files are deleted while it runs loses none, or says so.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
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

fn name_of(file: &Path) -> &str {
    file.file_name().unwrap().to_str().unwrap()
}

/// The backups in one directory, with the items of each.
struct Series {
    name: &'static str,
    keep: usize,
    files: BTreeMap<PathBuf, BTreeSet<String>>,
    /// All notes so far. A file that one names must stay.
    notes: String,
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
        self.notes += &notes;
        let is_broken_promise = |it: &&PathBuf| !it.exists() && self.notes.contains(name_of(it));
        assert_eq!(self.files.keys().find(is_broken_promise), None, "{case}");
        self.files.retain(|file, _| file.exists());
        let now = BTreeSet::from_iter(self.files.values().flatten().cloned());
        assert_eq!(now, once, "{case}: {notes}");
        notes
    }
}

fn check_series(seed: u64) {
    let (mut ledger, mut random) = (Ledger::start(), fastrand::Rng::with_seed(seed));
    let mut series = [("hourly", 3), ("daily", 1)].map(|(name, keep)| Series {
        name,
        keep,
        files: BTreeMap::new(),
        notes: String::new(),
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
                let name = name_of(file);
                assert!(notes.contains(name), "{case}: {name} is not in {notes}");
                assert!(loss != Loss::None || !items.is_subset(&ledger.items));
            }
            assert_eq!(notes.is_empty(), loss == Loss::None, "{case}: {notes}");
        }
    }
    // A new cluster id must not end the protection of any of them.
    for name in PROCESSES {
        ledger.site.take(name).kill_9();
    }
    fs::remove_dir_all(ledger.site.path("master-0/raft")).unwrap();
    ledger.site.run("master-0", &[]);
    ledger.items.clear();
    eventually("a secret is accepted", || ledger.add_secret().then_some(()));
    for series in &mut series {
        for _ in 0..=series.keep {
            series.back_up(&ledger, true, "a new cluster");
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

/// The file in a cluster's spool whose path ends with `name`.
fn spooled(site: &NamedProcessCluster, cluster: usize, name: &str) -> PathBuf {
    let (spool, pattern) = (site.path("batch/files"), format!("*/{cluster}-*/{name}"));
    let found = finish(Command::new("find").args([text(&spool), "-path", &pattern])).ok();
    found.lines().next().unwrap().into()
}

#[test]
fn a_lost_spooled_file_fails_its_job_and_the_backups_until_the_job_is_removed() {
    let mut site = NamedProcessCluster::start(false);
    site.add("batch");
    site.add("agent-a");
    fs::create_dir(site.path("d")).unwrap();
    for name in ["d/a", "d/b"] {
        fs::write(site.path(name), name).unwrap();
    }
    let submit = "executable = /bin/sh\ntransfer_executable = false\n\
                  arguments = \"-c 'cat d/* > all; echo > more'\"\ntransfer_input_files = d\n\
                  transfer_output_files = all, more\nrequest_memory = 32\nhold = true\nqueue\n";
    fs::write(site.path("job.sub"), submit).unwrap();
    let mut cases = Vec::from_iter(
        ["d/b", "more"]
            .into_iter()
            .flat_map(|file| ["file", "directory", "spool", "bytes"].map(|lost| (file, lost))),
    );
    fastrand::Rng::with_seed(3).shuffle(&mut cases);
    for (cluster, (name, lost)) in (1..).zip(cases) {
        let (case, id) = (format!("{name}, {lost}"), cluster.to_string());
        finish(site.command(&["-spool", "job.sub"]).arg0("condor_submit")).ok();
        let state = || {
            let job = site.allot(&["job", "show", &format!("{id}.0"), "--output=json"]);
            job.json()["state"].as_str().unwrap().to_owned()
        };
        let release_until = |states: &[&str]| {
            site.allot(&["job", "release", &id]).ok();
            eventually("the job has run", || {
                Some(state()).filter(|it| states.contains(&&**it))
            })
        };
        if name == "more" {
            release_until(&["completed"]);
        }
        let file = spooled(&site, cluster, name);
        let spool = file
            .ancestors()
            .find(|it| it.parent() == Some(&site.path("batch/files")));
        match lost {
            "file" => fs::remove_file(&file).unwrap(),
            "directory" => fs::remove_dir_all(file.parent().unwrap()).unwrap(),
            "spool" => fs::remove_dir_all(spool.unwrap()).unwrap(),
            _ => fs::write(&file, "other").unwrap(),
        }
        if name == "more" {
            let fetched = site.allot(&["job", "fetch", &id]);
            let is_explained = fetched.stderr.contains("is missing or damaged")
                && !fetched.stderr.contains("cannot reach");
            assert!(fetched.code != 0 && is_explained, "{case}: {fetched:?}");
        } else {
            assert_eq!(release_until(&["held", "completed"]), "held", "{case}");
        }
        let backup = site.allot(&["backup", "file"]);
        assert!(
            backup.stderr.contains("is missing or damaged"),
            "{case}: {backup:?}"
        );
        site.allot(&["job", "rm", "--discard-output", &id]).ok();
        site.allot(&["backup", "file"]).ok();
    }
}

#[test]
fn a_single_queue_warns_that_its_lost_checksums_can_hide_a_lost_file() {
    let mut site = NamedProcessCluster::start(false);
    site.add("batch");
    fs::write(site.path("input"), "data").unwrap();
    let submit = "executable = /bin/true\ntransfer_input_files = input\nhold = true\nqueue\n";
    fs::write(site.path("job.sub"), submit).unwrap();
    finish(site.command(&["-spool", "job.sub"]).arg0("condor_submit")).ok();
    // Without replicas, only the scrub syncs them, and a loss before that looks like a power failure.
    let synced = site.path("batch/replica/checksums.extent");
    eventually("the checksums are synced", || synced.exists().then_some(()));
    assert_eq!(site.take("batch").terminate(), 0);
    fs::remove_file(spooled(&site, 1, "input")).unwrap();
    fs::remove_file(site.path("batch/replica/checksums")).unwrap();
    site.run("batch", &[]);

    let warning = "files that were deleted or changed with them go unnoticed";
    eventually("the status has the warning", || {
        let status = site.allot(&["status"]);
        status.stdout.contains(warning).then_some(())
    });
    let log = site.process("batch").stderr();
    assert!(log.contains(warning) && !log.contains("repaired"), "{log}");
}

#[test]
fn an_agent_says_how_to_rejoin_a_master_that_has_gone_back_to_a_snapshot() {
    let mut ledger = Ledger::start();
    ledger.while_stopped(|it| it.copy("master-0", "image"));
    // Each start begins a new term.
    ledger.while_stopped(|_| {});
    ledger.site.add("agent-a");
    ledger.site.wait_for(1, "node", "registered");
    ledger.while_stopped(|it| it.copy("image", "master-0"));

    eventually("the agent gives its advice", || {
        let log = ledger.site.process("agent-a").stderr();
        log.contains("restart this agent").then_some(())
    });
    ledger.site.restart("agent-a");
    ledger.site.wait_for(1, "node", "registered");
}
