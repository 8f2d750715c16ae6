//! `allot backup` and `allot local --restore`. `operations.rs` runs `allot setup --restore`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    ComponentProcess, FinishedCommand, allot, command, eventually, finish, temp_dir, text,
};
use crate::secured::SecuredTestCluster;

const PASSPHRASE: &str = "correct horse battery staple\n";

/// Starts `allot local`, and returns it with its master's address.
#[track_caller]
fn local(data: &Path, flags: &[&str]) -> (ComponentProcess, String) {
    let resources = "--resources=cpus:4;mem:2048;disk:1024";
    let own = ["local", "--port=0", resources, "--data", text(data)];
    let mut process = ComponentProcess::start(&[&own, flags].concat());
    let master = process.ready("master");
    process.ready("functions");
    (process, master)
}

#[track_caller]
fn assert_fails(ended: &FinishedCommand, code: i32, part: &str) {
    assert!(
        ended.code == code && ended.stderr.contains(part),
        "{ended:?}"
    );
}

/// One field of each element of an array, sorted.
fn column(rows: &Value, field: &str) -> Vec<String> {
    let cells = rows.as_array().unwrap().iter();
    let mut cells: Vec<_> = (cells.map(|row| row[field].as_str().unwrap().to_owned())).collect();
    cells.sort();
    cells
}

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    (entries.map(|entry| entry.unwrap().file_name().into_string().unwrap())).collect()
}

/// Waits until exactly these frameworks have one running task each.
#[track_caller]
fn await_tasks(run: impl Fn(&[&str]) -> FinishedCommand, frameworks: &[&str]) {
    eventually("the tasks run", || {
        let mut tasks = run(&["task", "list", "-o", "json"]).json();
        (tasks.as_array_mut()?).retain(|task| task["state"] == "TASK_RUNNING");
        (column(&tasks, "framework_name") == frameworks).then_some(())
    });
}

fn write_app(file: &Path, app: &Value) {
    fs::write(file, app.to_string()).unwrap();
}

#[test]
fn a_local_cluster_comes_back_in_another_directory() {
    let directory = temp_dir();
    let path = |name: &str| directory.path().join(name);
    let on = |master: &str, args: &[&str]| {
        let mut command = command(args);
        command
            .env("ALLOT_MASTER", master)
            .env("TMPDIR", path("tmp"));
        finish(command.current_dir(directory.path()))
    };
    fs::create_dir(path("tmp")).unwrap();
    let (old, master) = local(&path("old"), &[]);
    let run = |args: &[&str]| on(&master, args);
    fs::write(path("password"), "hunter2").unwrap();
    run(&["secret", "set", "/password", "--file=password"]).ok();
    let app = json!({
        "id": "/web", "cpus": 0.1, "mem": 16, "cmd": "test $KEY = hunter2 && sleep 1000",
        "env": {"KEY": {"secret": "key"}}, "secrets": {"key": {"source": "/password"}},
    });
    write_app(&path("web.json"), &app);
    run(&["app", "add", "web.json"]).ok();
    let volume = json!({"containerPath": "data", "mode": "RW", "persistent": {"size": 8}});
    let app = json!({
        "id": "/db", "cpus": 0.1, "mem": 16, "cmd": "sleep 1000",
        "container": {"type": "MESOS", "volumes": [volume]},
    });
    write_app(&path("db.json"), &app);
    run(&["app", "add", "db.json"]).ok();
    run(&[
        "pool",
        "add",
        "big",
        "--resources=cpus:64;mem:1g",
        "--max=1",
    ])
    .ok();
    run(&["job", "run", "--", "/bin/sleep", "1000"]).ok();
    await_tasks(run, &["batch", "services", "services"]);

    let report = run(&["backup", "one", "-o", "json"]).json();
    let parts = ["batch", "functions", "pools", "registry.backup", "secret"];
    assert_eq!(column(&report["parts"], "path"), parts);
    let omitted = column(&report["not_included"], "description").join("\n");
    assert!(omitted.contains("of /db on localhost"), "{omitted}");
    let metadata = fs::metadata(path("one")).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    let last = run(&["store", "get", "allotment/backups", "last"]).json();
    assert_eq!(last["bytes"], metadata.len());

    // A schedule keeps the newest backups, and nothing temporary.
    let mut every = command(&["backup", "--every=1s", "--keep=1", "--master", &master]);
    every.arg(path("series")).env("TMPDIR", path("tmp"));
    let mut every = ComponentProcess::start_command(every);
    every.line("deleted");
    assert_eq!(every.terminate(), 0);
    assert_eq!(file_names(&path("series")).len(), 1);
    assert_eq!(file_names(&path("tmp")), [""; 0]);

    let whole = fs::read(path("one")).unwrap();
    fs::write(path("cut"), &whole[..whole.len() - 1]).unwrap();
    let restore = |file, data| run(&["local", "--port=0", "--restore", file, "--data", data]);
    assert_fails(&run(&["backup", "--verify", "cut"]), 2, "truncated");
    assert_fails(&run(&["backup", "one", "--keep=2"]), 2, "need a directory");
    assert_fails(&run(&["backup", "no/such"]), 1, "cannot write");
    assert_fails(&restore("cut", "new"), 2, "truncated");
    assert_fails(&restore("web.json", "new"), 2, "not a file of");
    assert_fails(&restore("one", "old"), 2, "not empty");

    // The backup does not know this job's number.
    let second = run(&["job", "run", "--", "/bin/true"]).ok();
    assert!(second.contains("cluster 2."), "{second}");
    assert_eq!(old.terminate(), 0);
    let (new, master) = local(&path("new"), &["--restore", text(&path("one"))]);
    let run = |args: &[&str]| on(&master, args);
    // The app with the volume waits for its data.
    await_tasks(run, &["batch", "services"]);
    assert!(new.stderr().contains("of /db"), "{}", new.stderr());
    assert_eq!(
        column(&run(&["node", "list", "-o", "json"]).json(), "state"),
        ["registered"]
    );
    assert!(run(&["pool", "list"]).ok().contains("big"));
    let next = run(&["job", "run", "--wait", "--", "/bin/true"]).ok();
    assert!(next.contains("cluster 1000002."), "{next}");
    assert_eq!(new.terminate(), 0);
}

#[test]
fn a_backup_has_the_secret_that_decrypts_the_registry_or_fails() {
    let mut cluster = SecuredTestCluster::start();
    let directory = temp_dir();
    let path = |name: &str| directory.path().join(name);
    let secret_file = cluster.path("master-0/secret");
    let secret = fs::read(&secret_file).unwrap();
    fs::remove_file(&secret_file).unwrap();
    let (file, parts) = (path("backup"), path("parts"));
    cluster.by_admin(&["backup", text(&file)]).ok();
    allot(&["backup", text(&file), "--extract", text(&parts)]).ok();
    assert_eq!(fs::read(parts.join("secret")).unwrap(), secret);

    fs::write(path("value"), "hunter2").unwrap();
    let value = path("value");
    let set = ["secret", "set", "/password", "--file", text(&value)];
    cluster.restart_first_master();
    cluster.by_admin(&set).ok();
    assert_eq!(fs::read(&secret_file).unwrap(), secret);

    // Without both copies, the master gets another secret.
    cluster.stop_first_master();
    fs::remove_file(&secret_file).unwrap();
    fs::remove_file(secret_file.with_extension("spare")).unwrap();
    cluster.restart_first_master();
    let useless = path("useless");
    for command in [&["backup", text(&useless)][..], &set] {
        let failed = cluster.by_admin(command);
        let is_explained = failed.stderr.contains("`secret` is missing or wrong");
        assert!(failed.code != 0 && is_explained, "{failed:?}");
    }
    assert!(!useless.exists());
    // The other parts are still worth saving.
    let partial = ["backup", text(&useless), "--allow-missing"];
    cluster.by_admin(&partial).ok();
    let verified = allot(&["backup", "--verify", text(&useless)]);
    let is_explained = verified.stderr.contains("lacks the masters' secret");
    assert!(verified.code == 2 && is_explained, "{verified:?}");
}

#[test]
#[ignore = "needs python3"]
fn a_secured_cluster_keeps_its_users_under_a_new_address() {
    let mut cluster = SecuredTestCluster::start();
    let directory = temp_dir();
    let path = |name: &str| directory.path().join(name);
    let token = |name| cluster.token(&["token", "add", "program", name]);
    let tokens = ["batch", "functions", "second"].map(token);
    cluster.start_component("batch", &["--join", &tokens[0]]);
    cluster.start_component("functions", &["--join", &tokens[1]]);
    let flags = ["batch", "--port=0", "--name=second", "--join", &tokens[2]];
    let mut second = command(&flags);
    second.arg("--data").arg(path("second"));
    let mut second = ComponentProcess::start_command(second);
    second.ready("batch");
    eventually("the frameworks are connected", || {
        let frameworks = cluster
            .by_admin(&["framework", "list", "-o", "json"])
            .json();
        (column(&frameworks, "state") == ["connected"; 3]).then_some(())
    });
    let handler = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../examples/functions/hello.py"
    );
    cluster.by_admin(&["function", "deploy", handler]).ok();
    // No agent exists, so the job is still queued in the backup.
    cluster.by_admin(&["job", "run", "--", "/bin/true"]).ok();
    let alice = cluster.add_user("alice", &["run:/shop"]);
    let login = path("config/allot/credentials.pem");
    fs::create_dir_all(login.parent().unwrap()).unwrap();
    fs::copy(&alice, &login).unwrap();

    let (file, key, wrong) = (path("backup"), path("key"), path("wrong"));
    let (file, key, wrong) = (text(&file), text(&key), text(&wrong));
    fs::write(key, PASSPHRASE).unwrap();
    fs::write(wrong, "another passphrase").unwrap();
    assert_fails(&cluster.by(&alice, &["backup", file]), 1, "administer");
    let report = cluster.by_admin(&["backup", file, "--passphrase-file", key, "-o", "json"]);
    let paths = column(&report.json()["parts"], "path");
    assert!(paths[0].starts_with("audit-"), "{paths:?}");
    let expected = [
        "batch",
        "framework-second",
        "functions",
        "registry.backup",
        "secret",
    ];
    assert_eq!(paths[1..], expected);
    assert_fails(&allot(&["backup", "--verify", file]), 2, "is encrypted");
    let verified = allot(&["backup", "--verify", file, "--passphrase-file", wrong]);
    assert_fails(&verified, 2, "does not decrypt");

    let parts = path("parts");
    allot(&[
        "backup",
        file,
        "--passphrase-file",
        key,
        "--extract",
        text(&parts),
    ])
    .ok();
    let secret = fs::read(cluster.path("master-0/secret")).unwrap();
    assert_eq!(fs::read(parts.join("secret")).unwrap(), secret);

    // A framework that is down is never skipped silently.
    second.kill_9();
    let partial = path("partial");
    let failed = cluster.by_admin(&["backup", text(&partial)]);
    assert_fails(&failed, 4, "framework second could not be copied");
    assert!(!partial.exists());
    let allowed = ["backup", text(&partial), "--allow-missing", "-o", "json"];
    assert_eq!(
        column(&cluster.by_admin(&allowed).json()["missing"], "name"),
        ["second"]
    );
    let last = cluster.by_admin(&["store", "get", "allotment/backups", "last"]);
    assert_eq!(last.json()["file"], file);

    let as_alice =
        |args: &[&str]| finish(command(args).env("XDG_CONFIG_HOME", path("config"))).ok();
    let flags = ["--restore", file, "--passphrase-file", key];
    let (restored, master) = local(&path("new"), &flags);
    // While her cluster runs, a test restore does not become her default.
    let before = fs::read(&login).unwrap();
    assert!(as_alice(&["whoami", "--master", &master]).contains("user alice"));
    assert_eq!(fs::read(&login).unwrap(), before);
    assert_fails(
        &allot(&["node", "list", "--master", &master]),
        1,
        "allot login",
    );
    let admin = path("new/master/admin.pem");
    let by_admin = |master: &str, args: &[&str]| {
        finish(
            command(args)
                .env("ALLOT_MASTER", master)
                .env("ALLOT_CREDENTIALS", &admin),
        )
        .ok()
    };
    by_admin(&master, &["job", "wait", "1"]);
    let audit = by_admin(&master, &["audit", "--user=alice", "--denied"]);
    assert!(audit.contains("Access/List"), "{audit}");

    drop(cluster);
    assert_eq!(restored.terminate(), 0);
    let (restarted, master) = local(&path("new"), &[]);
    assert!(as_alice(&["whoami", "--master", &master]).contains("user alice"));
    assert!(as_alice(&["whoami"]).contains("user alice"));
    let greeting = by_admin(
        &master,
        &["function", "invoke", "hello", r#"{"name": "again"}"#],
    );
    assert!(greeting.contains("Hello, again!"), "{greeting}");
    assert_eq!(restarted.terminate(), 0);
}
