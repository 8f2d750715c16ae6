//! Security holes that similar systems had, tested on real processes. The table is in
//! `docs/design/security.md`.

use std::path::Path;
use std::process::Command;

use crate::common::{ComponentProcess, finish, get, temp_dir, text};
use crate::secured::SecuredTestCluster;

/// The gRPC status of an empty call.
fn call(at: &str, path: &str, who: Option<&Path>) -> String {
    let mut curl = Command::new("curl");
    let url = format!("{}{path}", at.replacen("http", "https", 1));
    // The server's identity is not under test here. Five zero bytes frame an empty message.
    curl.args([
        "-sk",
        "--http2",
        "--max-time",
        "10",
        "-D",
        "-",
        "-o",
        "/dev/null",
    ]);
    curl.args(["-H", "content-type: application/grpc", "-H", "te: trailers"]);
    if let Some(who) = who {
        curl.args(["--cert", text(who)]);
    }
    let empty = temp_dir();
    let message = empty.path().join("message");
    std::fs::write(&message, [0; 5]).unwrap();
    curl.args(["--data-binary", &format!("@{}", text(&message)), &url]);
    // A server may reject a request before reading its body, and this curl sometimes loses such a
    // response.
    const NOT_CLOSED_CLEANLY: i32 = 92;
    let ended = (0..50)
        .map(|_| finish(&mut curl))
        .find(|ended| ended.code != NOT_CLOSED_CLEANLY)
        .expect("an answer");
    assert!(ended.stdout.starts_with("HTTP/2 200"), "{path}: {ended:?}");
    let status = ended
        .stdout
        .lines()
        .find_map(|l| l.strip_prefix("grpc-status: "));
    status.unwrap_or("0").trim().to_owned()
}

const UNAUTHENTICATED: &str = "16";
const DENIED: &str = "7";

#[test]
#[ignore = "needs curl"]
fn a_certificate_grants_only_its_owners_permissions() {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "agent"]);
    let work = cluster.path("agent");
    let flags = ["--join", &token, "--work-dir", text(&work)];
    let agent_at = cluster.start_component("agent", &flags);
    let agent = work.join("credentials.pem");
    let nothing = cluster.add_user("carl", &["view"]);
    cluster.by_admin(&["user", "revoke", "carl", "view"]).ok();
    let view = cluster.add_user("dora", &["view"]);
    let master = cluster.url();

    let everything = [
        "Masters/Deliver",
        "Masters/Backup",
        "Access/List",
        "Access/Change",
        "Agent/Connect",
        "Scheduler/Connect",
        "Store/Commit",
        "Operator/KillTask",
        "Operator/ListTasks",
        "Operator/Events",
    ];
    for method in everything {
        let path = format!("/allot.v1.{method}");
        let status = |who: Option<&Path>| call(&master, &path, who);
        if method == "Masters/Deliver" {
            // These require the masters' secret, regardless of the certificate.
            for who in [None, Some(&*agent), Some(&*view)] {
                assert!(
                    [DENIED, UNAUTHENTICATED].contains(&&*status(who)),
                    "{method}"
                );
            }
            continue;
        }
        assert_eq!(status(None), UNAUTHENTICATED, "nobody: {method}");
        assert_eq!(status(Some(&nothing)), DENIED, "no right: {method}");
        if method != "Agent/Connect" {
            assert_eq!(status(Some(&agent)), DENIED, "an agent: {method}");
        }
        if !["Operator/ListTasks", "Operator/Events"].contains(&method) {
            assert_eq!(status(Some(&view)), DENIED, "view: {method}");
        }
    }
    assert_eq!(
        call(&master, "/allot.v1.Operator/ListTasks", Some(&view)),
        "0"
    );

    // The check cannot be bypassed through an agent.
    for path in ["/allot.v1.Images/Pull", "/allot.v1.Images/Remove"] {
        assert_eq!(call(&agent_at, path, None), UNAUTHENTICATED, "{path}");
        assert_eq!(call(&agent_at, path, Some(&view)), DENIED, "{path}");
    }
    for path in ["/files/debug", "/files/read?path=/etc/passwd", "/api/v1"] {
        assert_eq!(get(&format!("{agent_at}{path}")).unwrap().0, 401, "{path}");
    }
}

#[test]
#[ignore = "needs curl"]
fn no_path_or_body_crashes_a_component() {
    let data = temp_dir();
    let mut local = ComponentProcess::start(&["local", "--port=0", "--data", text(data.path())]);
    let urls = ["master", "agent", "services", "batch"].map(|role| local.ready(role));
    let paths = [
        "%",
        "%zz",
        "%00",
        "%c0%af",
        "%ff%fe",
        "..%2f..%2fetc%2fpasswd",
        "v2/apps/%",
        "v2/apps//%2e%2e/%2e%2e",
        "v2/apps/%00/tasks",
        "slave(1)/%c0%af",
        "files/read?path=%",
        "files/download?path=%00",
        "spool/%/%",
    ];
    for url in &urls {
        for path in paths {
            let (status, body) = get(&format!("{url}/{path}")).expect(path);
            assert!(
                (400..500).contains(&status),
                "{url}/{path}: {status} {body}"
            );
        }
    }
    let [_, agent, services, _] = &urls;
    let body = data.path().join("deep.json");
    for (open, n) in [
        ("[", 100_000),
        ("{\"a\":", 100_000),
        ("{\"groups\":[", 60_000),
    ] {
        std::fs::write(&body, open.repeat(n)).unwrap();
        for url in [
            format!("{services}/v2/apps"),
            format!("{services}/v2/groups"),
            format!("{agent}/api/v1"),
            format!("{agent}/api/v1/executor"),
        ] {
            let mut curl = Command::new("curl");
            curl.args(["-s", "-o", "/dev/null", "-w", "%{http_code}"]);
            // A rejection that arrives while curl is still sending would be lost.
            curl.args(["-H", "expect: 100-continue", "--expect100-timeout", "30"]);
            curl.args(["-H", "content-type: application/json", "--data-binary"]);
            let asked = finish(curl.arg(format!("@{}", text(&body))).arg(&url));
            assert!(asked.stdout.starts_with('4'), "{url}: {asked:?}");
        }
    }
    for url in &urls[..3] {
        assert_eq!(get(&format!("{url}/health")).unwrap().0, 200, "{url}");
    }
    assert_eq!(local.terminate(), 0);
}
