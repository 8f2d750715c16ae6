//! Runs Marathon's widely used Python client (PyPI `marathon` 0.13.0) against the service.
//!
//! The client is installed once into a virtual environment under `target/`. That needs python3 with
//! its venv module (`test.sh --full` installs both) and access to the package index, and the test
//! fails without them. The master is real and the agent is scripted, as in `rest/`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::rest::cluster::{agent, config, master, ready};

const CLIENT: &str = "marathon==0.13.0";

/// The client's script. A failed assertion exits with status 1. The client's two bugs on Python
/// 3.10 and later (`collections.Iterable`, and a `StopIteration` of `kill_tasks` in batches) are
/// worked around or avoided.
const SCRIPT: &str = r#"
import collections, collections.abc, sys, time
collections.Iterable = collections.abc.Iterable
from marathon import MarathonClient
from marathon.exceptions import ConflictError, MarathonHttpError, NotFoundError
from marathon.models import MarathonApp, MarathonConstraint, MarathonGroup, MarathonHealthCheck
import threading

c = MarathonClient(sys.argv[1])

def settled():
    for _ in range(2000):
        if not c.list_deployments():
            return
        time.sleep(0.01)
    raise AssertionError("the deployments never end")

def refused(kind, f):
    try:
        f()
    except kind as error:
        return error
    raise AssertionError("not refused")

assert c.ping() == b'"pong"'
assert c.get_info().version.startswith("1.")
app = c.create_app("py", MarathonApp(
    cmd="sleep 1000", mem=16, cpus=0.05, instances=2, labels={"a": "b"},
    constraints=[MarathonConstraint("hostname", "LIKE", ".*")]))
assert app.id == "/py" and app.instances == 2, app
settled()
assert [a.id for a in c.list_apps(embed_tasks=True, embed_failures=True)] == ["/py"]
assert [a.id for a in c.list_apps(label="a==b")] == ["/py"]
assert len(c.get_app("py", embed_tasks=True).tasks) == 2
assert len(c.list_tasks()) == 2
c.scale_app("py", instances=3); settled()
c.scale_app("py", delta=-1); settled()
assert c.get_app("py").tasks_running == 2
c.update_app("py", MarathonApp(cmd="sleep 2000")); settled()
app = c.get_app("py")
assert app.cmd == "sleep 2000" and app.instances == 2, app
app.mem = 24
c.update_app("py", app, minimal=False); settled()
first = c.list_versions("py")[-1]
assert c.get_version("py", first).cmd == "sleep 1000"
c.rollback_app("py", first); settled()
assert c.get_app("py").cmd == "sleep 1000"
c.restart_app("py"); settled()
task = c.list_tasks("py")[0]
assert c.kill_task("py", task.id).id == task.id
assert c.kill_given_tasks([c.list_tasks("py")[0].id])
c.kill_tasks("py", scale=True); settled()
refused(ConflictError, lambda: c.create_app("py", MarathonApp(cmd="sleep 1")))
refused(MarathonHttpError, lambda: c.create_app("bad", MarathonApp(cmd="sleep 1", cpus=-1)))
refused(NotFoundError, lambda: c.get_app("nobody"))
c.create_app("big", MarathonApp(cmd="sleep 1000", mem=1000000))
waiting = [item.app.id for item in c.list_queue()]
assert waiting == ["/big"], waiting
c.reset_delay("big")
locked = refused(MarathonHttpError, lambda: c.update_app("big", MarathonApp(cmd="sleep 3")))
assert locked.status_code == 409
c.delete_deployment(c.list_deployments()[0].id); settled()
refused(NotFoundError, lambda: c.get_app("big"))
c.delete_app("py", force=True); settled()
assert c.list_apps() == []

heard = []
def listen():
    for event in c.event_stream():
        heard.append(event)
        if event.event_type == "app_terminated_event":
            return
ear = threading.Thread(target=listen, daemon=True)
ear.start()
while not heard:
    time.sleep(0.01)
sleep = dict(cmd="sleep 1000", mem=16, cpus=0.05)
c.create_group(MarathonGroup(id="/shop", apps=[
    MarathonApp(id="db", **sleep), MarathonApp(id="web", dependencies=["/shop/db"], **sleep)])); settled()
group = c.get_group("/shop")
assert [app.id for app in group.apps] == ["/shop/db", "/shop/web"], group
assert group.apps[1].dependencies == ["/shop/db"]
assert [g.id for g in c.list_groups()] == ["/shop"]
c.scale_group("/shop", 2); settled()
assert len(c.list_tasks()) == 4
c.rollback_group("/shop", group.version); settled()
assert len(c.list_tasks()) == 2
c.delete_group("/shop"); settled()
ear.join(20)
kinds = [event.event_type for event in heard]
for kind in ["deployment_info", "deployment_success", "status_update_event", "app_terminated_event"]:
    assert kind in kinds, kinds
"#;

/// The interpreter of an environment with the client, which is created if necessary.
fn python() -> PathBuf {
    let venv = Path::new(env!("CARGO_TARGET_TMPDIR")).join("marathon-client");
    let python = venv.join("bin/python");
    let has = Command::new(&python)
        .args(["-c", "import marathon"])
        .output();
    if !has.is_ok_and(|output| output.status.success()) {
        // Remove the remains of an interrupted installation.
        let _none = std::fs::remove_dir_all(&venv);
        let made = Command::new("python3")
            .args(["-m", "venv"])
            .arg(&venv)
            .output();
        succeeded(
            "python3 -m venv (bash test.sh --full installs python3-venv)",
            made,
        );
        let pip = [
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            CLIENT,
        ];
        let got = Command::new(&python).args(pip).output();
        succeeded(&format!("pip install {CLIENT}"), got);
    }
    python
}

#[track_caller]
fn succeeded(what: &str, ended: std::io::Result<std::process::Output>) {
    match ended {
        Ok(output) if output.status.success() => {}
        Ok(output) => panic!(
            "{what} failed, so the client cannot be tried: {}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        ),
        Err(error) => panic!("{what} failed, so the client cannot be tried: {error}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3 and a download"]
async fn marathons_python_client_works() {
    let python = tokio::task::spawn_blocking(python).await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let _agent = agent(master.url(), "cpus:8; mem:8192; ports:[31000-31999]").await;
    let services = allotment_services::start(config(master.url()))
        .await
        .unwrap();
    ready(services.url()).await;
    let url = services.url().to_owned();
    let run = move || {
        Command::new(python)
            .args(["-W", "ignore", "-c", SCRIPT, &url])
            .output()
    };
    let output = tokio::task::spawn_blocking(run).await.unwrap().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    services.stop().await;
    master.stop().await;
}
