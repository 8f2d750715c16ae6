//! Traces that a spreadsheet or a data frame has saved, and traces past the limits.

use allotment_sim::replay::{ReplaySetup, TraceError, TraceJob, WorkloadTrace};

/// The jobs without their line numbers. No row may be skipped.
#[track_caller]
fn jobs(text: &str) -> Vec<TraceJob> {
    let mut trace = WorkloadTrace::read(text.as_bytes()).expect(text);
    assert_eq!(trace.skipped, [], "{text}");
    trace.jobs.iter_mut().for_each(|job| job.row = 0);
    trace.jobs
}

#[track_caller]
fn assert_rejected(text: &str, cause: &str) {
    let error = WorkloadTrace::read(text.as_bytes()).expect_err(cause);
    assert!(error.to_string().contains(cause), "{error}");
}

const SACCT: &str = "\
JobID|JobName|User|Submit|Elapsed|AllocTRES
1|first|ann|2026-12-29T18:16:54|00:02:03|cpu=2,mem=1.50G
2|second|bob|2026-12-30T06:16:54|1-00:00:01|cpu=4
";

fn quote_all(text: &str, from: char, to: &str) -> String {
    let quote = |line: &str| format!("\"{}\"", line.replace(from, &format!("\"{to}\"")));
    Vec::from_iter(text.lines().map(quote)).join("\n")
}

#[test]
fn delimiters_quotes_and_surrounding_rows_change_nothing() {
    for delimiter in ["|", ",", ";", "\t", ", "] {
        let text = quote_all(SACCT, '|', delimiter);
        let empty = delimiter.repeat(5);
        for saved in [
            text.replace("first", "a \"\"b\"\",;|\t\n\nc"),
            text.replace('\n', "\r"),
            text.replace('\n', "\r\r\n"),
            text.replace("JobID", "Job ID"),
            text.replace('\n', &format!("{delimiter}\n")),
            format!("{empty}\nUser{delimiter}ann\n{text}\n{empty}\n"),
            format!("sep={delimiter}\n{text}"),
            text,
        ] {
            assert_eq!(jobs(&saved), jobs(SACCT), "{saved}");
        }
    }
    for unsplit in [quote_all(SACCT, '\0', ""), SACCT.replace('\n', ",,\n")] {
        assert_eq!(jobs(&unsplit), jobs(SACCT), "{unsplit}");
    }
}

#[test]
fn stray_quotes_in_job_names_join_no_rows() {
    let names = ["\"", "\"a", "a\"", "\"a\" b", "\"a|b", "a|\"", "\"\"\""];
    for (first, second) in names.iter().flat_map(|a| names.map(|b| (a, b))) {
        let text = SACCT.replace("first", first).replace("second", second);
        assert_eq!(jobs(&text), jobs(SACCT), "{text}");
    }
}

#[test]
fn line_numbers_count_the_lines_within_a_cell() {
    let text = SACCT.replace("\n1|", "\n\"\n\n1\"|");
    let trace = WorkloadTrace::read(text.as_bytes()).unwrap();
    assert_eq!((trace.jobs[0].row, trace.jobs[1].row), (2, 5));
}

fn one_job(submit: &str, elapsed: &str) -> String {
    format!("Submit;Elapsed;NCPUS\n{submit};{elapsed};1\n")
}

#[test]
fn reformatted_times_and_durations_keep_their_values() {
    let clean = jobs(&one_job("2026-12-29T18:16:54", "00:02:03"));
    for submit in [
        "46385.76174",
        "46385,7617361111",
        "1,798,568,214",
        "29/12/2026 18:16:54",
        "12/29/26 6:16:54 PM",
        "29.12.2026, 18:16:54",
        "2026/12/29 18:16:54",
        "29-Dec-26 18:16:54",
        "Dec 29, 2026 6:16:54\u{202f}PM",
        "2026-12-29 19:16:54+01:00",
    ] {
        assert_eq!(jobs(&one_job(submit, "00:02:03")), clean, "{submit}");
    }
    for elapsed in [
        "0:02:03",
        "12:02:03 AM",
        "00:02:03,000",
        "0.001423611",
        "1,423611E-03",
        "0 days 00:02:03",
    ] {
        assert_eq!(jobs(&one_job("1798568214", elapsed)), clean, "{elapsed}");
    }
}

#[test]
fn other_rows_decide_an_ambiguous_cell() {
    for (first, second, seconds) in [
        ("12/01/2026 0:00:00", "13/01/2026 0:00:00", 86_400.0),
        ("01/12/2026 0:00:00", "01/13/2026 0:00:00", 86_400.0),
        ("46385", "46385.00001", 1.0),
        ("385", "46385", 46_000.0),
    ] {
        let both = jobs(&format!("{}{second};02:03;1", one_job(first, "00:02:03")));
        assert_eq!(both[1].submit - both[0].submit, seconds, "{first}");
        assert_eq!(both[1].run, both[0].run);
    }
}

#[test]
fn times_that_are_rounded_or_ambiguous_are_rejected() {
    assert_rejected(
        &one_job("01/02/2026 10:00:00", "0:02:03"),
        "with the day or with the month",
    );
    for submit in [
        "46385",
        "46385.76",
        "12/29/2026 18:16",
        "2026-12-29",
        "1.79857E+09",
        "1798568214000",
    ] {
        assert_rejected(
            &one_job(submit, "0:02:03"),
            &format!("time {submit:?} on line 2"),
        );
    }
    for elapsed in ["1:02", "02:03.0", "123", "0.04"] {
        assert_rejected(
            &one_job("1798568214", elapsed),
            &format!("duration {elapsed:?} on line 2"),
        );
    }
}

#[test]
fn steps_are_recognised_after_their_ids_became_numbers() {
    for (job, step) in [("7", "7.0"), ("7", "7"), ("7.0", "7.0"), ("7", "7,1")] {
        for column in ["User", "Comment"] {
            let text =
                format!("JobID;{column};Submit;ElapsedRaw;NCPUS\n{job};ann;1;5;2\n{step};;1;4;2");
            let trace = WorkloadTrace::read(text.as_bytes()).unwrap();
            assert!(trace.jobs.iter().map(|it| it.row).eq([2]), "{text}");
        }
    }
}

#[test]
fn numbers_may_have_decimal_commas_and_thousands_separators() {
    let pod = |cells: &str| format!("cpu_milli;memory_mib;num_gpu\n{cells}\n");
    for cells in [
        "12,000;1,048,576;1",
        "12.000;1.048.576;1",
        "12.000;1048576;1,0",
        "12\u{a0}000;1'048'576;1",
        "1,2E+04;1048576,000;1,000",
    ] {
        assert_eq!(jobs(&pod(cells)), jobs(&pod("12000;1048576;1")), "{cells}");
    }
    assert_rejected(&pod("12.000;512;1"), "number \"12.000\" on line 2");
}

#[test]
fn a_row_of_totals_is_not_an_agent() {
    let nodes = b"sn,cpu_milli,memory_mib,gpu\na,1000,10,1\nTotal,1000,10,1\n";
    let error = ReplaySetup::default().read_agents(nodes).unwrap_err();
    assert!(matches!(error, TraceError::InvalidRow { line: 3, .. }));
}

#[test]
fn swf_may_be_saved_as_a_table() {
    let clean = "; MaxProcs: 64\n 1 100  5 60.5 4 -1 -1 4 120 2048 1 7 2 -1 -1 -1 -1 -1\n";
    let read = |text: &str| WorkloadTrace::read(text.as_bytes()).expect(text);
    for delimiter in [",", ";", "\t"] {
        let quoted = quote_all(clean, ' ', delimiter);
        for saved in [
            clean.replace(' ', delimiter),
            quoted.replace('.', ","),
            quoted,
        ] {
            assert_eq!(read(&saved), read(clean), "{saved}");
        }
    }
}

#[test]
fn a_file_that_is_not_text_or_exceeds_a_limit_is_rejected_with_the_cause() {
    assert_rejected("PK\x03\x04", "workbook");
    assert_rejected(&",".repeat((1 << 20) + 1), "line 1 is longer than 1024 KiB");
    assert_rejected(
        &format!("{SACCT}{}", "\n".repeat(5_000_000)),
        "5000000 rows",
    );
    // Neither the zeroed memory nor the sparse file is ever touched.
    let len = (512 << 20) + 1;
    let path = std::env::temp_dir().join(format!("allot-trace-{}", std::process::id()));
    std::fs::File::create(&path)
        .unwrap()
        .set_len(len as u64)
        .unwrap();
    let errors = [
        WorkloadTrace::read_bytes(&path).err(),
        WorkloadTrace::read(&vec![0; len]).err(),
    ];
    std::fs::remove_file(path).unwrap();
    for error in errors {
        assert!(matches!(error, Some(TraceError::TooLarge { max_mib: 512 })));
    }
}
