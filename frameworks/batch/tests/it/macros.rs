//! Macro expansion and item lists. The expected values are those of HTCondor 23.9, except for
//! carriage returns, which it does not accept as line ends.

use allotment_batch::internal::submit::{self, LocalSubmitEnvironment};
use allotment_proto::internal::allot::JobSpec;

const DEFINITIONS: &str = "executable = /bin/true\nv = val\nn = 7\nr = 2.5\np = /a/b/c.tar.gz\n\
                           l = a, b c,d\ne =\nbig = max({1, $(n)})\n";

fn jobs(text: &str) -> Vec<JobSpec> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("sub")).unwrap();
    std::fs::write(directory.path().join("list"), "$(v) $(Process)\nx $(n)\n").unwrap();
    std::fs::write(directory.path().join("mac"), "x\ry\r").unwrap();
    let machine = LocalSubmitEnvironment::new(directory.path().into(), jiff::Timestamp::UNIX_EPOCH);
    let text = format!("{DEFINITIONS}{text}\n");
    let cluster = submit::expand(&text, "job.sub", "u", 9, &machine)
        .unwrap()
        .clusters
        .remove(0);
    let runs = cluster
        .procs
        .iter()
        .flat_map(|run| (0..run.count).map(|_| run.changes.as_ref()));
    let job = |(changes, proc)| submit::spec::of_proc(&cluster.template, changes, proc);
    runs.zip(0..).map(job).collect()
}

/// The value of `probe` in each job, separated by `|`.
fn values(probe: &str, statements: &str) -> String {
    let value = |job: JobSpec| {
        job.attributes
            .unwrap()
            .items
            .remove(0)
            .value
            .replace('"', "")
    };
    let jobs = jobs(&format!("+Probe = \"{probe}\"\n{statements}"));
    jobs.into_iter().map(value).collect::<Vec<_>>().join("|")
}

#[test]
fn short_names_of_job_attributes_are_plain_macros() {
    let text = "in = a\nout = b\nerr = c\ncmd = d\narguments = $(in) $(out) $(err) $(cmd)\nqueue";
    let job = jobs(text).remove(0);
    assert_eq!((job.input, job.output, job.error), (None, None, None));
    assert_eq!(job.arguments.unwrap().items, ["a", "b", "c", "d"]);
}

#[test]
fn functions_and_defaults() {
    for (probe, expected) in [
        ("$(e:def) $(JobId) $(IsLinux)", "def 9.0 1"),
        (
            "$INT(big) $INT(1>0) $INT(n,%#x) $INT(n,a%d%%,c)",
            "7 1 0x7 a7%,c",
        ),
        (
            "$REAL(n) $REAL(1e20) $REAL(0.00001) $REAL(r,%e) $REAL(r,%g)",
            "7 1E+20 1E-05 2.500000e+00 2.5",
        ),
        ("$STRING(v,%-5s.) $STRING(v,%.2s) $EVAL(n)", "val  . va 7"),
        ("$CHOICE(1,l)/$SUBSTR(unset,1)/", "b c//"),
        (
            "$Fxb(p) $Fdd(p) $Fdx(p) $Fpd(p) $FN(p) $Fn(a/b.c)",
            "gz a/b/ b/c.tar.gz b/ c.tar b",
        ),
    ] {
        assert_eq!(values(probe, "queue"), expected);
    }
}

#[test]
fn items_are_split_first_and_expanded_for_each_job() {
    for (statements, expected) in [
        ("queue a,b from list", "val/0/0|x/7/1"),
        ("queue a,b from (\n$(l)\n$(b)1 y\n)", "a, b c,d//0|y1/y/1"),
        ("queue a in (\n$(l)\n)", "a, b c,d//0"),
        ("queue a in ($(l))", "a//0|b//1|c//2|d//3"),
        (
            "queue a from (\ng)\nx \\\ny\n$(DOLLAR)(v)\n)",
            "g)//0|x y//1|$(v)//2",
        ),
        ("queue a in [1::2] (w x y z)", "x//1|z//3"),
        ("queue a matching dirs */", "sub///0"),
        ("queue a matching [lx]ist", "list//0"),
        ("queue (1+1) a in (x)", "x//0|x//0"),
        ("queue a from (\nx\n\ny\n)", "x//0|y//1"),
        ("queue a from printf 'x\\n\\n' |", "x//0"),
        ("queue a from mac", "x//0|y//1"),
    ] {
        assert_eq!(
            values("$(a)/$(b)/$(Row)", statements),
            expected,
            "{statements}"
        );
    }
}

#[test]
fn definitions() {
    for (statements, expected) in [
        ("a = $(a)1", "1"),
        ("a = $(a:z)1\na = $(a:y)2", "z12"),
        ("x$(n) = k\na = $(x7)", "k"),
        ("if defined e\na = 1\nendif", ""),
        ("b = 1\ra = $(b)2\r", "12"),
    ] {
        assert_eq!(
            values("$(a)", &format!("{statements}\nqueue")),
            expected,
            "{statements}"
        );
    }
}
