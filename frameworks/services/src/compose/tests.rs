//! The import, compared with the recorded answers of `docker-compose config`.

use std::process::Command;

use super::*;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compose");
const ENVIRONMENT: [(&str, &str); 3] = [("H", "from-shell"), ("EMPTY", ""), ("HOME", "/home/user")];
/// The placeholder for a case's directory in the recorded answers.
const PROJECT_DIRECTORY: &str = "/PROJECT";

fn read_in(directory: &Path, text: &str) -> Result<Imported, ComposeError> {
    let variables = ENVIRONMENT.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let around = ComposeContext {
        directory,
        variables: variables.into(),
        name: None,
    };
    import(text.as_bytes(), &around)
}

fn read(text: &str) -> Result<Imported, ComposeError> {
    read_in(Path::new("/srv/My Shop"), text)
}

/// Compose's resolved project, or `{"error": …}`.
fn ask_compose(program: &std::ffi::OsStr, directory: &Path) -> Value {
    let mut command = Command::new(program);
    command.env_clear().envs(ENVIRONMENT).current_dir(directory);
    let output = command
        .args(["config", "--format", "json"])
        .output()
        .unwrap();
    let text = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes).replace(directory.to_str().unwrap(), PROJECT_DIRECTORY)
    };
    match output.status.success() {
        true => serde_json::from_str(&text(&output.stdout)).unwrap(),
        false => json!({ "error": text(&output.stderr).trim() }),
    }
}

/// Compares the values that need no conversion, without using the importer on Compose's answer.
fn assert_same_values(case: &str, group: &Value, answer: &Value) {
    let answer: Value = serde_json::from_str(&answer.to_string().replace("$$", "$")).unwrap();
    let (apps, services) = (
        group["apps"].as_array().unwrap(),
        answer["services"].as_object().unwrap(),
    );
    assert_eq!(apps.len(), services.len(), "{case}");
    for (app, (name, service)) in apps.iter().zip(services) {
        let mapping = |key: &str| {
            let mut all = service[key].as_object().cloned().unwrap_or_default();
            all.retain(|_, value| !value.is_null());
            all
        };
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let args = list(&service["entrypoint"])
            .into_iter()
            .skip(1)
            .chain(list(&service["command"]));
        let replicas = [&service["deploy"]["replicas"], &service["scale"]];
        let docker = &app["container"]["docker"];
        let mut labels = app["labels"].as_object().unwrap().clone();
        labels.retain(|key, _| !key.starts_with("ALLOT_"));
        assert_eq!(
            json!([
                app["id"],
                docker["image"],
                docker["privileged"],
                app["env"],
                labels,
                list(&app["args"]),
                app["instances"]
            ]),
            json!([
                name,
                service["image"],
                service["privileged"] == true,
                mapping("environment"),
                mapping("labels"),
                args.collect::<Vec<_>>(),
                replicas.iter().find(|n| !n.is_null())
            ]),
            "{case}"
        );
    }
}

#[test]
fn files_are_read_as_docker_compose_reads_them() {
    let fixture = |name: &str| std::fs::read(format!("{FIXTURES}/{name}")).unwrap();
    let cases: BTreeMap<String, BTreeMap<String, String>> =
        serde_yaml_ng::from_slice(&fixture("cases.yml")).unwrap();
    let root = tempfile::tempdir().unwrap();
    for (case, files) in &cases {
        let directory = root.path().join(case);
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(
            directory.join("compose.yml"),
            "services: {app: {image: x, env_file: a.env}}",
        )
        .unwrap();
        for (name, text) in files {
            std::fs::write(directory.join(name), text).unwrap();
        }
    }
    if let Some(program) = std::env::var_os("ALLOT_RECORD_COMPOSE") {
        let answer = |case: &String| {
            format!(
                "{}: {}",
                json!(case),
                ask_compose(&program, &root.path().join(case))
            )
        };
        let lines: Vec<String> = cases.keys().map(answer).collect();
        std::fs::write(
            format!("{FIXTURES}/answers.json"),
            format!("{{\n{}\n}}\n", lines.join(",\n")),
        )
        .unwrap();
    }
    let answers: BTreeMap<String, Value> =
        serde_json::from_slice(&fixture("answers.json")).unwrap();
    assert!(answers.keys().eq(cases.keys()), "record the answers again");
    for (case, answer) in answers {
        let directory = root.path().join(&case);
        let ours = read_in(
            &directory,
            &std::fs::read_to_string(directory.join("compose.yml")).unwrap(),
        );
        if let Some(error) = answer.get("error") {
            assert!(ours.is_err(), "{case}: Compose says {error}");
            continue;
        }
        let ours = ours.unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_same_values(&case, &ours.group, &answer);
        for app in ours.group["apps"].as_array().unwrap() {
            let accepted = crate::core::parse::app(app, None, &allotment_types::Role::star());
            assert!(accepted.is_ok(), "{case}: {accepted:?}");
        }
        // The answer is itself a Compose file, with every value resolved and in its long form.
        let resolved = answer
            .to_string()
            .replace(PROJECT_DIRECTORY, directory.to_str().unwrap());
        let from_compose =
            read_in(&directory, &resolved).unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(ours.group, from_compose.group, "{case}");
        assert_eq!(ours.secrets, from_compose.secrets, "{case}");
        assert!(
            from_compose.notes.is_subset(&ours.notes),
            "{case}: {:?}",
            from_compose.notes.difference(&ours.notes)
        );
    }
}

#[test]
fn a_file_becomes_apps_that_services_accepts() {
    let imported = read(
        "services:
          web_1:
            image: nginx
            ports: ['8080:80', 443]
            volumes: ['./html:/html:ro']
            depends_on: {db: {condition: service_healthy}}
            deploy: {replicas: 2, resources: {limits: {cpus: '0.5', memory: 64M}}}
            secrets: [token]
          db:
            image: postgres
            mem_limit: 1g
            mem_reservation: 256m
            volumes: ['data:/data']
            healthcheck: {test: [CMD, pg_isready, -U, a b], interval: 1m30s}
secrets: {token: {environment: H}}
volumes: {data: }",
    )
    .unwrap();
    assert_eq!(imported.group["id"], "/my-shop");
    let (db, web) = (&imported.group["apps"][0], &imported.group["apps"][1]);
    let check = &db["healthChecks"][0];
    assert_eq!(
        check["command"],
        json!({"argv": ["pg_isready", "-U", "a b"]})
    );
    assert_eq!(check["intervalSeconds"], 90);
    assert_eq!(
        json!([db["mem"], db["resourceLimits"]]),
        json!([256.0, {"mem": 1024.0}])
    );
    let filled = json!({"key": "volume", "value": format!("{}_data:/data", &imported.group["id"].as_str().unwrap()[1..])});
    let parameters = db["container"]["docker"]["parameters"].as_array();
    assert!(parameters.unwrap().contains(&filled), "{db}");
    assert_eq!(
        json!([
            web["id"],
            web["dependencies"],
            web["instances"],
            web["cpus"],
            web["mem"]
        ]),
        json!(["web-1", ["db"], 2, 0.5, 64.0])
    );
    assert_eq!(
        web["container"]["portMappings"],
        json!([{"containerPort": 443, "hostPort": 0, "protocol": "tcp"}])
    );
    assert_eq!(
        web["labels"],
        json!({"ALLOT_PUBLISH": "8080:80/tcp", "ALLOT_ALIASES": "web_1", "ALLOT_ON_SECRET_CHANGE": "restart", "ALLOT_RESTART": "never"})
    );
    assert_eq!(
        web["container"]["volumes"],
        json!([
            {"containerPath": "/html", "hostPath": "/srv/My Shop/html", "mode": "RO"},
            {"containerPath": "/run/secrets/token", "secret": "secrets.token"},
        ])
    );
    assert_eq!(
        web["secrets"]["secrets.token"]["source"],
        "/my-shop/secrets/token"
    );
    assert_eq!(imported.secrets["/my-shop/secrets/token"], b"from-shell");
    for app in [db, web] {
        let role = allotment_types::Role::star();
        let (_, warnings) = crate::core::parse::app(app, None, &role).unwrap();
        assert!(warnings.is_empty(), "{warnings:?}");
    }
}

#[test]
fn no_port_is_opened_wider_than_the_file_says() {
    let imported = read(
        "services:
          a: {image: x, ports: ['127.0.0.1:80:81', {target: 53, host_ip: 127.0.0.2, protocol: udp}, '[::1]:82:82']}
          b: {image: x, ports: ['90:90'], networks: [back]}
networks: {back: {internal: true}}",
    )
    .unwrap();
    let b = &imported.group["apps"][1]["container"];
    assert_eq!(
        imported.group["apps"][0]["labels"],
        json!({"ALLOT_PUBLISH": "127.0.0.1:80:81/tcp", "ALLOT_RESTART": "never"})
    );
    let (parsed, _) = crate::core::parse::app(
        &imported.group["apps"][0],
        None,
        &allotment_types::Role::star(),
    )
    .unwrap();
    assert_eq!(
        json!(parsed.container)["docker"]["parameters"],
        json!([
            {"key": "publish", "value": "127.0.0.2::53/udp"},
            {"key": "publish", "value": "127.0.0.1::81/tcp"},
        ])
    );
    assert_eq!(parsed.port_mappings().len(), 2);
    assert_eq!(b["portMappings"], json!([]));
    for start in [
        "services.a.ports",
        "services.b.ports",
        "networks.back.internal",
    ] {
        assert!(
            imported.notes.iter().any(|note| note.starts_with(start)),
            "{start}"
        );
    }
}

#[test]
fn services_have_the_names_that_docker_gives_them() {
    let imported = read(
        "services:
          Main_DB: {image: x, container_name: shop-db, hostname: pg, networks: {default: {aliases: [db.local]}}}
          web: {image: x, hostname: web, links: ['Main_DB:database']}",
    )
    .unwrap();
    let labels = |at: usize| &imported.group["apps"][at]["labels"];
    assert_eq!(
        labels(0)["ALLOT_ALIASES"],
        "database,db.local,main_db,pg,shop-db"
    );
    assert_eq!(*labels(1), json!({"ALLOT_RESTART": "never"}));
    assert!(
        !imported.notes.iter().any(|note| note.contains("name")),
        "{:?}",
        imported.notes
    );
}

#[test]
fn some_ports_stay_on_the_agent_of_the_instance() {
    let imported = read(
        "services: {a: {image: x, ports: ['53:53/udp', '31005:81', '10.0.0.1:82:82', 83, {target: 84, published: 84, mode: host}]}}",
    )
    .unwrap();
    let app = &imported.group["apps"][0];
    assert_eq!(app["labels"]["ALLOT_PUBLISH"], "53:53/udp");
    let mappings = app["container"]["portMappings"].as_array().unwrap();
    let host_ports: Value = mappings.iter().map(|m| m["hostPort"].clone()).collect();
    assert_eq!(host_ports, json!([31005, 82, 0, 84]));
}

#[test]
fn a_shared_volume_is_reported_unless_its_services_are_on_one_agent() {
    for (host, is_reported) in [("one", false), ("two", true)] {
        let imported = read(&format!(
            "services:
              a: {{image: x, volumes: ['files:/a'], deploy: {{placement: {{constraints: [node.hostname == one]}}}}}}
              b: {{image: x, volumes: ['files:/b:ro'], deploy: {{placement: {{constraints: [node.hostname == {host}]}}}}}}
volumes: {{files: }}"
        ))
        .unwrap();
        let b = &imported.group["apps"][1];
        assert_eq!(b["constraints"], json!([["hostname", "IS", host]]));
        let volume = json!([{"key": "volume", "value": "my-shop_files:/b:ro"}]);
        assert_eq!(b["container"]["docker"]["parameters"], volume);
        let mut notes = imported.notes.iter();
        assert_eq!(
            notes.any(|note| note.starts_with("volumes.files")),
            is_reported
        );
    }
}

#[test]
fn deployment_settings_become_labels() {
    for (setting, labels) in [
        (
            "restart: 'on-failure:3'",
            json!({"ALLOT_RESTART": "on-failure", "ALLOT_RESTART_ATTEMPTS": "3"}),
        ),
        (
            "deploy: {mode: global-job}",
            json!({"ALLOT_GLOBAL": "true", "ALLOT_STEP": "true", "ALLOT_RESTART": "on-failure"}),
        ),
        (
            "deploy: {replicas: 0, labels: [swarm.cronjob.enable=true, swarm.cronjob.schedule=CRON_TZ=Asia/Tokyo @daily]}",
            json!({"ALLOT_SCHEDULE": "@daily", "ALLOT_SCHEDULE_TIME_ZONE": "Asia/Tokyo", "ALLOT_SCHEDULE_OVERLAP": "replace"}),
        ),
    ] {
        let imported = read(&format!("services: {{a: {{image: x, {setting}}}}}")).unwrap();
        let app = &imported.group["apps"][0];
        for (label, value) in labels.as_object().unwrap() {
            assert_eq!(&app["labels"][label], value, "{setting}");
        }
        assert_ne!(app["instances"], 0);
    }
}

#[test]
fn a_setting_that_has_no_effect_is_reported_with_its_key() {
    for (setting, key) in [
        ("container_name: a/b", "container_name"),
        ("logging: {driver: syslog}", "logging"),
        ("stdin_open: true", "stdin_open"),
        ("init: false", "init"),
        ("pull_policy: never", "pull_policy"),
        ("build: .", "build"),
        ("extends: other", "extends"),
        ("links: ['b:a']", "links"),
        ("ipc: 'service:b'", "ipc"),
        ("command: a && b", "command"),
        ("network_mode: 'service:b'", "network_mode"),
        ("network_mode: host, ports: [80]", "ports"),
        (
            "networks: {default: {aliases: ['c d']}}",
            "networks.default.aliases",
        ),
        (
            "ports: [{target: 80, app_protocol: http}]",
            "ports.app_protocol",
        ),
        ("volumes: ['/a:/a:rshared']", "volumes.bind.propagation"),
        ("depends_on: {b: {restart: true}}", "depends_on.b.restart"),
        ("healthcheck: {interval: 5s}", "healthcheck.interval"),
        (
            "healthcheck: {test: a, start_interval: 5s}",
            "healthcheck.start_interval",
        ),
        ("deploy: {resources: {other: 1}}", "deploy.resources.other"),
    ] {
        let imported = read(&format!(
            "services: {{a: {{image: x, {setting}}}, b: {{image: x}}}}"
        ))
        .unwrap();
        let start = format!("services.a.{key} ");
        assert!(
            imported.notes.iter().any(|note| note.starts_with(&start)),
            "{setting}: {:?}",
            imported.notes
        );
    }
    let plain =
        read("services: {a: {image: x, cpus: 1, mem_limit: 1g, restart: always, x-own: 1}}");
    let notes = Vec::from_iter(plain.unwrap().notes);
    assert!(
        matches!(&notes[..], [it] if it.starts_with("the defaults are")),
        "{notes:?}"
    );
}

#[test]
fn an_error_names_the_key() {
    for (text, part) in [
        ("services: {a: {build: .}}", "services.a has no image"),
        (
            "services: {a: {image: x, ports: [web]}}",
            "services.a.ports",
        ),
        (
            "services: {a: {image: '${NOBODY:?set it}'}}",
            "services.a.image: the variable NOBODY",
        ),
        (
            "services: {a: {image: x, mem_limit: 1m, mem_reservation: 1g}}",
            "raise the memory limit",
        ),
        ("services: {a_b: {image: x}, a-b: {image: x}}", "rename one"),
        ("apps: []", "no `services`"),
        ("- a", "not a Compose file"),
        ("services: {a: &a {b: *a}}", "recursion"),
        ("a: [", "line 2"),
    ] {
        let error = read(text).unwrap_err().to_string();
        assert!(error.contains(part), "{text}: {error}");
    }
}
