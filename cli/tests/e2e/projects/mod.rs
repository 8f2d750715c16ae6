//! Projects with real processes: on one machine here, and from a laptop in [`laptop`].

mod hidden;
pub(crate) mod laptop;
mod unnamed;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    ComponentProcess, FinishedCommand, command, eventually, finish, get, require_root, temp_dir,
    text,
};

/// `allot local`, whose data directory is inside the project, as a new user would have it.
struct LocalProject {
    cluster: ComponentProcess,
    master: String,
    batch: String,
    home: tempfile::TempDir,
}

impl LocalProject {
    fn start() -> Self {
        let home = temp_dir();
        let (cluster, master, batch) = start_local(&home.path().join("study/cluster"), &[]);
        let project = Self {
            cluster,
            master,
            batch,
            home,
        };
        project.sh(r#"mkdir data; echo 1 > data/n; echo 'n=$(cat data/n)' > lib.sh; echo SECRET=1 > .env
            printf '#!/bin/sh -e\n. ./lib.sh; test ! -e .env -a ! -e cluster; mkdir -p out; echo $n $1 > out/$1' > go.sh
            chmod +x go.sh"#).ok();
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join("study").join(name)
    }

    #[track_caller]
    fn sh(&self, script: &str) -> FinishedCommand {
        let (allot, mut shell) = (command(&[]), Command::new("bash"));
        let installed = Path::new(allot.get_program()).parent().unwrap();
        shell
            .args(["-ec", script])
            .current_dir(self.path(""))
            .env_clear();
        shell.env("PATH", format!("{}:/usr/bin:/bin", text(installed)));
        finish(
            shell
                .env("HOME", self.home.path())
                .env("ALLOT_MASTER", &self.master),
        )
    }

    /// The script must exit with this code, and print this on stderr.
    #[track_caller]
    fn says(&self, script: &str, code: i32, expected: &str) {
        let ended = self.sh(script);
        assert!(
            ended.code == code && ended.stderr.contains(expected),
            "{script}: {ended:?}"
        );
    }

    fn bytes(&self, direction: &str) -> u64 {
        let (_, metrics) = get(&format!("{}/metrics", self.batch)).unwrap();
        let name = format!("\nbatch_project_{direction}_bytes_total ");
        metrics
            .split_once(&name)
            .unwrap()
            .1
            .lines()
            .next()
            .unwrap()
            .parse()
            .unwrap()
    }
}

fn start_local(data: &Path, flags: &[&str]) -> (ComponentProcess, String, String) {
    let args = [
        "local",
        "--port=0",
        "--resources=cpus=4,mem=4g",
        "--data",
        text(data),
    ];
    let mut cluster = ComponentProcess::start(&[&args, flags].concat());
    let [master, batch, _] = ["master", "batch", "functions"].map(|it| cluster.ready(it));
    (cluster, master, batch)
}

#[test]
fn every_kind_of_command_runs_in_its_project_and_only_changes_travel() {
    let project = LocalProject::start();
    project.says("allot run -- ./go.sh run", 0, "3 file(s)");
    let first = project.bytes("received");
    project
        .sh("allot job run --wait --stdout ../log --stderr ../log -- ./go.sh job")
        .ok();
    project
        .sh("allot job run --wait --array 1-3 -- sh go.sh a%a")
        .ok();
    project.sh("allot map ./go.sh ::: m1 m2").ok();
    project
        .sh("cd data; allot run --project .. -- cp n ../out/sub")
        .ok();
    project
        .sh("cd data; allot map --project .. cp ../out/sub ::: copy; mv copy ../out")
        .ok();
    project
        .sh("cd ..; allot job run --wait --project study -- ./go.sh top")
        .ok();
    let results = project.sh("cat out/*").ok();
    assert_eq!(
        results,
        "1 a1\n1 a2\n1 a3\n1\n1 job\n1 m1\n1 m2\n1 run\n1\n1 top\n"
    );
    assert!(project.bytes("received") < first + results.len() as u64);
    assert_eq!(project.bytes("sent"), project.bytes("received"));
    assert_eq!(
        project.sh("ls -A | xargs").ok(),
        ".env cluster data go.sh lib.sh out\n"
    );

    project.says("allot run --no-project -- ./go.sh x", 201, "cannot run");
    project.says("allot run --project none -- true", 202, "cannot read none");
    project.says(
        "allot job run --project . --workdir /tmp -- true",
        2,
        "omit one",
    );
    project.says(
        "HOME=$PWD allot run -- test -e go.sh",
        0,
        "home or shared directory",
    );
    project.sh("truncate -s 3G data/huge").ok();
    project.says("allot job run -- ./go.sh x", 2, "data/huge (3.0 GiB)");
    project.says("allot run -- echo data/huge", 0, "not sent");
    assert_eq!(
        project.sh("allot map cat lib.sh ::: data/n").ok(),
        "n=$(cat data/n)\n1\n"
    );
}

#[test]
fn waiting_work_keeps_its_snapshot_through_edits_a_prune_and_a_restore() {
    let mut project = LocalProject::start();
    project
        .sh(
            "echo old > notes; echo 'cat data/n > notes; echo $1 > same' > job.sh
        allot job run --array 1-3 --mem 1t -- sh job.sh %a
        for n in 2 3; do echo $n > data/n; allot job run --schedule @yearly -- ./go.sh yearly; done
        echo 4 > data/n; echo edited > notes",
        )
        .ok();
    assert_eq!(
        project.sh("allot project prune").ok(),
        "1 snapshot(s) deleted\n"
    );
    project.sh("allot backup ../backup").ok();
    project.cluster.signal("TERM");
    project.cluster.wait();
    fs::remove_dir_all(project.path("cluster")).unwrap();
    let restore = format!("--restore={}", text(&project.path("../backup")));
    (project.cluster, project.master, project.batch) =
        start_local(&project.path("../new"), &[&restore]);

    eventually("the queue serves", || {
        (project.sh("allot job edit 1 request_memory=64").code == 0).then_some(())
    });
    project.says(
        "allot job wait 1",
        0,
        "the command's version is notes.~1.2~",
    );
    assert_eq!(
        project.sh("cat notes*; sort same*").ok(),
        "edited\n1\n1\n1\n1\n2\n3\n"
    );
    let schedules = project.sh("allot job schedule list -o json").json();
    assert_eq!(schedules.as_array().unwrap().len(), 1);
    let name = &schedules[0]["name"];
    let run = project
        .sh(&format!("allot job schedule run {name} -o json"))
        .json();
    project
        .sh(&format!(
            "allot job wait {}; allot job schedule rm {name}",
            run["runs"][0]["cluster"]
        ))
        .ok();
    assert_eq!(project.sh("cat out/yearly").ok(), "3 yearly\n");
    let left = project
        .sh("allot project prune; find ../new/batch/files -type f")
        .ok();
    assert_eq!(left, "2 snapshot(s) deleted\n");
}

#[test]
fn a_release_repeats_the_transfer_of_results_and_not_the_job() {
    let project = LocalProject::start();
    for (n, flag) in [(1, "--project ."), (2, "--no-project")] {
        let runs = text(&project.path("../runs")).to_owned();
        let job = format!(
            "echo run >> {runs}; until [ -d {runs}.gate{n} ]; do sleep 0.1; done; echo {n} > result"
        );
        project.sh(&format!("mkdir own; cd own; allot job run {flag} -- sh -c '{job}'; cd ..; mv own {runs}.gate{n}")).ok();
        eventually("the job is held", || {
            (project
                .sh(&format!("allot why {n}.0"))
                .ok()
                .contains("without running it again"))
            .then_some(())
        });
        let script = format!(
            "mkdir own; (allot job release {n}; allot job wait {n}) >&2; cat own/result; rm -r own; wc -l < {runs}"
        );
        assert_eq!(project.sh(&script).ok(), format!("{n}\n{n}\n"));
    }
}

#[test]
fn the_transferred_files_of_a_project_cannot_be_edited() {
    let project = LocalProject::start();
    project.sh("allot job run --mem 1t -- ./go.sh waits").ok();
    for name in ["TransferInput", "TransferOutput", "TransferOutputRemaps"] {
        let edit = format!(r#"bash -c 'exec -a condor_qedit allot "$@"' - 1 {name} '"a=b"'"#);
        project.says(&edit, 1, "of a project would have no effect");
    }
}

#[test]
fn an_agent_fetches_a_damaged_project_again() {
    let project = LocalProject::start();
    project
        .sh(r"allot run -- ./go.sh first
        find cluster -path '*/project-cache/*' -type f | xargs sed -i s/cat/cut/
        allot run -- ./go.sh second")
        .ok();
    assert_eq!(project.sh("cat out/second").ok(), "1 second\n");
    assert!(project.bytes("sent") > project.bytes("received"));
}

#[test]
#[ignore = "needs root"]
fn a_project_runs_in_an_image_as_any_of_its_users() {
    require_root();
    let (project, image) = (LocalProject::start(), crate::images::served());
    project
        .sh("echo '. ./lib.sh; echo $n >> data/n; cat /made > data/made' > job.sh")
        .ok();
    for user in [
        "",
        "--user 1234",
        "--host-user nobody",
        "--host-user nobody --user 1234",
    ] {
        let script = format!(
            "rm -f data/made; echo 1 > data/n; allot run --network none --image {image} {user} -- sh job.sh; cat data/*"
        );
        assert!(
            project.sh(&script).ok().ends_with("from the image\n1\n1\n"),
            "{user}"
        );
    }
}

#[test]
fn an_input_that_is_both_a_name_and_a_pattern_is_rejected() {
    let directory = temp_dir();
    for name in ["a.txt", "b.txt", "*.txt", "[a].txt", "[z].txt"] {
        fs::write(directory.path().join(name), "").unwrap();
    }
    for (inputs, expected) in [
        ("*.txt", None),
        ("./[a].txt", None),
        ("[z].txt", Some(1)),
        ("*.txt [a].txt [z].txt a.txt b.txt", Some(5)),
        ("*.txt --input-as pattern", Some(5)),
        ("*.txt --input-as name", Some(1)),
    ] {
        let mut map = command(&["map", "--dry-run", "--input"]);
        let ended = finish(
            map.args(inputs.split(' '))
                .args(["--", "cat"])
                .current_dir(directory.path()),
        );
        match expected {
            Some(n) => assert_eq!(ended.ok().lines().count(), n, "{inputs}"),
            None => assert!(
                ended.code == 2 && ended.stderr.contains("ambiguous"),
                "{ended:?}"
            ),
        }
    }
}
