//! Damaged, reverted and small disks. The site test generates these faults, and those that need root.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use allotment_benches::site_test;

use super::{BATCH, queued, start_group, submit_one, wait_for_leader};
use crate::common::{FinishedCommand, curl, eventually, finish, require_root, text};
use crate::site::NamedProcessCluster;

/// Overwrites every place in a file that has these bytes.
#[track_caller]
fn damage(file: &Path, bytes: &[u8]) {
    let contents = std::fs::read(file).unwrap();
    let file = std::fs::File::options().write(true).open(file).unwrap();
    let found = contents
        .windows(bytes.len())
        .enumerate()
        .filter(|(_, it)| *it == bytes);
    let written = found.map(|(at, _)| file.write_all_at(&vec![0; bytes.len()], at as u64).unwrap());
    assert!(written.count() > 0);
}

fn copy_directory(from: &Path, to: &Path) {
    let _missing = std::fs::remove_dir_all(to);
    assert!(
        Command::new("cp")
            .arg("-aT")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

#[track_caller]
fn wait_for_status(site: &NamedProcessCluster, words: &str) {
    eventually(&format!("the status says {words:?}"), || {
        site.allot(&["status"]).stdout.contains(words).then_some(())
    });
}

#[track_caller]
fn wait_for_metric(site: &NamedProcessCluster, process: &str, metric: &str) {
    let scheme = if site.is_secured() { "https" } else { "http" };
    let url = format!("{scheme}://{}/metrics", site.address(process));
    let admin = site.path("admin.pem");
    let mut args = vec![url.as_str()];
    if site.is_secured() {
        args.extend(["--cacert", text(&admin), "--cert", text(&admin)]);
    }
    let is_it = |line: &str| line.starts_with(metric) && line.contains(r#"fault="damaged"} 0"#);
    eventually(&format!("{process} serves {metric}"), || {
        curl(&args).1.lines().any(is_it).then_some(())
    });
}

fn find_file(directory: &Path, name: &str) -> std::path::PathBuf {
    let found = finish(Command::new("find").arg(directory).args(["-name", name])).ok();
    found.lines().next().unwrap().into()
}

/// `condor_submit -spool job.sub`, with a user's credentials on a secured cluster.
fn spool(site: &NamedProcessCluster, user: &str) -> FinishedCommand {
    let mut command = site.command(&["-spool", "job.sub"]);
    if site.is_secured() {
        command.env("ALLOT_CREDENTIALS", site.path(&format!("{user}.pem")));
    }
    finish(command.arg0("condor_submit"))
}

fn run_site(first_seed: u64, n_seeds: u64) {
    require_root();
    let mut seeds = site_test::SiteTestArgs::new(first_seed, n_seeds);
    seeds.sick_disks = true;
    site_test::run(env!("CARGO_BIN_EXE_allot").as_ref(), &seeds, &|line| {
        let _shown = writeln!(std::io::stderr(), "{line}");
    })
    .unwrap();
}

#[test]
#[ignore = "needs root, loop devices and e2fsprogs"]
fn a_site_loses_nothing_to_any_kind_of_sick_disk() {
    run_site(0, 6);
}

#[test]
#[ignore = "needs curl"]
fn a_damaged_leader_infects_neither_a_backup_nor_a_follower() {
    let mut site = NamedProcessCluster::start(false);
    start_group(&mut site, &BATCH);
    let numbers = Vec::from_iter((0..20).map(|_| submit_one(&site)));
    damage(&site.path("batch-a/queue.redb"), b"/bin/true");
    site.allot(&["backup", "backup"]).ok();
    site.allot(&["backup", "backup", "--verify"]).ok();
    wait_for_status(&site, "was damaged within the last hour");
    wait_for_metric(&site, "batch-a", "batch_disk_fault");
    for name in BATCH {
        wait_for_leader(&site, &BATCH);
        site.restart(name);
    }
    wait_for_leader(&site, &BATCH);
    site.allot(&["replica", "lead", "batch", &site.address("batch-a")])
        .ok();
    assert_eq!(queued(&site), numbers);
}

#[test]
fn a_replica_from_an_older_image_wins_the_election_and_overwrites_nothing() {
    let mut site = NamedProcessCluster::start(false);
    start_group(&mut site, &BATCH);
    let mut numbers = Vec::from_iter((0..5).map(|_| submit_one(&site)));
    for n_lost in [15, 1] {
        copy_directory(&site.path("batch-b"), &site.path("image"));
        numbers.extend((0..n_lost).map(|_| submit_one(&site)));
        BATCH.iter().for_each(|name| site.take(name).kill_9());
        copy_directory(&site.path("image"), &site.path("batch-b"));
        site.spawn("batch-b", &[]);
        eventually("the reverted replica has been elected", || {
            let health = super::health(&site, "batch-b")?;
            let reason = health.message.or(health.waiting)?;
            (reason.contains("reverted") || reason.contains("two replicas")).then_some(())
        });
        site.spawn("batch-a", &[]);
        site.spawn("batch-c", &[]);
        wait_for_leader(&site, &BATCH);
        numbers.push(submit_one(&site));
        assert_eq!(queued(&site), numbers);
    }
}

#[test]
fn a_damaged_input_file_never_reaches_its_job() {
    let mut site = NamedProcessCluster::start(false);
    start_group(&mut site, &BATCH);
    std::fs::write(site.path("input.txt"), "the right contents\n").unwrap();
    let submit = format!(
        "executable = /bin/cp\ntransfer_executable = false\narguments = input.txt {}\n\
         transfer_input_files = input.txt\nrequest_memory = 32\nqueue\n",
        text(&site.path("seen"))
    );
    std::fs::write(site.path("job.sub"), submit).unwrap();
    spool(&site, "admin").ok();
    damage(&find_file(&site.path("batch-a"), "input.txt"), b"right");
    site.add("agent");
    let seen = eventually("the job runs", || {
        std::fs::read_to_string(site.path("seen"))
            .ok()
            .filter(|it| !it.is_empty())
    });
    assert_eq!(seen, "the right contents\n");
    wait_for_leader(&site, &BATCH);
    assert_eq!(
        std::fs::read_to_string(find_file(&site.path("batch-a"), "input.txt")).unwrap(),
        seen
    );
}

#[test]
fn a_single_copy_that_is_reverted_or_damaged_stops_and_says_what_to_do() {
    let mut site = NamedProcessCluster::start(false);
    site.add("batch");
    submit_one(&site);
    copy_directory(&site.path("batch"), &site.path("image"));
    let position = |site: &NamedProcessCluster| {
        site.allot(&["store", "get", "batch/replicas", "position"])
            .stdout
    };
    let before = position(&site);
    eventually("the masters know a later position", || {
        submit_one(&site);
        let sequence =
            |it: &str| serde_json::from_str::<serde_json::Value>(it).ok()?["sequence"].as_u64();
        (sequence(&position(&site))? > sequence(&before).unwrap_or_default() + 6).then_some(())
    });
    site.take("batch").kill_9();
    let start = |site: &NamedProcessCluster| {
        site.allot(&["batch", "--port=0", "--data", text(&site.path("batch"))])
    };

    damage(&site.path("batch/queue.redb"), b"/bin/true");
    let damaged = start(&site);
    assert!(
        damaged.code == 1 && damaged.stderr.contains("restore a backup"),
        "{}",
        damaged.stderr
    );

    copy_directory(&site.path("image"), &site.path("batch"));
    let reverted = start(&site);
    assert!(
        reverted.code == 1 && reverted.stderr.contains("is reverted"),
        "{}",
        reverted.stderr
    );
    std::fs::write(site.path("batch/force-start"), "").unwrap();
    site.run("batch", &[]);
    assert_eq!(queued(&site), [1]);
}

#[test]
#[ignore = "needs curl"]
fn a_damaged_master_takes_a_new_copy_and_the_last_intact_one_can_be_restored() {
    let mut site = NamedProcessCluster::start(true);
    site.add_two_masters();
    site.allot(&["role", "weight", "a-memorable-role", "7"])
        .ok();
    let damage_log = |site: &mut NamedProcessCluster, name: &str| {
        let log = || find_file(&site.path(name).join("raft"), "log-*");
        site.allot(&["role", "weight", "a-memorable-role", "7"]);
        eventually("the entry is stored", || {
            let bytes = std::fs::read(log()).ok()?;
            bytes.windows(9).any(|it| it == b"memorable").then_some(())
        });
        damage(&log(), b"memorable");
        site.take(name).kill_9();
    };
    damage_log(&mut site, "master-1");
    site.run("master-1", &[]);
    eventually("three masters vote", || {
        let check = site.allot(&["master", "check"]);
        (check.code == 0 && check.stdout.contains("3 voters")).then_some(())
    });
    wait_for_status(&site, "was damaged within the last hour");
    wait_for_metric(&site, "master-1", "master_disk_fault");
    assert!(site.path("master-1/raft.damaged").is_dir());
    assert!(!site.process("master-1").stderr().contains("full access"));

    for name in ["master-0", "master-1", "master-2"] {
        site.take(name).kill_9();
    }
    site.allot(&["master", "backup", "registry", "--data", "master-2"])
        .ok();
    site.allot(&["master", "restore", "registry", "--data", "master-3"])
        .ok();
    let snapshot = std::fs::read(find_file(&site.path("master-3"), "snapshot-*")).unwrap();
    assert!(snapshot.windows(9).any(|it| it == b"memorable"));
}

#[test]
fn a_member_can_neither_fill_the_spool_nor_fail_backups_nor_outlast_removal() {
    let mut site = NamedProcessCluster::start(true);
    site.add_with("batch", &["--team-spool-limit=3m"]);
    for (team, user) in [("alpha", "daemon"), ("beta", "nobody")] {
        let added = site.allot(&["team", "add", team, user]).ok();
        site.as_user(team, &["login", added.split_whitespace().last().unwrap()])
            .ok();
    }
    std::fs::write(site.path("input"), vec![7; 2 << 20]).unwrap();
    let submit = "executable = /bin/true\ntransfer_executable = false\ntransfer_input_files = input\nqueue\n";
    std::fs::write(site.path("job.sub"), submit).unwrap();
    let spool = |team| spool(&site, team);
    spool("alpha").ok();
    let rejected = spool("alpha");
    assert!(
        rejected
            .stderr
            .contains("of alpha would exceed a team's limit of 3 MiB"),
        "{}",
        rejected.stderr
    );
    spool("beta").ok();
    site.as_user("alpha", &["job", "rm", "1"]).ok();
    eventually("the removal has freed the space", || {
        (spool("alpha").code == 0).then_some(())
    });

    // A framework subscribes as the Unix user of its process.
    let as_self = format!("as:{}", allotment_security::accounts::current_user());
    site.allot(&["user", "grant", "daemon", &as_self]).ok();
    let mut own = site.command(&[
        "batch",
        "--name=mine",
        "--role=alpha",
        "--port=0",
        "--data=mine",
    ]);
    own.env("ALLOT_CREDENTIALS", site.path("alpha.pem"));
    let own = crate::common::ComponentProcess::start_command(own);
    eventually("the member's queue is registered", || {
        (site.rows(&["framework", "list"]).iter())
            .any(|it| it["name"] == "mine")
            .then_some(())
    });
    own.kill_9();
    assert!(
        site.allot(&["backup", "backup"])
            .ok()
            .contains("the data of mine")
    );

    site.as_user(
        "beta",
        &[
            "job",
            "run",
            "--name=nightly",
            "--schedule=@daily",
            "--",
            "/bin/true",
        ],
    )
    .ok();
    let removed = site.allot(&[
        "user",
        "rm",
        site.rows(&["job", "schedule", "list"])[0]["owner"]
            .as_str()
            .unwrap(),
    ]);
    assert!(
        removed.stderr.contains("are paused: nightly"),
        "{}",
        removed.stderr
    );
    assert_eq!(
        site.rows(&["job", "schedule", "list"])[0]["state"],
        "paused"
    );
}
