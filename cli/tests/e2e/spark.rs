//! Apache Spark from its wheel, and the framework around it with pods that sleep.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::common::{
    ComponentProcess, E2eCluster, FinishedCommand, command, eventually, finish, get, text,
};
use crate::pools::TestPools;
use crate::secured::SecuredTestCluster;

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../frameworks/spark/tests");
const AGENT: &str = "cpus:1;mem:2048";
/// Halves the CPU time of a JVM that lives for seconds.
const QUICK: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";

/// A user with Spark in a virtual environment.
struct SparkTestUser {
    environment: PathBuf,
    directory: PathBuf,
}

impl SparkTestUser {
    /// Creates a user with their own settings, to which `allot spark conf` adds the cluster's.
    fn new(directory: &Path, allot: impl Fn(&[&str]) -> FinishedCommand) -> Self {
        let wheel = Command::new("bash")
            .arg(format!("{FILES}/wheel.sh"))
            .output()
            .unwrap();
        assert!(wheel.status.success(), "{wheel:?}");
        let conf = directory.join("conf");
        std::fs::create_dir_all(&conf).unwrap();
        let own = format!(
            "spark.dynamicAllocation.executorIdleTimeout 3s\nspark.dynamicAllocation.maxExecutors 1\n\
             spark.executor.extraJavaOptions {QUICK}\nspark.driver.extraJavaOptions {QUICK}\n\
             spark.ui.enabled false\nspark.executorEnv.ALLOT_SPARK_CACHE {}/classes\n",
            directory.display()
        );
        std::fs::write(conf.join("spark-defaults.conf"), own).unwrap();
        let printed = allot(&["spark", "conf", "--role=eng/data", "--dir", text(&conf)]).ok();
        assert_eq!(printed.trim(), text(&conf));
        Self {
            environment: str::from_utf8(&wheel.stdout).unwrap().trim().into(),
            directory: directory.to_owned(),
        }
    }

    fn types(&self, program: &str, args: &[&str]) -> Command {
        let path = format!(
            "{}/bin:{}",
            self.environment.display(),
            std::env::var("PATH").unwrap()
        );
        let mut typed = Command::new(program);
        typed
            .args(args)
            .env_clear()
            .env("PATH", path)
            .env("SPARK_CONF_DIR", self.directory.join("conf"))
            .current_dir(&self.directory);
        typed
    }
}

fn framework(cluster: &E2eCluster, flags: &[&str]) -> (ComponentProcess, String) {
    let mut process = ComponentProcess::start(
        &[&["spark", "--port=0", "--master", &cluster.url], flags].concat(),
    );
    let url = process.ready("spark");
    (process, url)
}

/// Requests a sleeping executor for the application `app`, and returns the response.
fn post(url: &str, (namespace, name): (&str, &str), mut labels: Value, flags: &[&str]) -> Value {
    labels["spark-app-selector"] = json!("app");
    labels["spark-role"] = json!("executor");
    let container = json!({"command": ["sh", "-c", "echo up >&2; exec sleep 600"], "resources": {"requests": {"cpu": "1", "memory": "32Mi"}}});
    let pod =
        json!({"metadata": {"name": name, "labels": labels}, "spec": {"containers": [container]}});
    let mut curl = Command::new("curl");
    curl.args([
        "-sS",
        "--noproxy",
        "*",
        "-H",
        "Content-Type: application/json",
        "-d",
        &pod.to_string(),
    ]);
    finish(
        curl.args(flags)
            .arg(format!("{url}/api/v1/namespaces/{namespace}/pods")),
    )
    .json()
}

#[test]
#[ignore = "needs Java, python3 and a download"]
fn real_spark_grows_shrinks_and_outlives_a_drain_and_a_kill() {
    let cluster = E2eCluster::start(&[AGENT, AGENT]);
    let directory = cluster.directory.path();
    let _framework = framework(&cluster, &["--shared", text(&directory.join("shared"))]);
    let analyst = SparkTestUser::new(directory, |args| cluster.allot(args));
    let mut job = analyst.types(
        "python3",
        &[
            &format!("{FILES}/elastic.py"),
            env!("CARGO_BIN_EXE_allot"),
            text(directory),
        ],
    );
    job.env("ALLOT_MASTER", &cluster.url);
    let mut job = ComponentProcess::start_command(job);
    for step in [
        "driver is up",
        "words are counted",
        "no executor is left",
        "shuffle was kept",
        "drain cost no stage",
        "killed executor cost no job",
    ] {
        job.line(step);
    }
    assert_eq!(job.wait(), 0, "{}", job.stderr());
    let app = cluster
        .allot(&["spark", "show", "word-count", "-o", "json"])
        .json();
    assert_eq!([&app["state"], &app["role"]], ["finished", "eng/data"]);
    let mut cached = std::fs::read_dir(directory.join("classes")).unwrap();
    assert!(cached.any(|file| {
        file.unwrap()
            .path()
            .extension()
            .is_some_and(|kind| kind == "jsa")
    }));
    eventually("no task is left", || {
        cluster.list("task").is_empty().then_some(())
    });
}

#[test]
#[ignore = "needs Java, python3 and a download"]
fn real_spark_runs_in_both_modes_on_a_secured_cluster_that_grows_from_zero() {
    let mut cluster = SecuredTestCluster::start();
    let [shared, home] = ["shared", "home"].map(|name| cluster.path(name));
    let pools = TestPools::secured(&mut cluster);
    let resources = "--resources=cpus:2;mem:4096;ports:[31900-31999]";
    pools.add("spark", &[resources, "--max=1"]);
    let token = cluster.token(&["token", "add", "program", "spark"]);
    cluster.start_component("spark", &["--join", &token, "--shared", text(&shared)]);
    // A team's account could not read Spark, which is in the home directory of the test's user.
    let alice = cluster.add_user("alice", &["run:eng", "as:*"]);
    let allot = |args: &[&str]| finish(command(args).env("ALLOT_CREDENTIALS", &alice));
    let analyst = SparkTestUser::new(&home, allot);
    let job = "import pyspark\nwith pyspark.SparkContext() as spark: print('sum', spark.range(101).sum())";
    std::fs::write(home.join("job.py"), job).unwrap();
    let mut client = ComponentProcess::start_command(analyst.types("spark-submit", &["job.py"]));
    client.line("sum 5050");
    assert_eq!(client.wait(), 0, "{}", client.stderr());
    pools.return_to_zero();
    // The driver's log is on the agent, which must stay until it has been read.
    pools.add("spark", &[resources, "--max=1", "--idle=10m", "--replace"]);
    let mut submit = ComponentProcess::start_command(analyst.types(
        "spark-submit",
        &["--deploy-mode", "cluster", "--name", "far", "job.py"],
    ));
    eventually("the driver has an executor", || {
        (allot(&["spark", "logs", "far", "-e", "1"]).code == 0).then_some(())
    });
    assert_eq!(submit.wait(), 0, "{}", submit.stderr());
    assert!(allot(&["spark", "logs", "far"]).ok().contains("sum 5050"));
    cluster.by_admin(&["pool", "rm", "spark"]).ok();
    pools.return_to_zero();
}

#[test]
#[ignore = "needs curl"]
fn a_quota_holds_is_explained_and_outlives_the_framework_and_the_master() {
    let mut cluster = E2eCluster::start(&["cpus:4;mem:1024"]);
    let (leader, _) = framework(&cluster, &["--leader-lease=4s"]);
    let (_standby, url) = framework(&cluster, &["--leader-lease=4s"]);
    cluster
        .allot(&["role", "quota", "set", "eng", "--limit", "cpus=2"])
        .ok();
    for name in ["one", "two", "three"] {
        assert_eq!(
            post(&url, ("eng--data", name), json!({}), &[])["kind"],
            "Pod"
        );
    }
    let running = |cluster: &E2eCluster, n: usize| {
        eventually("so many executors run", || {
            let tasks = cluster.list("task");
            let ids = tasks
                .iter()
                .filter(|task| task["state"] == "TASK_RUNNING")
                .map(|task| task["id"].clone());
            Some(ids.collect::<Vec<_>>()).filter(|ids| ids.len() == n)
        })
    };
    let before = running(&cluster, 2);
    let why = cluster.allot(&["why", "spark/app"]).ok();
    assert!(
        why.contains("role eng is limited to cpus 2 by its quota"),
        "{why}"
    );

    leader.kill_9();
    cluster.master.take().unwrap().kill_9();
    cluster.start_master();
    cluster.wait_for_agents();
    cluster
        .allot(&["role", "quota", "set", "eng", "--limit", "cpus=3"])
        .ok();
    let after = running(&cluster, 3);
    assert!(before.iter().all(|task| after.contains(task)));
    assert!(
        get(&format!("{url}/metrics"))
            .unwrap()
            .1
            .contains("spark_pods_running 3")
    );
    assert_eq!(
        cluster.allot(&["spark", "logs", "app", "-e", "one"]).ok(),
        "up\n"
    );
    assert_eq!(cluster.allot(&["spark", "rm", "other"]).code, 3);
    cluster.allot(&["spark", "rm", "app"]).ok();
    running(&cluster, 0);
}

#[test]
#[ignore = "needs curl"]
fn permissions_apply_to_spark_also_through_a_standby() {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "program", "spark"]);
    let urls = [0, 1].map(|_| {
        cluster
            .start_component("spark", &["--join", &token])
            .replace("http:", "https:")
    });
    let (alice, bob) = (
        cluster.add_user("alice", &["run:eng"]),
        cluster.add_user("bob", &["run:ops"]),
    );
    let by = |who: &Path, args: &[&str]| finish(command(args).env("ALLOT_CREDENTIALS", who));
    let conf = cluster.path("conf");
    let args = [
        "spark",
        "conf",
        "--role=eng",
        "--url",
        &urls[1],
        "--dir",
        text(&conf),
    ];
    assert!(
        by(&bob, &args)
            .stderr
            .contains("lacks the permission run:eng")
    );
    by(&alice, &args).ok();
    let token = std::fs::read_to_string(conf.join("credentials/token")).unwrap();
    let authorities = conf.join("credentials/ca.pem");
    let shown = ["--cacert", text(&authorities), "--oauth2-bearer", &token];
    for url in &urls {
        assert_eq!(
            post(url, ("eng", "one"), json!({}), &shown[..2])["code"],
            401
        );
        assert_eq!(post(url, ("ops", "one"), json!({}), &shown)["code"], 403);
        assert_eq!(
            post(url, ("eng", "one"), json!({"allot-user": "root"}), &shown)["code"],
            403
        );
        assert_eq!(post(url, ("eng", "one"), json!({}), &shown)["kind"], "Pod");
        assert_eq!(
            get(&format!("{}/metrics", url.replace("https:", "http:")))
                .unwrap()
                .0,
            401
        );
    }
    assert_eq!(
        by(&alice, &["spark", "list", "-o", "json"]).json()[0]["owner"],
        "alice"
    );
    assert_eq!(by(&bob, &["spark", "list", "-o", "json"]).json(), json!([]));
    cluster.by_admin(&["user", "rm", "alice"]).ok();
    eventually("her token is worth nothing", || {
        (post(&urls[0], ("eng", "one"), json!({}), &shown)["status"] == "Failure").then_some(())
    });
}
