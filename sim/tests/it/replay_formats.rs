//! The readers of traces, agents and roles.

use std::io::Write as _;

use allotment_sim::replay::{ReplaySetup, TraceError, TraceFormat, TraceJob, WorkloadTrace};

fn read(text: &str) -> WorkloadTrace {
    WorkloadTrace::read(text.as_bytes()).expect("the trace is valid")
}

fn size(job: &TraceJob) -> (u64, u64, u64) {
    (
        job.size.cpus_milli,
        job.size.memory_mib,
        job.size.gpus_milli,
    )
}

fn skipped(trace: &WorkloadTrace) -> Vec<(usize, usize, &str)> {
    let rows = trace.skipped.iter();
    (rows.map(|it| (it.count, it.first_row, it.reason.as_str()))).collect()
}

const SWF: &str = "\
; MaxProcs: 64 (after the upgrade)
1 100  5 60  4 -1 -1  4 120 2048 1  7  2 -1 -1 -1 -1 -1
2  50 -1  0 -1 -1 -1  2  -1   -1 1 -1 -1 -1 -1 -1 -1 -1

3 200 30 -1 -1 -1 -1  8 600   -1 5  7  2 -1 -1 -1 -1 -1
1 100  5 20  4 -1 -1  4 120 2048 2  7  2 -1 -1 -1 -1 -1
4  -1  0 10  1 -1 -1  1  -1   -1 1  7  2 -1 -1 -1 -1 -1
5 300  0 10 -1 -1 -1 -1  -1   -1 1  7  2 -1 -1 -1 -1 -1
6 310 0
";

#[test]
fn swf_rows_are_sorted_and_every_other_row_is_counted() {
    let trace = read(SWF);
    assert_eq!(
        (trace.format, trace.processors),
        (TraceFormat::Swf, Some(64))
    );
    let [instant, usual, cancelled] = &trace.jobs[..] else {
        panic!("{trace:?}")
    };
    assert_eq!((instant.run, size(instant)), (Some(1.0), (2000, 1, 0)));
    assert_eq!((instant.requested, &instant.account), (None, &None));
    assert_eq!((usual.requested, size(usual)), (Some(120.0), (4000, 8, 0)));
    assert_eq!(usual.account.as_deref(), Some("group2.user7"));
    assert_eq!(cancelled.run, None);
    assert_eq!(
        skipped(&trace),
        [
            (1, 6, "is a part of a job that also has a row for the whole"),
            (1, 7, "has no submit time"),
            (1, 8, "has no processor count"),
            (1, 9, "is not a row of numbers"),
        ]
    );
}

#[test]
fn a_trace_reads_the_same_however_it_was_saved() {
    for text in [SWF, PODS, SACCT, SACCT_FIXED, HISTORY] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(windows.as_bytes()).unwrap();
        let gzip = gzip.finish().unwrap();
        for bytes in [windows.as_bytes(), &utf16, &gzip] {
            assert_eq!(WorkloadTrace::read(bytes).unwrap(), read(text));
        }
        let cut = WorkloadTrace::read(&gzip[..gzip.len() / 2]);
        assert!(matches!(cut, Err(TraceError::Gzip { .. })), "{cut:?}");
    }
}

const PODS: &str = "\
name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time
a,12000,16384,2,1000,V100|A10|V100,LS,Running,0,100,10
\"b,c\",500,0,1,460,,BE,Pending,5,50,
d,1000,1024,0,0,nan,BE,Failed,7.0,9.0,7.0
e,1000,1024,2,500,,BE,Failed,7,9,7
f,many,1024,0,0,,BE,Failed,7,9,7
g,1000
";

#[test]
fn pods_have_shares_and_models_and_may_lack_times() {
    let trace = read(PODS);
    let sizes: Vec<_> = trace.jobs.iter().map(size).collect();
    assert_eq!(
        sizes,
        [(12000, 16384, 2000), (500, 1, 460), (1000, 1024, 0)]
    );
    let runs: Vec<_> = trace.jobs.iter().map(|job| job.run).collect();
    assert_eq!(runs, [Some(90.0), None, Some(2.0)]);
    assert_eq!(trace.jobs[0].gpu_models, ["A10", "V100"]);
    assert!(trace.jobs[2].gpu_models.is_empty());
    let rows: Vec<usize> = trace.skipped.iter().map(|it| it.first_row).collect();
    assert_eq!(rows, [5, 6, 7]);

    let short = read("name,cpu_milli,memory_mib,num_gpu,gpu_milli\na,1000,10,8,1000\n");
    assert_eq!(
        (short.has_times, size(&short.jobs[0])),
        (false, (1000, 10, 8000))
    );
}

/// The rows up to `3_1` are as Slurm 22.05 prints them.
const SACCT: &str = "\
JobID|JobName|User|Account|Submit|Eligible|Start|End|Timelimit|State|AllocTRES
1|wrap|j.doe|physics|2026-12-29T06:16:54|2026-12-29T06:16:54|2026-12-29T06:16:54|2026-12-29T06:16:57|1-02:00:00|COMPLETED|billing=2,cpu=2,gres/gpu:a100=2,gres/gpu=2,mem=1.50G,node=1
1.batch|batch||physics|2026-12-29T06:16:54|2026-12-29T06:16:54|2026-12-29T06:16:54|2026-12-29T06:16:57||COMPLETED|cpu=2,gres/gpu:a100=2,gres/gpu=2,mem=1.50G,node=1
2|a|b `c|root|root|2026-12-29T06:16:54|2026-12-29T06:16:54|2026-12-29T06:16:54|2026-12-29T06:16:56|00:05:00|COMPLETED|billing=4,cpu=4,mem=2000M,node=2
3_1|wrap|root|root|2026-12-29T06:16:54|2026-12-29T06:16:55|2026-12-29T06:16:57|2026-12-29T06:16:59|UNLIMITED|FAILED|billing=4,cpu=4,mem=400M,node=1
4|wrap|root|root|2026-12-29T06:17:00|Unknown|None|2026-12-29T06:17:09|Partition_Limit|CANCELLED by 0|
5|wrap|root|root|yesterday|yesterday|Unknown|Unknown|00:05:00|PENDING|
";

const SACCT_FIXED: &str = "\
JobID           JobName      User              Submit    Elapsed  Timelimit      State  AllocCPUS     ReqMem   NNodes 
------------ ---------- --------- ------------------- ---------- ---------- ---------- ---------- ---------- -------- 
7               größe      root 2026-12-29T06:16:54   00:00:18  UNLIMITED    RUNNING          1       100M        1 
12345678_10+      batch           2026-12-29T06:17:01   00:00:18               RUNNING          1                   1 
12345678_11+ two words+ longname+ 2026-12-29T06:17:01 1-00:00:01 Partition+ CANCELLED+          8        2Gn        2
";

#[test]
fn sacct_rows_become_jobs_and_steps_do_not() {
    let trace = read(SACCT);
    let [gpu, wide, element] = &trace.jobs[..] else {
        panic!("{trace:?}")
    };
    assert_eq!((size(gpu), gpu.run), ((2000, 1536, 2000), Some(3.0)));
    assert_eq!(gpu.requested, Some(26.0 * 3600.0));
    assert_eq!(gpu.account.as_deref(), Some("physics.j_doe"));
    assert_eq!((size(wide), wide.nodes), ((4000, 2000, 0), 2));
    assert_eq!(
        (element.submit - gpu.submit, element.requested),
        (1.0, None)
    );
    assert_eq!(element.recorded_wait, Some(2.0));
    assert_eq!(
        skipped(&trace),
        [
            (1, 3, "is a step of a job"),
            (1, 6, "has no run time, or never started"),
            (1, 7, "has an invalid eligible")
        ]
    );

    let fixed = read(SACCT_FIXED);
    let jobs: Vec<_> = fixed.jobs.iter().map(|job| (size(job), job.run)).collect();
    assert_eq!(
        jobs,
        [
            ((1000, 100, 0), Some(18.0)),
            ((8000, 4096, 0), Some(86_401.0))
        ]
    );
    assert_eq!(skipped(&fixed), [(1, 4, "is a step of a job")]);
}

#[test]
fn sacct_columns_may_be_any_and_in_any_order() {
    let trace = read(
        "ReqMem|NCPUS|ElapsedRaw|AllocGRES|Submit|TimelimitRaw|\n\
         500Mc|4|70|gpu:v100:2|1798525014|5|\n\
         ReqMem|NCPUS|ElapsedRaw|AllocGRES|Submit|TimelimitRaw|\n\
         0?|2K|80||1798525015||\n",
    );
    let sizes: Vec<_> = trace.jobs.iter().map(size).collect();
    assert_eq!(sizes, [(4000, 2000, 2000), (2_048_000, 1, 0)]);
    assert_eq!(trace.jobs[0].requested, Some(300.0));
    assert_eq!(skipped(&trace), [(1, 3, "repeats the header")]);
}

#[test]
fn a_file_that_cannot_give_any_job_is_an_error() {
    let error = |text: &str| WorkloadTrace::read(text.as_bytes()).unwrap_err();
    let default = "JobID|JobName|Partition|Account|AllocCPUS|State|ExitCode\n";
    assert!(matches!(
        error(default),
        TraceError::MissingSacctColumn { columns: "Submit" }
    ));
    assert!(matches!(
        error("name,num_gpu\n"),
        TraceError::MissingColumn { .. }
    ));
    assert!(matches!(error("[{\"owner\":"), TraceError::Json { .. }));
    for text in ["", "hello\n", "sn,cpu_milli,memory_mib,gpu,model\n"] {
        assert!(matches!(error(text), TraceError::UnknownFormat { .. }));
    }
}

const HISTORY: &str = r#"[
  {"cluster": 2, "proc": 1, "owner": "ann", "cpus": 2, "memory_mib": 64, "submitted_at": 10,
   "started_at": 12, "ended_at": 20, "gpus": 1, "nodes": 3, "accounting_group": "physics.ann"},
  {"cluster": 2, "proc": 0, "owner": "ann", "cpus": 0.5, "memory_mib": 64, "submitted_at": 10,
   "started_at": null, "ended_at": 11, "gpus": 0.25, "runtime_seconds": 60},
  {"cluster": 1, "total": 4}
]"#;

#[test]
fn the_history_is_replayed_oldest_first() {
    let trace = read(HISTORY);
    assert_eq!(read(&HISTORY.replace(": 64", ": 64.0")), trace);
    let jobs: Vec<_> = trace.jobs.iter().map(|job| (size(job), job.run)).collect();
    assert_eq!(
        jobs,
        [((500, 64, 250), None), ((6000, 192, 3000), Some(8.0))]
    );
    assert_eq!(
        skipped(&trace),
        [(1, 3, "is not a job of `allot job history`")]
    );
}

#[test]
fn a_bad_node_is_an_error_because_it_would_change_the_capacity() {
    let mut setup = ReplaySetup::default();
    let header = "sn,cpu_milli,memory_mib,gpu,model\n";
    for row in ["", "n,1000,10,0.5,T4", "n,-1,10,1,T4", "n,1000"] {
        assert!(
            setup
                .read_agents(format!("{header}{row}").as_bytes())
                .is_err(),
            "{row}"
        );
    }
    let nodes = format!("{header}n,1000,10,2,T4\nm,2000,20,0,\n");
    setup.read_agents(nodes.as_bytes()).unwrap();
    let gpus: Vec<u64> = setup.agents.iter().map(|it| it.size.gpus_milli).collect();
    assert_eq!(gpus, [2000, 0]);
}
