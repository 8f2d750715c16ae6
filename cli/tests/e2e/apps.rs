//! `allot app` in real use: files as editors save them, apps that crash, and conflicting changes.

use crate::common::{ComponentProcess, command, eventually, finish, require_root, temp_dir, text};

#[test]
fn app_problems_are_reported_with_a_fix() {
    let data = temp_dir();
    let files = temp_dir();
    let mut local = ComponentProcess::start(&["local", "--port=0", "--data", text(data.path())]);
    let master = local.ready("master");
    local.ready("services");
    let ask = |args: &[&str]| {
        let mut command = command(args);
        command.env("ALLOT_MASTER", &master);
        finish(command.current_dir(files.path()))
    };
    let save = |name: &str, bytes: &[u8]| std::fs::write(files.path().join(name), bytes).unwrap();

    // Saved as "Unicode" on Windows, with a comment and a field misspelt.
    let loops = "\u{feff}{\"_comment\": \"it never works\",\r\n \"id\": \"/loops\",\r\n \"cpu\": 0.1,\r\n \
                 \"cmd\": \"echo I am $MESOS_TASK_ID; exit 3\", \"cpus\": 0.1, \"mem\": 32.0}";
    let loops: Vec<u8> = loops.encode_utf16().flat_map(u16::to_le_bytes).collect();
    save("loops.json", &loops);
    let added = ask(&["app", "add", "loops.json"]);
    assert_eq!(added.code, 0, "{}", added.stderr);
    assert!(added.stderr.contains("/_comment"), "{}", added.stderr);
    assert!(
        added.stderr.contains("did you mean \"cpus\"?"),
        "{}",
        added.stderr
    );

    // Six mistakes, reported together.
    save(
        "six.json",
        br#"{"id": "/Six", "cpus": -1, "mem": "1g", "instances": 1.5, "env": {"A": 1}, "ports": [70000]}"#,
    );
    let refused = ask(&["app", "add", "six.json"]);
    assert_eq!(refused.code, 2);
    for path in ["/id", "/cpus", "/mem", "/instances", "/env/A", "/ports(0)"] {
        let line = format!("\n  {path}: ");
        assert!(refused.stderr.contains(&line), "{path}: {}", refused.stderr);
    }

    // The error about a lock names the command that overrides it, and that command works.
    save(
        "large.json",
        br#"{"id": "/large", "cmd": "sleep 99", "cpus": 9999}"#,
    );
    ask(&["app", "add", "large.json"]).ok();
    let locked = ask(&["app", "scale", "/large", "0"]);
    assert_eq!(locked.code, 2);
    let way_out = locked.stderr.lines().last().unwrap().trim().to_owned();
    assert_eq!(way_out, "allot app scale /large 0 --force");
    let args: Vec<&str> = way_out.split(' ').skip(1).collect();
    ask(&args).ok();

    let logs = eventually("the last output of an app that crashes", || {
        let logs = ask(&["app", "logs", "/loops"]);
        (logs.code == 0 && logs.stderr.contains("no instance of /loops is running")).then_some(logs)
    });
    let task = logs.stdout.rsplit("I am ").next().unwrap().trim_end();
    assert!(task.starts_with("loops.instance-"), "{}", logs.stdout);
    assert!(logs.stderr.contains(task), "{}", logs.stderr);
    assert_eq!(local.terminate(), 0);
}

#[test]
fn a_group_is_added_changed_and_removed_with_all_its_apps() {
    let (data, files) = (temp_dir(), temp_dir());
    let mut local = ComponentProcess::start(&[
        "local",
        "--port=0",
        "--services-role=web",
        "--data",
        text(data.path()),
    ]);
    let master = local.ready("master");
    local.ready("services");
    let shop = |apps: &str| format!("{{\"id\": \"/shop\", \"apps\": [{apps}]}}");
    let db = r#"{"id": "db", "cmd": "sleep 99", "cpus": 0.1, "mem": 16, "role": "web"}"#;
    let front = r#"{"id": "front", "cmd": "sleep 99", "cpus": 0.1, "mem": 16, "dependencies": ["db"],
                    "acceptedResourceRoles": ["*", "web"]}"#;
    std::fs::write(
        files.path().join("both.json"),
        shop(&format!("{db}, {front}")),
    )
    .unwrap();
    std::fs::write(files.path().join("front.json"), shop(front)).unwrap();
    let ask = |args: &[&str]| {
        let mut command = command(args);
        command.env("ALLOT_MASTER", &master);
        finish(command.current_dir(files.path()))
    };
    ask(&["app", "add", "both.json", "--wait"]).ok();
    let again = ask(&["app", "add", "both.json"]);
    assert_eq!(again.code, 2);
    assert!(
        again.stderr.contains("`allot app update GROUP FILE`"),
        "{}",
        again.stderr
    );
    let less = ask(&["app", "update", "/shop", "front.json", "--wait"]);
    assert_eq!(less.code, 0, "{}", less.stderr);
    assert!(
        less.stderr.contains("app or group /shop/db does not exist"),
        "{}",
        less.stderr
    );
    let left = ask(&["app", "list"]).ok();
    assert!(
        left.contains("/shop/front") && !left.contains("/shop/db"),
        "{left}"
    );
    ask(&["app", "rm", "--group", "/shop", "--wait"]).ok();
    assert_eq!(ask(&["app", "rm", "--group", "/shop"]).code, 3);
}

const COMPOSE: &str = r#"
x-usual: &usual
  image: ${IMAGE}
  network_mode: host
services:
  db:
    <<: *usual
    command: sleep 99
    healthcheck: {test: [CMD, cat, /made], interval: 1s, timeout: 1s}
  web:
    <<: *usual
    command: [sleep, "99"]
    environment: [GREETING=hello]
    depends_on: [db]
    cgroup_parent: elsewhere
"#;

#[test]
#[ignore = "needs root"]
fn a_compose_file_runs_as_a_group_and_changes_are_previewed() {
    require_root();
    let (data, files, image) = (temp_dir(), temp_dir(), crate::images::served());
    let mut local = ComponentProcess::start(&["local", "--port=0", "--data", text(data.path())]);
    let master = local.ready("master");
    local.ready("services");
    let ask = |args: &[&str]| {
        let mut command = command(args);
        command.env("ALLOT_MASTER", &master).env("IMAGE", &image);
        finish(command.current_dir(files.path()))
    };
    let save = |name: &str, text: &str| std::fs::write(files.path().join(name), text).unwrap();
    save("compose.yml", COMPOSE);
    let made = ask(&["app", "import", "compose.yml", "--name", "shop", "--wait"]);
    assert_eq!(made.code, 0, "{}", made.stderr);
    let left_out = "services.web.cgroup_parent is not supported";
    assert!(made.stderr.contains(left_out), "{}", made.stderr);
    let shown = ask(&["app", "show", "/shop/web", "-o", "json"]).json();
    assert_eq!(shown["env"]["GREETING"], "hello");

    save("compose.yml", &COMPOSE.replace("hello", "goodbye"));
    let newer = ask(&["app", "import", "compose.yml", "--name=shop", "--print"]);
    save("shop.json", &newer.ok());
    let told = ask(&["app", "diff", "shop.json"]).ok();
    for part in [
        "/shop/web would be changed",
        r#"env: {"GREETING":"hello"} -> {"GREETING":"goodbye"}"#,
        "shop_web.instance-",
        "instances that start: 1",
    ] {
        assert!(told.contains(part), "{part:?} is not in {told}");
    }
    assert!(!told.contains("/shop/db"), "{told}");
    let exists = ask(&["app", "add", "--dry-run", "shop.json"]);
    assert_eq!(exists.code, 2, "{}", exists.stdout);

    // Importing again updates the changed app, and keeps the one that was removed from the file.
    let only_web = r#"
services:
  web:
    image: ${IMAGE}
    network_mode: host
    command: [sleep, "99"]
    secrets: [token]
    healthcheck: {test: '[ "$$(cat /run/secrets/token)" = hunter2 ]', interval: 1s}
secrets: {token: {file: token.txt}}
"#;
    save("compose.yml", only_web);
    save("token.txt", "hunter2");
    let again = ask(&["app", "import", "compose.yml", "--name", "shop", "--wait"]);
    assert_eq!(again.code, 0, "{}", again.stderr);
    assert!(
        again.stderr.contains("/shop/db is not in the file"),
        "{}",
        again.stderr
    );
    let shown = |app: &str| ask(&["app", "show", app, "-o", "json"]).json();
    assert!(shown("/shop/web")["env"]["GREETING"].is_null());
    assert_eq!(shown("/shop/web")["tasksHealthy"], 1);
    assert_eq!(shown("/shop/db")["tasksHealthy"], 1);

    save("bad.yml", "services: {web: {build: .}}");
    let refused = ask(&["app", "import", "bad.yml"]);
    assert_eq!(refused.code, 2);
    assert!(
        refused.stderr.contains("services.web has no image"),
        "{}",
        refused.stderr
    );
}
