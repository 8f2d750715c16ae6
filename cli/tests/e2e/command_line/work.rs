//! `allot ps`, `allot logs`, previews, and the commands that find a task by its app.

use serde_json::Value;

use super::FullTestCluster;
use crate::common::{ComponentProcess, eventually, finish};

const WEB: &str = r#"echo '{"id": "/web", "cmd": "echo from the app; exec sleep 1000", "cpus": 0.1, "mem": 32}' | allot app add -"#;

fn names(listed: &Value) -> Vec<String> {
    let name = |row: &Value| {
        format!(
            "{} {}",
            row["kind"].as_str().unwrap(),
            row["alias"]
                .as_str()
                .or_else(|| row["name"].as_str())
                .unwrap()
        )
    };
    listed.as_array().unwrap().iter().map(name).collect()
}

#[test]
#[ignore = "needs curl and Python 3"]
fn ps_lists_the_work_of_every_framework_and_logs_reads_it() {
    let site = FullTestCluster::start();
    site.run(&format!("{WEB} --wait")).ok();
    site.run("allot job run --name counter --cpus 0.1 --mem 32 -- sh -c 'seq 3; exec sleep 1000'")
        .ok();
    site.run("allot job run --name huge --cpus 1000 true").ok();
    site.run("allot job run --name yearly --schedule @yearly true")
        .ok();
    site.run("allot function add web examples/functions/hello.py --timeout 60s")
        .ok();
    site.run(r#"allot function invoke web '{"name": "a function"}'"#)
        .ok();
    site.start_spark("words", "echo from Spark; exec sleep 1000");
    let run =
        "exec allot run --name probe --cpus 0.1 --mem 32 -- sh -c 'echo from run; exec sleep 1000'";
    let mut run = ComponentProcess::start_command(site.shell(&site.cluster.admin(), run));
    run.line("from run");

    let listed = site.run("allot ps -o json").json();
    let all = [
        "app /web",
        "job counter",
        "job huge",
        "schedule yearly",
        "function web",
        "spark words",
        "run probe",
    ];
    assert_eq!(names(&listed), all);
    site.until("allot ps | grep '^job *2 *waiting *0 *1 .*even when empty'");

    for (subject, expected) in [
        ("/web", "from the app\n"),
        ("app web", "from the app\n"),
        ("counter --tail 2", "2\n3\n"),
        ("1.0", "1\n2\n3\n"),
        ("words", "from Spark\n"),
        ("spark/words", "from Spark\n"),
        ("probe", "from run\n"),
        ("web.instance", "from the app\n"),
    ] {
        eventually(subject, || {
            (site.run(&format!("allot logs {subject}")).stdout == expected).then_some(())
        });
    }
    site.until("allot logs function web | grep 'greeting a function'");
    for (subject, code, message) in [
        (
            "web",
            2,
            "`allot logs app /web` or `allot logs function web`",
        ),
        ("none", 3, "see `allot ps --all`"),
        ("thing web", 2, "not a valid kind"),
        ("counter --since 1h", 2, "has no times"),
        ("yearly", 3, "has not run yet"),
    ] {
        let printed = site.run(&format!("allot logs {subject}"));
        assert!(
            printed.code == code && printed.stderr.contains(message),
            "{subject}: {printed:?}"
        );
    }

    // A user who may view everything owns none of it.
    let viewer = site.cluster.add_user("user1", &["view"]);
    let listed = |flags: &str| {
        names(&finish(&mut site.shell(&viewer, &format!("allot ps -o json {flags}"))).json())
    };
    assert_eq!(listed(""), [""; 0]);
    assert_eq!(listed("--all"), all);

    // An ended task does not make the app ambiguous.
    site.run("allot app restart /web --wait").ok();
    for app in ["web", "/web"] {
        let printed = site.run(&format!(
            "allot task exec {app} -- printenv MARATHON_APP_ID"
        ));
        assert_eq!(printed.ok(), "/web\n");
    }
}

#[test]
#[ignore = "needs Python 3"]
fn a_dry_run_changes_nothing() {
    let site = FullTestCluster::start();
    site.run(&format!(
        "{WEB} --wait && allot app update /web --mem 48 --wait"
    ))
    .ok();
    site.run("allot function add examples/functions/hello.py")
        .ok();
    let state = "allot app versions /web; allot app list; allot task list | cut -c -60; allot job list; \
        allot job schedule list; allot function show hello; allot function list; allot pool list; allot stack list";
    site.until("test $(allot task list | wc -l) = 2");
    let before = site.run(state).ok();
    for (command, expected) in [
        ("app update /web --cpus 0.2 --mem 1g", "mem: 48 -> 1024"),
        ("app scale /web 3", "instances that start: 2"),
        ("app restart /web", "would be stopped"),
        ("app rollback /web", "mem: 48 -> 32"),
        ("app rm /web", "/web would be removed"),
        ("app run --name new nginx", "/new would be added"),
        ("job run --array 1-5 true", "5 job(s)"),
        (
            "job run --name new --schedule @daily true",
            "schedule new is valid",
        ),
        (
            "function add hello --mem 1g",
            "would be changed: memory_mib",
        ),
        (
            "function add new examples/functions/hello.py",
            "would be added",
        ),
        ("pool add new --cpus 2 --mem 1g --max 3", "cpus:2;mem:1024"),
        ("stack add examples/stacks/api.yaml", "Greeter"),
    ] {
        let mut words = Vec::from_iter(command.split(' '));
        words.insert(2, "--dry-run");
        let printed = site.run(&format!("allot {}", words.join(" "))).ok();
        assert!(printed.contains(expected), "{command}: {printed}");
    }
    assert_eq!(site.run(state).ok(), before);
    let printed = site.run("allot stack add examples/stacks/api.yaml --no-wait");
    assert!(
        printed.code == 2 && printed.stderr.contains("in the background"),
        "{printed:?}"
    );
}

#[test]
#[ignore = "needs Python 3"]
fn the_map_of_a_removed_user_ends_with_the_reason() {
    let site = FullTestCluster::start();
    let user = site.cluster.add_user("user1", &["administer"]);
    let map = "exec allot map --cpus 0.1 --mem 64 -j 1 'echo started; sleep {}' ::: 0 1000";
    let mut map = ComponentProcess::start_command(site.shell(&user, map));
    map.line("started");
    site.run("allot user rm user1").ok();
    assert_ne!(map.wait(), 0);
    let stderr = map.stderr();
    assert!(
        stderr.contains("user1") && !stderr.contains("unavailable"),
        "{stderr}"
    );
}
