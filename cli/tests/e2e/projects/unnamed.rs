//! Files that a command does not name: the results of a job without a project, and patterns.

use std::collections::BTreeSet;

use super::LocalProject;

#[test]
fn a_job_without_a_project_destroys_no_file_that_it_has_not_seen() {
    let project = LocalProject::start();
    let run = "allot job run --cpus 0.1 --no-project --wait";
    let earlier = format!("{run} -- sh -c 'echo earlier > res'");
    let edited = format!("{earlier}; echo mine > res");
    let writers = [
        "echo $0 > res",
        "echo $0 > .real; ln -s .real res",
        "{ echo $0; head -c 3000000 /dev/zero | tr \"\\0\" \"\\n\"; } > res; : > empty",
    ];
    let mut n_cases = 0;
    for (before, kept) in [
        (":", None),
        ("echo mine > res", Some("mine")),
        (&*earlier, None),
        (&*edited, Some("mine")),
    ] {
        for (writer, n_jobs) in writers.into_iter().zip([3, 1, 1]).chain([(writers[0], 1)]) {
            n_cases += 1;
            let directory = format!("mkdir -p {n_cases}; cd {n_cases}");
            project.sh(&format!("{directory}; {before}")).ok();
            let ended = project.sh(&format!(
                "{directory}; {run} --array 1-{n_jobs} -- sh -c '{writer}' job%a"
            ));
            let written = (1..=n_jobs).map(|n| format!("job{n}"));
            let expected = BTreeSet::from_iter(written.chain(kept.map(str::to_owned)));
            let found = project.sh(&format!("{directory}; grep -h . res*")).ok();
            let found = BTreeSet::from_iter(found.lines().map(str::to_owned));
            let case = format!("{before}; {writer}: {ended:?}");
            assert_eq!((ended.code, &found), (0, &expected), "{case}");
            assert_eq!(
                ended.stderr.contains("res stays"),
                expected.len() > 1,
                "{case}"
            );
        }
    }
    let modes = "umask 022; mkdir modes; cd modes; allot job run --wait -- sh -c \
                 'umask 022; : > a; : > b; chmod 750 b' > /dev/null; stat -c '%n %a' $(ls -A)";
    assert_eq!(project.sh(modes).ok(), "a 644\nb 750\n");
}

#[test]
fn a_job_without_a_project_names_the_directories_that_do_not_come_back() {
    let project = LocalProject::start();
    let run = "allot job run --no-project --wait -- sh -c";
    let script = format!("{run} 'mkdir made; echo 1 > made/a'");
    project.says(&script, 0, "made does not come back");
    let quiet = project.sh(&format!("{run} 'mkdir empty .cache; echo 1 > .cache/a'"));
    assert_eq!((quiet.code, &*quiet.stderr), (0, ""));
    let many = project.sh(&format!(
        "{run} 'for n in $(seq 10 21); do mkdir d$n; : > d$n/a; done'"
    ));
    assert_eq!(many.stderr.matches("d10 does not").count(), 1, "{many:?}");
}

#[test]
fn a_job_without_a_project_says_that_it_lacks_the_results_of_its_dependencies() {
    let project = LocalProject::start();
    project.sh("allot job run --wait -- true").ok();
    let dependent = "allot job run --dependency afterok:1 -- cat result";
    project.says(dependent, 0, "does not get the results");
}

#[test]
fn a_pattern_in_a_line_for_the_shell_finds_what_it_finds_here() {
    let project = LocalProject::start();
    let files = "mkdir -p 'a [b]'/input; cd 'a [b]'; echo input/ > .gitignore; echo 1 > part.1; echo 2 > part.2; \
                 echo 3 > input/x.csv";
    project.sh(files).ok();
    for (line, reads_files) in [
        ("cat part.* | sort", true),
        ("cat ./part.?", true),
        ("cat part.[2-9];echo", true),
        ("for f in */*.csv; do cat $f; done", true),
        ("echo $(cat i*/*)", true),
        ("echo *", true),
        ("for i in 1 2; do cat part.$i; done", true),
        ("i=x; cat input/${i}.csv", true),
        ("i=part; cat \"$i.2\"", true),
        ("i=1; echo $i ${i}t $i.$i $none/x.csv", false),
        ("echo $((2 * 3))", false),
        ("echo \"*\" \"2 * 3\" none.*", false),
        ("case x in *) echo x;; esac", false),
    ] {
        let run = |prefix: &str| project.sh(&format!("cd 'a [b]'; {prefix} sh -c '{line}'"));
        let (local, remote) = (run(""), run("allot run --"));
        assert_eq!(remote.stdout, local.stdout, "{line}");
        assert_eq!(
            remote.stderr.contains("sent project"),
            reads_files,
            "{line}"
        );
    }
}
