//! The Spark screen and `allot spark wait`, with shell commands as drivers.

use serde_json::json;

use super::WebUiTestCluster;
use super::user::BrowserUser;
use crate::common::{ComponentProcess, curl};

fn submit_driver(pods: &str, app: &str, script: &str) {
    let labels = json!({ "spark-app-selector": app, "spark-role": "driver" });
    let resources = json!({ "requests": { "cpu": "1", "memory": "32Mi" } });
    let container = json!({ "command": ["sh", "-c", script], "resources": resources });
    let pod = json!({ "metadata": { "name": app, "labels": labels }, "spec": { "containers": [container] } });
    let (status, answer) = curl(&["--json", &pod.to_string(), pods]);
    assert_eq!(status, 201, "{answer}");
}

#[test]
#[ignore = "needs Chromium and curl"]
fn wait_returns_the_exit_status_also_after_a_kill_in_the_browser() {
    let mut local = WebUiTestCluster::start(&[]);
    let pods = local.process.ready("spark") + "/api/v1/namespaces/default/pods";
    for (app, code) in [("good", 0), ("bad", 7)] {
        submit_driver(&pods, app, &format!("exit {code}"));
        assert_eq!(local.allot(&["spark", "wait", app]).code, code);
        assert_eq!(curl(&["-XDELETE", &format!("{pods}/{app}")]).0, 200);
        assert_eq!(local.allot(&["spark", "wait", app]).code, code);
    }
    assert_eq!(local.allot(&["spark", "wait", "missing"]).code, 203);
    submit_driver(&pods, "long", "echo counting words; exec sleep 600");
    assert_eq!(
        local
            .allot(&["spark", "wait", "long", "--timeout=1ms"])
            .code,
        201
    );

    let mut waiting = ComponentProcess::start_command(local.command(&["spark", "wait", "long"]));
    let mut user = BrowserUser::at(&local.master);
    user.chooses("Spark").sees("Owner").turns_to_a_phone();
    user.chooses("long")
        .sees("counting words")
        .takes_a_picture("spark", "light");
    user.confirms("Kill").sees("Ended").leaves();
    assert_eq!(waiting.wait(), 143);
}
