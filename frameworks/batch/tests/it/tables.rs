//! A job table must describe exactly the jobs that a submit file expands to one by one.

use std::fs;
use std::path::Path;

use allotment_batch::internal::core::record::{StoredChanges, StoredCluster};
use allotment_batch::internal::submit::{
    LocalSubmitEnvironment, Submission, SubmissionForm, SubmitFileError, expand_as,
};
use allotment_batch::internal::table::IndexedJobTable;
use allotment_proto::internal::allot::{JobSpec, JobTable};
use allotment_types::Random;

const ROWS: usize = 1000;

fn expand(
    form: SubmissionForm,
    directory: &Path,
    text: &str,
) -> Result<Submission, SubmitFileError> {
    let machine = LocalSubmitEnvironment::new(directory.to_owned(), jiff::Timestamp::UNIX_EPOCH);
    let text = format!("executable = /bin/echo\n{text}\n");
    expand_as(form, &text, "job.sub", "user1", 7, &machine)
}

fn jobs(submission: &Submission) -> Vec<JobSpec> {
    let submitted = submission.clusters[0].clone();
    let mut stored = StoredCluster {
        template: Some(submitted.template),
        tables: submitted.tables,
        ..StoredCluster::default()
    };
    for run in submitted.procs {
        let (first, changes) = (stored.total, run.changes);
        stored.runs.push(StoredChanges { first, changes });
        stored.total += run.count;
    }
    let cluster = stored.restore();
    (0..cluster.total).map(|proc| cluster.spec(proc)).collect()
}

fn with_list(row: impl FnMut(usize) -> String) -> tempfile::TempDir {
    with_rows(ROWS, row)
}

fn with_rows(n_rows: usize, row: impl FnMut(usize) -> String) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let rows: Vec<String> = (0..n_rows).map(row).collect();
    fs::write(directory.path().join("list"), rows.join("\n")).unwrap();
    directory
}

/// Compares both forms, and returns how many patterns the tables have.
fn patterns(directory: &Path, text: &str) -> usize {
    let compact = expand(SubmissionForm::Tables, directory, text).unwrap();
    let plain = expand(SubmissionForm::Changes, directory, text).unwrap();
    assert_eq!(compact.jobs(), plain.jobs());
    for (proc, (compact, plain)) in jobs(&compact).iter().zip(&jobs(&plain)).enumerate() {
        assert_eq!(compact, plain, "job {proc} of {text}");
    }
    let tables = compact.clusters[0].tables.iter();
    tables.map(|table| table.patterns.len()).sum()
}

#[test]
fn usual_lists_need_a_few_patterns() {
    let directory = with_list(|n| format!("/data/run{n}.root {} --seed={n} -v", n % 3 + 1));
    for (commands, expected) in [
        ("arguments = $(file) $(rest)\noutput = $Fn(file).out", 1),
        ("arguments = \"'$(rest)' $(Process) $(Row)\"", 1),
        ("getenv = true\nenvironment = \"A='$(rest)'\"", 1),
        ("log = $(Cluster).$INT(Process,%05d).log", 1),
        ("+File = \"$(file)\"\narguments = $$([$(Process) + 1])", 1),
        ("request_cpus = $(n)\narguments = $(file) $(n)", 3),
        ("+N = $(n)\nrequest_memory = N * 100\n+F = \"$(file)\"", 3),
        ("m1 = a\nm2 = b c\narguments = $(m$(n)) $(file)", 3),
    ] {
        let text = format!("{commands}\nqueue file, n, rest from list");
        assert_eq!(patterns(directory.path(), &text), expected, "{commands}");
    }
    let twice =
        "arguments = $(x)\nqueue x in (a b)\nqueue 2 x from list\nqueue arguments from list";
    // One for each table, and one with shorter rows for the 2,000 jobs.
    assert_eq!(patterns(directory.path(), twice), 3);
}

#[test]
fn any_values_give_the_same_jobs() {
    const PARTS: [&str; 20] = [
        "a",
        "b7",
        "é",
        "/",
        "//",
        ".",
        "..",
        " ",
        ",",
        ";",
        "=",
        ":",
        "://",
        "-",
        "''",
        "\\",
        "null",
        "dev",
        "\u{a0}",
        "\u{FDD0}0\u{FDD1}",
    ];
    for (seed, commands) in [
        "arguments = $(x) $(y)",
        "arguments = \"$(y)$(x) '$(y)'\"",
        "environment = \"A='$(x)' B='$(y)'\"",
        "arguments = $Fnx(y) $Fp(x) $(y:none)\n+Y = \"$(y).\"",
    ]
    .into_iter()
    .enumerate()
    {
        let mut random = Random::new(seed as u64);
        let mut part = || PARTS[usize::try_from(random.below(20)).unwrap()];
        let mut value = || [part(), part(), part()].concat();
        let directory = with_list(|_| format!("x{}\x1f{}", value(), value()));
        let text = format!("{commands}\nqueue x, y from list");
        assert!(patterns(directory.path(), &text) > 10);
    }
}

#[test]
fn rows_of_a_long_list_leave_out_what_their_words_share() {
    let directory = with_rows(1100, |n| format!("run{n} --in /data/f{n}.root -v"));
    let text = "arguments = $(rest)\noutput = $(name).out\nqueue name, rest from list";
    assert_eq!(patterns(directory.path(), text), 2);
    let submission = expand(SubmissionForm::Tables, directory.path(), text).unwrap();
    let rows = String::from_utf8_lossy(submission.clusters[0].tables[0].rows());
    let last: Vec<&str> = rows.lines().last().unwrap().split_whitespace().collect();
    assert_eq!(last, ["1", "1099", "1099"]);
}

#[test]
fn rows_that_almost_share_their_affixes_give_the_same_jobs() {
    const PARTS: [&str; 12] = [
        "", "", "a", "é", "è", "7", "/", "null", "://", " ", "=", "-v",
    ];
    let mut random = Random::new(1);
    let mut part = || PARTS[usize::try_from(random.below(12)).unwrap()];
    // The first rows make a shape, the middle ones probe it, and the last ones make a wider one.
    let directory = with_rows(3000, |n| match (n, n % 4) {
        (..1100, _) => format!("{n} /dé/{n}é -v"),
        (1900.., _) => format!("{n} /dè/{n}è -w"),
        (_, 0) => format!("{}{} /dé/{n}é -v", part(), part()),
        (_, 1) => format!("{n} /dé/{}{}é{} -v", part(), part(), part()),
        (_, 2) => format!("{n} /dé{}{} -v", part(), part()),
        _ => format!("{n} /dé/{n}é -v{}{}", part(), part()),
    });
    patterns(directory.path(), "arguments = $(x)\nqueue x from list");
}

#[test]
fn a_row_with_a_shape_is_checked_too() {
    let directory = with_rows(1100, |n| format!("d{}", if n == 1090 { 2 } else { n % 2 }));
    for name in ["d0", "d1"] {
        fs::create_dir(directory.path().join(name)).unwrap();
    }
    let text = "output = $(x)/o\nqueue x from list";
    let error = expand(SubmissionForm::Tables, directory.path(), text).unwrap_err();
    assert!(error.problem.contains("/d2"), "{error}");
    fs::create_dir(directory.path().join("d2")).unwrap();
    assert_eq!(patterns(directory.path(), text), 2);
}

#[test]
fn a_list_is_read_again_after_a_command() {
    let directory = with_rows(3, |n| n.to_string());
    let text = "queue x from list\ninclude command : echo a > list\nqueue x from list";
    assert_eq!(
        expand(SubmissionForm::Tables, directory.path(), text)
            .unwrap()
            .jobs(),
        4
    );
}

#[test]
fn paths_that_are_not_plain_keep_their_meaning() {
    let names = ["out", "/tmp/out", "/dev/null", "./out", "\"quoted\""];
    let directory = with_list(|n| names[n % names.len()].to_owned());
    patterns(directory.path(), "output = $(x)\nqueue x from list");
}

#[test]
fn each_row_is_checked_unless_materialization_is_late() {
    let directory = with_list(|n| if n == 900 { "gone" } else { "here" }.to_owned());
    fs::create_dir(directory.path().join("here")).unwrap();
    for command in [
        "transfer_input_files = $(x)",
        "output = $(x)/o",
        "initialdir = $(x)",
    ] {
        let text = format!("{command}\nqueue x from list");
        let error = expand(SubmissionForm::Tables, directory.path(), &text).unwrap_err();
        assert!(error.problem.contains("/gone"), "{error}");
        let late = format!("max_materialize = 5\n{text}");
        assert_eq!(
            expand(SubmissionForm::Tables, directory.path(), &late)
                .unwrap()
                .jobs(),
            ROWS
        );
    }
}

#[test]
fn random_values_differ_between_jobs_and_within_one() {
    let directory = with_list(|n| n.to_string());
    for draws in [1, 2] {
        let arguments = "$RANDOM_INTEGER(0,1000000000000000) ".repeat(draws);
        let text = format!("arguments = {arguments}\nqueue x from list");
        let jobs = jobs(&expand(SubmissionForm::Tables, directory.path(), &text).unwrap());
        let values = jobs
            .into_iter()
            .flat_map(|job| job.arguments.unwrap().items);
        let distinct: std::collections::BTreeSet<String> = values.collect();
        assert_eq!(distinct.len(), ROWS * draws);
    }
}

#[test]
fn malformed_tables_are_rejected() {
    let long = format!("0 {}\n", "x".repeat(10_000));
    for rows in ["", "0 a", "1 a\n", "a\n", "0 \0\n", "\n", &long] {
        let table = JobTable {
            patterns: vec![JobSpec::default()],
            rows: Some(rows.to_owned().into()),
            ..JobTable::default()
        };
        assert!(IndexedJobTable::new(table).is_err(), "{rows:.20?}");
    }
}
