//! Errors in submit files, and robustness of the parser against arbitrary text.

use allotment_batch::internal::submit::{self, Submission, SubmitFileError};
use proptest::prelude::*;

use crate::common::{expand_as, submit_directory};

fn expand(text: &str) -> Result<Submission, SubmitFileError> {
    expand_as("u", 7, text)
}

#[track_caller]
fn refused(text: &str, line: usize, parts: &[&str]) {
    let error = expand(text).unwrap_err();
    assert_eq!(error.line, line, "{error}");
    for part in parts {
        assert!(error.problem.contains(part), "{error} lacks {part:?}");
    }
}

#[test]
fn an_invalid_start_time_is_rejected_with_line_and_fix() {
    for (name, value) in [("deferral_time", "-5"), ("cron_minute", "77")] {
        let text = format!("executable = /bin/true\n{name} = {value}\nqueue\n");
        refused(&text, 2, &[name, value, "write"]);
    }
}

#[test]
fn unsupported_commands_are_rejected_with_line_and_fix() {
    for (command, name) in [
        ("checkpoint_destination = s3://x", "checkpoint_destination"),
        ("kill_sig = SIGUSR1", "kill_sig"),
        ("cron_second = 1", "cron_second"),
    ] {
        let text = format!("executable = /bin/true\n{command}\nqueue\n");
        refused(&text, 2, &[name, "not supported yet"]);
    }
    refused(
        "executable = /bin/true\nuniverse = grid\nqueue",
        2,
        &["universe", "vanilla"],
    );
}

#[test]
fn invalid_values_are_rejected_with_their_line() {
    for (command, part) in [
        (
            "periodic_remove = JobStatus ==",
            "not a valid ClassAd expression",
        ),
        (
            "concurrency_limits = a b:x",
            "is not a valid concurrency limit",
        ),
        ("machine_count = 513", "1 to 512"),
        ("request_widgets = some", "not a valid amount"),
        ("transfer_plugins = box", "scheme = program"),
        (
            "transfer_checkpoint_files = ../x",
            "not a path inside the sandbox",
        ),
        ("request_gpus = -1", "not a valid number of GPUs"),
        ("request_gpus = 1.5", "not a valid number of GPUs"),
        ("request_gpus = 0.9999", "not a valid number of GPUs"),
        ("request_gpus = 0.0001", "not a valid number of GPUs"),
        ("request_gpus = half", "not a valid number of GPUs"),
        ("request_memory = lots", "not a valid size"),
        ("transfer_output_remaps = \"../a=b\"", "name = destination"),
        ("x509userproxy = /nowhere/proxy", "voms-proxy-init"),
        ("retry_until = ==", "not a valid ClassAd expression"),
    ] {
        let text = format!("executable = /bin/true\n{command}\nqueue\n");
        refused(&text, 2, &[part]);
    }
}

#[test]
fn inactive_branches_are_not_validated() {
    let directory = tempfile::tempdir().unwrap();
    let more = directory.path().join("more.sub");
    std::fs::write(&more, "priority = 5\nif defined X\nthis is none\nendif\n").unwrap();
    let text = format!(
        "executable = /bin/true\nif false\n what is this\n include : /nowhere\nelif version >= 8.0\n\
         include : {}\nelse\n arguments = no\nendif\ninclude ifexist : /nowhere\n\
         include command : echo hold = true\nqueue x from seq 3 |\n",
        more.display()
    );
    let submission = expand(&text).unwrap();
    let template = &submission.clusters[0].template;
    assert_eq!((template.priority, template.hold), (Some(5), Some(true)));
    assert_eq!((submission.jobs(), &template.arguments), (3, &None));

    let wrong = "executable = /bin/true\n";
    refused(&format!("{wrong}if true\nqueue"), 2, &["never closed"]);
    refused(&format!("{wrong}endif\nqueue"), 2, &["without an `if`"]);
    refused(
        &format!("{wrong}if 1 == 1\nendif\nqueue"),
        2,
        &["is not a valid condition"],
    );
    refused(
        &format!("{wrong}include : /nowhere\nqueue"),
        2,
        &["cannot include /nowhere"],
    );
    refused(
        &format!("{wrong}queue x from false |"),
        2,
        &["`false |` failed"],
    );
    std::fs::write(&more, format!("a b c\ninclude : {}\n", more.display())).unwrap();
    let text = format!("{wrong}include : {}\nqueue", more.display());
    refused(&text, 2, &["more.sub, line 1"]);
}

#[test]
fn empty_and_harmless_values_of_refused_commands_are_taken() {
    let text = "executable = /bin/true\nrequirements =\n+projectname =\nmachine_count = 1\n\
                periodic_remove = false\nrank = 0\nqueue";
    let submission = expand(text).unwrap();
    assert_eq!(submission.jobs(), 1);
    assert!(submission.warnings.is_empty(), "{:?}", submission.warnings);
}

#[test]
fn a_missing_executable_is_refused_with_its_path() {
    refused(
        "# a comment\nexecutable = /nowhere/prog\nqueue",
        2,
        &[
            "file /nowhere/prog not found",
            "transfer_executable = false",
        ],
    );
    let text = "executable = /nowhere/prog\ntransfer_executable = false\nqueue";
    assert_eq!(expand(text).unwrap().jobs(), 1);
    refused("queue", 1, &["`executable` is missing"]);
    refused("executable = /bin/true", 1, &["no `queue` statement"]);
}

#[test]
fn all_errors_are_reported_together_with_their_lines() {
    let text = "executable = /nowhere/prog\nrequirements = Memory >\nrequest_cpus = -1\n\
                output = nodir/o\nwhat is this\ntransfer_input_files = absent-a, absent-b\nqueue 100\n";
    let error = expand(text).unwrap_err();
    let mut lines = vec![error.line];
    lines.extend(error.more.iter().map(|error| error.line));
    assert_eq!(lines, [1, 2, 3, 4, 5, 6, 6], "{error}");
    assert_eq!(error.to_string().lines().count(), 7);
    let missing = format!(
        "line 4: `output`: directory {}/nodir not found",
        submit_directory()
    );
    assert!(error.to_string().contains(&missing), "{error}");
}

#[test]
fn attributes_that_would_change_what_runs_are_not_ignored() {
    let text = "executable = /bin/true\n+ConcurrencyLimits = \"a\"\n+PeriodicRemove = JobStatus == 5\nqueue";
    let submission = expand(text).unwrap();
    let template = &submission.clusters[0].template;
    assert_eq!(template.limits.as_ref().unwrap().items[0].name, "a");
    assert_eq!(
        template.policies.as_ref().unwrap().items[0].name,
        "PeriodicRemove"
    );
    let taken = "executable = /bin/true\n+WantDocker = false\n+MaxRuntime = 60 * 60\nqueue\n";
    let submission = expand(taken).unwrap();
    assert!(submission.warnings.is_empty(), "{:?}", submission.warnings);
    assert_eq!(submission.clusters[0].template.runtime_seconds, Some(3600));
}

#[test]
fn scripts_that_the_kernel_cannot_start_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let script = directory.path().join("job.sh");
    let text = format!("executable = {}\nqueue\n", script.display());
    for (content, part) in [
        (&b"#!/bin/sh\r\necho hi\r\n"[..], "look for \"/bin/sh\\r\""),
        (b"\xEF\xBB\xBF#!/bin/sh\necho hi\n", "byte-order mark"),
    ] {
        std::fs::write(&script, content).unwrap();
        refused(&text, 1, &["`executable`", part]);
    }
    // Without an execute bit only a copy can be started.
    std::fs::write(&script, "#!/bin/sh\necho hi\n").unwrap();
    let submission = expand(&text).unwrap();
    let mode = submission.clusters[0].template.file_transfer;
    assert_eq!(
        mode,
        Some(allotment_proto::internal::allot::FileTransfer::Yes.into())
    );
}

#[test]
fn item_files_are_read_however_they_were_saved() {
    let directory = tempfile::tempdir().unwrap();
    let items = directory.path().join("items.txt");
    let text = format!(
        "executable = /bin/echo\narguments = $(x)\nqueue x from {}\n",
        items.display()
    );
    let utf16: Vec<u8> = "\u{FEFF}a\r\nb\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for content in [&b"a\nb\n"[..], b"\xEF\xBB\xBFa\r\nb\r\n", &utf16] {
        std::fs::write(&items, content).unwrap();
        let submission = expand(&text).unwrap();
        let arguments = submission.clusters[0].template.arguments.clone();
        assert_eq!(arguments.unwrap().items, ["a"]);
        assert_eq!(submission.jobs(), 2);
    }
    std::fs::write(&items, b"a\ncaf\xE9\n").unwrap();
    refused(&text, 3, &["line 2", "UTF-8"]);
}

#[test]
fn a_typo_is_pointed_out() {
    let submission = expand("executable = /bin/true\narguemnts = a\nqueue").unwrap();
    assert_eq!(submission.warnings.len(), 1);
    assert!(submission.warnings[0].contains("line 2: `arguemnts`"));
}

#[test]
fn a_recursive_macro_is_an_error() {
    refused(
        "executable = /bin/true\na = $(b)\nb = $(a)\narguments = $(a)\nqueue",
        4,
        &["refers to itself"],
    );
}

#[test]
fn exponential_macro_growth_is_an_error() {
    let mut text = "executable = /bin/true\nm0 = aaaaaaaaaa\n".to_owned();
    for n in 1..60 {
        text += &format!("m{n} = $(m{})$(m{})\n", n - 1, n - 1);
    }
    text += "arguments = $(m59)\nqueue\n";
    refused(&text, 62, &["expand to more than"]);
}

#[test]
fn an_absurd_count_is_refused_before_it_costs_anything() {
    refused(
        "executable = /bin/true\nqueue 99999999999",
        2,
        &["1 to 1000000"],
    );
    refused(
        "executable = /bin/true\nqueue 1000 x in (a b c)\nqueue 999999",
        3,
        &["the limit is 1000000"],
    );
}

#[test]
fn a_new_executable_starts_a_new_cluster_and_a_new_queue_does_not() {
    let text = "executable = /bin/true\narguments = $(Cluster).$(Process)\nqueue 2\npriority = 3\n\
                queue\nexecutable = /bin/false\nqueue 5\n";
    let submission = expand(text).unwrap();
    let sizes: Vec<(Option<u32>, u32)> = submission
        .clusters
        .iter()
        .map(|c| (c.cluster, c.procs.iter().map(|run| run.count).sum()))
        .collect();
    assert_eq!(sizes, [(Some(7), 3), (Some(8), 5)]);
}

#[test]
fn ten_thousand_equal_jobs_are_one_run() {
    let submission = expand("executable = /bin/true\nqueue 10000").unwrap();
    assert_eq!(submission.clusters[0].procs.len(), 1);
    assert_eq!(submission.clusters[0].procs[0].changes, None);
    let submission = expand("executable = /bin/true\noutput = o.$(Process)\nqueue 100").unwrap();
    assert_eq!(submission.clusters[0].procs.len(), 100);
    let changes = submission.clusters[0].procs[1].changes.clone().unwrap();
    assert_eq!(changes.executable, None);
    assert_eq!(changes.output.unwrap(), submit_directory() + "/o.1");
}

#[test]
fn a_later_queue_statement_can_unset_a_setting() {
    let text = "executable = /bin/true\nmax_retries = 3\nqueue\nmax_retries =\nqueue\n";
    let submission = expand(text).unwrap();
    let cluster = &submission.clusters[0];
    assert_eq!(cluster.template.max_retries, Some(3));
    let changes = cluster.procs[1].changes.as_ref().unwrap();
    assert_eq!(
        submit::spec::overlay(&cluster.template, changes).max_retries,
        None
    );
}

fn lines() -> impl Strategy<Value = String> {
    let token = prop_oneof![
        Just("queue".to_owned()),
        Just("executable = /bin/true".to_owned()),
        Just("arguments = ".to_owned()),
        Just("environment = \"".to_owned()),
        Just("request_memory = ".to_owned()),
        Just("+A = ".to_owned()),
        Just(" in (".to_owned()),
        Just(" from ".to_owned()),
        Just(" matching files ".to_owned()),
        Just("[1:]".to_owned()),
        Just("$(A:".to_owned()),
        Just("$INT(A,%05d)".to_owned()),
        Just("$SUBSTR(A,-2,9)".to_owned()),
        Just("$CHOICE(1,a)".to_owned()),
        Just("$Fpnxq(A)".to_owned()),
        Just(")".to_owned()),
        Just("\\\n".to_owned()),
        Just("\n".to_owned()),
        Just("A = $(A)$(B)".to_owned()),
        "\\PC{0,12}",
        "[0-9]{1,22}",
    ];
    prop::collection::vec(token, 0..24).prop_map(|tokens| tokens.concat())
}

proptest! {
    #[test]
    fn no_text_makes_the_parser_panic_and_errors_name_a_line(text in lines()) {
        if let Err(error) = expand(&text) {
            prop_assert!(error.line >= 1 && error.line <= text.lines().count().max(1));
            prop_assert!(!error.problem.contains('\n'));
        }
    }

    #[test]
    fn no_bytes_make_the_parser_panic(text in "\\PC{0,200}") {
        let _outcome = expand(&text);
    }
}

#[test]
fn jobs_that_differ_in_their_number_alone_are_described_once() {
    for (lines, runs, last) in [
        ("arguments = a$(Process)\noutput = o.$(ProcId)", 1, "a999"),
        ("arguments = $INT(Process,%04d)", 1000, "0999"),
        ("arguments = $(Process) $SUBSTR(Process,20)", 1000, "999"),
        ("arguments = $(Process)\n+N = $(Process)", 1000, "999"),
        ("arguments = $(Process)-$(Step)", 1000, "999-999"),
    ] {
        let cluster = expand(&format!("executable = /bin/true\n{lines}\nqueue 1000"))
            .unwrap()
            .clusters
            .remove(0);
        assert_eq!(cluster.procs.len(), runs, "{lines}");
        let spec = submit::spec::of_proc(
            &cluster.template,
            cluster.procs[runs - 1].changes.as_ref(),
            999,
        );
        assert_eq!(spec.arguments.unwrap().items, [last]);
    }
}
