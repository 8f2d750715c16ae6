//! The screens of functions, schedules, stacks, the network, volumes, replicas and the map.

use serde_json::json;

use super::WebUiTestCluster;
use super::user::BrowserUser;

const STACK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/stacks/api.yaml");
const MARKUP: &str = "<img src=x>";

#[test]
#[ignore = "needs Chromium, curl and Python 3"]
fn every_screen_explains_an_empty_cluster_and_shows_a_busy_one() {
    let mut local = WebUiTestCluster::start(&[]);
    local.process.ready("functions");
    let mut user = BrowserUser::at(&local.master);
    for (screen, advice) in [
        ("map", "free 12"),
        ("groups", "No apps."),
        ("deployments", "No deployment"),
        ("schedules", "No schedules."),
        ("functions", "No functions."),
        ("pods", "allot kubernetes add"),
        ("stacks", "No stacks"),
        ("routes", "No routes."),
        ("services", "No services."),
        ("volumes", "No volumes."),
    ] {
        user.goes_to(screen).sees(advice).turns_to_a_phone();
    }
    user.goes_to("replicas").sees("pools").sees("leader");
    user.fills("text", "batch").sees_no("pools").sees("yes");

    apps(&local, &mut user);
    jobs(&local, &mut user);
    functions(&local, &mut user);
    map(&local, &mut user);

    user.goes_to("find?id=shop");
    for title in ["Routes", "Service names", "Volumes"] {
        user.until(&format!(
            "[...document.querySelectorAll('h2')].some((it) => it.innerText === '{title}')"
        ));
    }
    user.leaves();
}

fn apps(local: &WebUiTestCluster, user: &mut BrowserUser) {
    let labels = json!({ "ALLOT_INGRESS_HOSTS": "shop.example", "ALLOT_WAIT_FOR_PORT": "false" });
    let cmd = format!("echo '{MARKUP}' $GREETING; exec sleep 1000");
    local.add(&json!({ "id": "/shop/front/web", "cmd": cmd, "cpus": 1, "mem": 64, "instances": 2, "labels": labels }));
    let volume = json!({ "containerPath": "data", "mode": "RW", "persistent": { "size": 16 } });
    local.add(&json!({ "id": "/shop/db", "cmd": "sleep 1000", "cpus": 1.5, "mem": 64, "container": { "type": "MESOS", "volumes": [volume] } }));
    local.add(&json!({ "id": "/train", "cmd": "true", "cpus": 64 }));

    user.goes_to("groups")
        .sees("shop/ 2 apps")
        .sees("3 of 3")
        .takes_a_picture("groups", "light");
    user.chooses("front/")
        .sees_no("train")
        .chooses("web")
        .sees("Versions");
    local
        .allot(&[
            "app",
            "update",
            "/shop/front/web",
            "-eGREETING=again",
            "--force",
            "--wait",
        ])
        .ok();
    user.sees("env.GREETING").sees("not set");
    user.chooses("stdout")
        .sees(&format!("{MARKUP}\n"))
        .sees(&format!("3 {MARKUP} again"));
    user.until("!document.querySelector('main img')");

    user.goes_to("deployments")
        .sees("scale /train")
        .confirms("Undo")
        .sees("No deployment");
    user.goes_to("routes")
        .sees("shop.example")
        .sees("the ingress is disabled")
        .turns_to_a_phone();
    user.chooses("Service names")
        .chooses("web.front.shop")
        .sees("shop_front_web.instance")
        .turns_to_a_phone();
    user.goes_to("volumes")
        .sees("in-use")
        .sees("16 MiB")
        .turns_to_a_phone();
    user.chooses("/shop/db").sees("1 of 1 running");
}

fn jobs(local: &WebUiTestCluster, user: &mut BrowserUser) {
    user.chooses("Jobs")
        .chooses("Submit jobs")
        .sees("Shell command")
        .turns_to_a_phone();
    let submit = "(document.querySelector('main button').click(), true)";
    user.until(submit).sees("the job has nothing to run");
    user.fills("script", "echo \"$WORD\" $((6 * 7))")
        .fills("env", "no variable");
    user.until(submit).sees("write NAME=VALUE");
    user.fills("env", "WORD=answer")
        .fills("count", "2")
        .until(submit)
        .sees("Cluster 1");
    user.goes_to("job?id=1.1").sees("answer 42");

    local
        .allot(&[
            "job",
            "run",
            "--name=nightly/report",
            "--schedule=@yearly",
            "true",
        ])
        .ok();
    user.chooses("Schedules")
        .sees("@yearly")
        .chooses("nightly/report")
        .sees("It has not run yet");
    user.chooses("Run now")
        .sees("cluster 2")
        .chooses("Pause")
        .sees("Resume")
        .turns_to_a_phone();
    user.confirms("Remove").sees("No schedules.");
}

fn functions(local: &WebUiTestCluster, user: &mut BrowserUser) {
    local.write(
        "broken.py",
        &format!(
            "def handler(event, context):\n    print('{MARKUP}')\n    raise KeyError('price')\n"
        ),
    );
    local
        .allot(&[
            "function",
            "add",
            "broken.py",
            "--retries=0",
            "--timeout=60s",
        ])
        .ok();
    local
        .allot(&["function", "invoke", "broken", "--no-wait"])
        .ok();
    user.chooses("Cluster").sees("attention").chooses("broken");
    user.sees("Failed events")
        .sees("KeyError")
        .sees(MARKUP)
        .takes_a_picture("function", "light");
    user.confirms("Delete").sees_no("in all");
    user.confirms("Remove").sees("No functions.");

    local.allot(&["stack", "add", STACK]).ok();
    user.chooses("Stacks")
        .sees("An HTTP API with one function")
        .chooses("api")
        .sees("Revisions")
        .turns_to_a_phone();
    user.chooses("api-Greeter")
        .sees("GREETING")
        .sees("/greet/{name}");
    user.goes_to("stack?id=none").sees("see allot stack list");
}

/// One job takes all memory of an agent. A large one waits for another agent, whose free core the
/// small ones behind it would take.
fn map(local: &WebUiTestCluster, user: &mut BrowserUser) {
    local
        .allot(&["app", "scale", "/shop/front/web", "0", "--wait"])
        .ok();
    let submit = |flags: &str| {
        let line = format!("job run {flags} sleep 1000");
        local.allot(&Vec::from_iter(line.split(' '))).ok();
    };
    submit("--cpus=0.5 --mem=8180 --time=2h");
    submit("--cpus=3 --time=20m");
    user.goes_to("map")
        .sees("services 1.5")
        .sees("batch 3.5")
        .sees("stranded 3.5");
    submit("--cpus=4 --time=20m");
    submit("--cpus=0.5 --count=10");
    user.sees("held 1")
        .until("['held', 'stranded'].every((it) => document.querySelector(`.map rect.${it}`))");
    user.takes_a_picture("map", "light")
        .chooses("Memory")
        .sees("services 64 MiB");
    user.fills("text", "no such host").sees("Nothing matches.");
}
