//! Complete user journeys in the web UI.

use std::process::Command;

use serde_json::json;

use super::user::BrowserUser;
use super::{WebUiTestCluster, job};
use crate::common::{ComponentProcess, finish};
use crate::masters::ThreeMasters;

const MARKUP: &str = "<img src=//127.0.0.1:9/ onerror=alert(1)>";

/// The app's screen shows no deployment.
const IS_DEPLOYED: &str = "!document.querySelector('main').innerText.includes('Deployment')";

#[test]
#[ignore = "needs Chromium and curl"]
fn a_user_deploys_breaks_understands_and_repairs_an_app() {
    let local = WebUiTestCluster::start(&[]);
    let mut user = BrowserUser::at(&local.master);
    user.sees("Nothing needs attention").sees("allot run");
    assert!((1.0..300_000.0).contains(&user.browser.bytes));

    // The form reports errors before anything is sent.
    user.chooses("Apps").sees("No apps.").chooses("Add an app");
    let serves = "echo serving the shop; mkdir data; echo 42 orders > data/today; sleep 1000";
    user.fills("id", "/shop/web")
        .fills("cmd", serves)
        .fills("mem", "-1");
    user.sees("/mem: ")
        .until("document.querySelector('main button').disabled");
    user.fills("mem", "64")
        .sees("/shop/web would be added")
        .turns_to_a_phone();
    assert_eq!(
        local.allot(&["app", "list", "-o", "json"]).json(),
        json!([])
    );
    user.chooses("Deploy")
        .sees("1 of 1 running,")
        .until(IS_DEPLOYED);
    user.fills("instances", "3")
        .chooses("Scale")
        .sees("3 of 3 running,")
        .until(IS_DEPLOYED);

    // Open a task with the keyboard: its usage, its files, a shell, and its live output.
    user.presses("j")
        .presses("Enter")
        .sees("64 MiB allocated")
        .sees("serving the shop");
    user.until(r"/[1-9][\d.,]* [KM]iB used/.test(document.body.innerText)");
    user.chooses("Files")
        .chooses("data/")
        .chooses("today")
        .sees("42 orders");
    user.chooses("Shell")
        .chooses("Open a shell")
        .sees("Shift+Tab leaves");
    user.types("PS1='$ '; printf '\\033c'").presses("Enter");
    user.types("echo $((6 * 7 + 1))rd order | tee -a stdout")
        .presses("Enter");
    user.sees("43rd order").takes_a_picture("task", "dark");
    user.chooses("stdout").sees("serving the shop\n43rd order");

    // Break the app; the start page explains why.
    user.goes_to("app?id=/shop/web").chooses("Edit");
    user.fills("cmd", "echo /etc/pay.toml: no such file >&2; exit 3");
    user.sees("3 instances to start, 3 to stop")
        .chooses("Deploy")
        .sees("Versions");
    user.chooses("Cluster")
        .sees("1 item needs attention")
        .sees("Exited with code 3");
    user.sees("/etc/pay.toml: no such file")
        .chooses("/shop/web");
    user.sees("Latest failure").takes_a_picture("app", "light");

    // Whether its deployment is still under way depends on how long the tasks lived.
    user.confirms("Roll back")
        .until("/Override|Roll back: accepted/.test(document.body.innerText)");
    if user
        .browser
        .evaluate("document.querySelector('dialog').open")
        .unwrap()
        == true
    {
        user.chooses("Override");
    }
    user.sees("serving the shop")
        .sees("3 of 3 running,")
        .until(IS_DEPLOYED);
    // The crashes may have left two instances on one agent, which takes minutes to repair itself.
    user.chooses("Cluster")
        .until("/Nothing needs attention|One instance is moved in/.test(document.body.innerText)")
        .sees_no("Exited with code 3")
        .leaves();
}

#[test]
#[ignore = "needs Chromium and curl"]
fn an_operator_sees_why_work_waits_and_replays_a_quota_before_setting_it() {
    let local = WebUiTestCluster::start(&[]);
    let sleeps = |id: &str, cpus: u32, instances: u32| json!({ "id": id, "cmd": "sleep 1000", "cpus": cpus, "mem": 1024, "instances": instances });
    local.add(&sleeps("/shop/web", 1, 3));
    local.add(&sleeps("/ml/train", 32, 1));
    let _run = ComponentProcess::start_command(local.command(&[
        "run",
        "--role=research",
        "--cpus=2",
        "--",
        "sleep",
        "1000",
    ]));
    local.write(
        "node.sub",
        &job(
            "echo $(JOB) speaks >&2; test $(JOB) != fit",
            "request_cpus = 0.1\nqueue",
        ),
    );
    let nodes =
        ["fetch", "clean", "fit", "plot", "report"].map(|node| format!("JOB {node} node.sub\n"));
    let edges =
        "PARENT fetch CHILD clean\nPARENT clean CHILD fit plot\nPARENT fit plot CHILD report\n";
    local.write("work.dag", &(nodes.concat() + edges));
    local.allot(&["install-condor", "bin"]).ok();
    let mut submit = Command::new(local.directory.path().join("bin/condor_submit_dag"));
    submit
        .arg("work.dag")
        .current_dir(local.directory.path())
        .env("ALLOT_MASTER", &local.master);
    finish(&mut submit).ok();

    let mut user = BrowserUser::at(&local.master);
    user.sees("Requests 32 cores")
        .goes_to("cluster?id=1")
        .sees("failed 1")
        .sees("done 3");
    user.takes_a_picture("graph", "light")
        .chooses("fit")
        .sees_no("allot job list 1")
        .sees("exited with code 1");
    user.presses("j").presses("Enter").sees("fit speaks");

    local.submit(
        "sleep 1000",
        "batch_name = render\nrequest_memory = 2048\nqueue 40",
    );
    user.chooses("Cluster")
        .sees("33 of 40 jobs")
        .sees("none has room now")
        .sees("role research");
    user.takes_a_picture("cluster", "light");

    user.chooses("Sharing")
        .chooses("What if")
        .fills("limit of batch", "four")
        .chooses("Replay")
        .sees("is not a valid quota");
    user.fills("limit of batch", "cpus=4")
        .chooses("Replay")
        .sees("Share of role research");
    user.until("new Set([...document.querySelector('.chart').querySelectorAll('path')].map((p) => p.getAttribute('d'))).size === 2");
    user.takes_a_picture("what-if", "light");
    assert!(
        !local
            .allot(&["role", "quota", "show"])
            .ok()
            .contains("cpus")
    );
    user.chooses("Sharing")
        .sees("fair 33")
        .turns_to_a_phone()
        .chooses("research");
    user.fills("limit", "cpus=3")
        .chooses("Set quota")
        .sees("at most cpus=3")
        .sees("fair 25 %");

    user.chooses("Jobs")
        .sees("7 running, 33 idle")
        .turns_to_a_phone()
        .presses("j")
        .presses("Enter");
    user.sees("40 jobs owned by")
        .confirms("Hold")
        .sees("40 held")
        .sees("allot job release");
    user.chooses("Agents")
        .sees("allot node list")
        .turns_to_a_phone()
        .chooses("localhost")
        .chooses("Deactivate");
    user.sees("An operator deactivated it").turns_to_a_phone();

    // A URL includes its filters, so it can be shared.
    user.chooses("Tasks")
        .fills("text", "SHOP running")
        .until("location.hash === '#/tasks?text=SHOP+running'");
    user.browser.open("about:blank").unwrap();
    user.goes_to("tasks?text=SHOP+running")
        .until("document.querySelectorAll('tbody tr').length === 3");
    user.turns_to_a_phone()
        .presses("/")
        .types("train")
        .presses("Enter")
        .sees("Requests 32 cores");
    user.chooses("Cluster")
        .chooses("Events")
        .sees("allot events")
        .turns_to_a_phone();
    user.goes_to("task?id=nothing")
        .sees("task nothing not found")
        .leaves();
}

#[test]
#[ignore = "needs Chromium and curl"]
fn user_supplied_names_stay_text_and_a_foreign_page_changes_nothing() {
    let local = WebUiTestCluster::start(&[]);
    let writes = format!("echo '{MARKUP}'; touch '<b>&\"'; sleep 1000");
    local.add(&json!({ "id": "/web", "cmd": writes, "labels": { "owner": MARKUP } }));
    local.submit(
        "true",
        &format!("batch_name = {MARKUP}\nhold = true\nqueue"),
    );
    let task = format!("task?id={}", local.running());
    let mut user = BrowserUser::at(&local.master);
    for (screen, command) in [
        ("", "allot top"),
        ("apps", "app list"),
        ("jobs", "job list"),
        (&task, "task logs"),
    ] {
        user.goes_to(screen).sees(command).sees(MARKUP);
    }
    user.chooses("Files")
        .chooses("<b>&\"")
        .sees("No output.")
        .leaves();

    // Another port is another origin, as that of an app on the same machine is.
    user.browser
        .open(&format!("{}/health", local.agent))
        .unwrap();
    user.sees("healthy");
    for apps in [
        format!("{}/ui/api/v2/apps", local.master),
        format!("{}/v2/apps", local.services),
    ] {
        let body = r#"new Blob(['{"id": "/foreign", "cmd": "sleep 9"}'])"#;
        let post = format!(
            "fetch('{apps}', {{ method: 'POST', mode: 'no-cors', body: {body} }}).catch(String)"
        );
        user.browser.evaluate(&post).unwrap();
        assert!(user.browser.requests.contains(&apps));
    }
    assert!(!local.allot(&["app", "list"]).ok().contains("foreign"));
    user.browser
        .open(&local.master.replace("127.0.0.1", "rebound.test"))
        .unwrap();
    user.sees("--page-host");
}

#[test]
#[ignore = "needs Chromium and curl"]
fn the_web_ui_follows_the_leader_and_keeps_its_data_when_the_leader_dies() {
    let mut masters = ThreeMasters::start();
    let first = masters.leader(None);
    let follower = format!("127.0.0.1:{}", masters.ports[(first + 1) % 3]);
    let mut user = BrowserUser::at(&format!("http://{follower}"));
    user.sees("No agents are registered");
    // A busy machine may have elected another one meanwhile.
    let port = user.browser.evaluate("Number(location.port)").unwrap();
    let shown = masters
        .ports
        .iter()
        .position(|known| port == *known)
        .unwrap();
    masters.running[shown].take().unwrap().kill_9();
    user.sees("The master does not respond. Showing data from")
        .sees("No agents are registered");
    let next = masters.ports[masters.leader(Some(shown))];
    user.chooses(&format!("127.0.0.1:{next}"))
        .sees_no("does not respond")
        .sees("No agents are registered");
}
