//! The templates that the readers reject, and the meaning of types that no other program checks for
//! us.

use allotment_stacks::template::{Severity, code};
use serde_json::{Value, json};

use crate::read;

const TOSCA: &str =
    "tosca_definitions_version: tosca_simple_yaml_1_0\ntopology_template:\n node_templates:\n";

/// Each line of the error starts with its expected text.
#[track_caller]
pub(crate) fn assert_rejected(text: &str, expected: &[&str]) {
    let error = read(text, &[]).unwrap_err();
    assert!(
        error.lines().count() == expected.len()
            && error
                .lines()
                .zip(expected)
                .all(|(line, start)| line.starts_with(start)),
        "{error}"
    );
}

fn container(n: usize, kind: &str, properties: &str, host: &str) -> String {
    format!(
        "  app{n}:
   type: tosca.nodes.indigo.Container.Application.Docker.{kind}
   properties: {{{properties}}}
   artifacts: {{image: {{file: busybox}}}}
   requirements: [host: docker{n}]
  docker{n}:
   type: tosca.nodes.indigo.Container.Runtime.Docker
   capabilities: {{host: {{properties: {{{host}}}}}}}
"
    )
}

pub(crate) fn only(text: &str) -> Value {
    read(text, &[]).unwrap().stack.resources.remove(0).spec
}

#[test]
#[allow(deprecated, reason = "it also tests a released method")]
fn worker_options_are_stored_as_a_0_3_0_framework_reports_them() {
    let template = |options: &str| {
        format!(
            "Resources:
  F: {{Type: AWS::Serverless::Function, Properties: {{Runtime: python3, Handler: index.h, \
             InlineCode: code, Tags: {{'allot:workers': '{options}'}}}}}}"
        )
    };
    let spec = only(&template(r#"{"gpus": 1}"#));
    assert_eq!(
        spec["tags"]["allot:workers"],
        r#"{"gpus":1.0,"image":null,"constraints":[],"host_user":null,"idle_millis":null,"is_untimed":false}"#
    );
    let view = serde_json::from_value(json!({
        "name": "f", "definition": spec, "revision": 1, "modified": 1.5, "code_len": 2,
        "workers": 0, "waiting": 0, "failed_events": 0, "problem": null, "urls": {},
    }));
    let live = allotment_stacks::engine::Observed::function(&view.unwrap());
    assert_eq!((live.spec, live.owner.as_deref()), (spec, Some("site")));
    let error = read(&template("text"), &[]).unwrap_err();
    assert!(
        error.contains("the tag allot:workers is malformed"),
        "{error}"
    );
}

#[test]
fn all_problems_are_listed_at_once_with_their_lines() {
    assert_rejected(
        "Parameters:
  Size: {Type: Number}
Resources:
  Table: {Type: AWS::DynamoDB::Table}
  Server: {Type: AWS::EC2::Instance}
  Api: {Type: AWS::Serverless::Api, Properties: {Auth: {ApiKeyRequired: true}}}
  A: {Type: Allot::App, Properties: {cmd: !Ref B}}
  B: {Type: Allot::App, DependsOn: A, Properties: {cmd: !Ref Nothing}}
  C: {Type: Allot::Job, Properties: {command: !Ref Table, cpu: 1}}
",
        &[
            "line 2: Size: this input has no default",
            "line 4: Table: AWS::DynamoDB::Table is not supported",
            "line 5: Server: AWS::EC2::Instance is not supported",
            "line 6: Api: Auth is not supported",
            "line 7: A: dependency cycle: A -> B -> A",
            "line 8: B: unknown reference \"Nothing\"",
            "line 9: C: cpu is unknown",
        ],
    );
}

#[test]
fn ansible_is_rejected_with_an_explanation() {
    assert_rejected(
        &format!(
            "{TOSCA}  vm:\n   type: tosca.nodes.indigo.Compute\n   interfaces: {{Standard: {{create: site.yml}}}}"
        ),
        &[
            "line 4: vm: a virtual machine",
            "line 6: vm: interfaces is not supported: Allotment runs containers",
        ],
    );
}

#[test]
fn runaway_aliases_references_and_nesting_hit_a_limit() {
    let aliases: String = (1..60)
        .map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1))
        .collect();
    let job = |n, command: &str| {
        format!("  j{n}: {{type: allot.nodes.Job, properties: {{command: {command}}}}}\n")
    };
    let doubling: String = (1..30)
        .map(|n| {
            job(
                n,
                &format!(
                    "{{concat: [{0}, {0}]}}",
                    format_args!("{{get_property: [j{}, command]}}", n - 1)
                ),
            )
        })
        .collect();
    for (text, cause) in [
        (format!("a0: &a0 x\n{aliases}"), "aliases expanded"),
        ("Resources: &a [*a]".to_owned(), "alias"),
        (
            format!("{}{}", "[".repeat(100), "]".repeat(100)),
            "nested more than",
        ),
        (
            format!("{TOSCA}{}{doubling}", job(0, &"x".repeat(10_000))),
            "expand to more than",
        ),
        (
            format!("{TOSCA}{}", job(0, "{get_property: [SELF, command]}")),
            "reference cycle",
        ),
        (
            format!("{TOSCA}{}", job(0, "⟦secret:password.1⟧")),
            "is reserved",
        ),
    ] {
        let error = read(&text, &[]).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn neither_a_secret_nor_what_is_made_of_it_is_in_the_stack() {
    let text = "Parameters: {Key: {Type: String, NoEcho: true, MinLength: 8}}
Resources:
  A: {Type: Allot::App, Properties: {cmd: !Sub 'a ${Key}', env: {A: !Ref Key, B: {Fn::Base64: !Ref Key}, C: !Select [0, !Split [-, !Ref Key]]}}}
Outputs: {Key: {Value: !Ref Key}}";
    let all = format!(
        "{:?} {}",
        read(text, &[("Key", "sesame-open")]).unwrap(),
        read(text, &[("Key", "sesame")]).unwrap_err()
    );
    assert!(
        !all.contains("sesame") && !all.contains("c2VzYW1l"),
        "{all}"
    );
}

#[test]
fn values_take_the_type_of_their_field() {
    let app = only(
        "Resources: {A: {Type: Allot::App, Properties: {cmd: ls, requirePorts: yes, env: {V: 16.10, D: 2026-01-01, N: no}}}}",
    );
    assert_eq!(
        app["env"],
        json!({"V": "16.10", "D": "2026-01-01", "N": "no"})
    );
    assert_eq!(app["requirePorts"], true);
    let pool = only(
        "Resources: {A: {Type: Allot::Pool, Properties: {resources: 'cpus:1;mem:1g', max: '3', overflow: yes}}}",
    );
    assert_eq!((&pool["max"], &pool["overflow"]), (&json!(3), &json!(true)));
}

#[test]
fn an_indigo_app_is_bridged_unless_it_has_gpus() {
    let app = |gpus: f64| {
        only(
            &(TOSCA.to_owned()
                + &container(
                    0,
                    "Marathon",
                    "",
                    &format!(
                        "num_gpus: {gpus}, mem_size: 2 GB, volumes: ['/data:rw'], publish_ports: [{{source: 80, target: 8081}}]"
                    ),
                )),
        )
    };
    let (plain, with_gpu) = (app(0.0), app(1.0));
    assert_eq!(plain["mem"], 1908);
    assert_eq!(plain["container"]["volumes"][0]["containerPath"], "/data");
    assert_eq!(plain["labels"]["ALLOT_PUBLISH"], "8081:80/tcp");
    assert_eq!(plain["networks"][0]["mode"], "container/bridge");
    assert_eq!(with_gpu["portDefinitions"][0]["port"], 8081);
    assert!(with_gpu["networks"].is_null());
    assert_eq!(with_gpu["gpus"].to_string(), "1");
    assert_eq!(app(0.25)["gpus"], 0.25);
}

#[test]
fn no_port_is_published_twice() {
    let apps = |n, port: &str| {
        TOSCA.to_owned()
            + &(0..n)
                .map(|n| container(n, "Marathon", "", &format!("publish_ports: [{port}]")))
                .collect::<String>()
    };
    assert_eq!(
        read(&apps(400, "source: 80"), &[])
            .unwrap()
            .stack
            .resources
            .len(),
        400
    );
    assert_rejected(
        &apps(2, "{source: 80, target: 81}"),
        &["line 12: app1: app0 also has the port 81/tcp"],
    );
}

#[test]
fn a_chronos_job_runs_once_or_on_its_schedule() {
    let job = |repeats| {
        TOSCA.to_owned()
            + &container(
                0,
                "Chronos",
                &format!("command: a, schedule: {repeats}/2015-01-01T00:00:00Z/PT1M"),
                "",
            )
    };
    assert!(
        read(&job("R0"), &[])
            .unwrap()
            .findings
            .iter()
            .any(|it| (it.line, it.severity) == (6, Severity::NoEffect))
    );
    let repeating = read(&job("R"), &[]).unwrap().stack.resources.remove(0);
    assert_eq!(
        repeating.kind,
        allotment_stacks::StackResourceKind::Schedule
    );
    assert_eq!(repeating.spec["schedule"], "R/2015-01-01T00:00:00Z/PT1M");
    assert_rejected(&job("Rx"), &["line 6: app0: schedule: "]);
}

#[test]
fn running_the_code_does_not_change_its_archive() {
    use std::os::unix::fs::MetadataExt as _;
    let directory = tempfile::tempdir().unwrap();
    let (root, parts) = (
        directory.path(),
        [code::CodePart::Path(directory.path().into())],
    );
    std::fs::write(root.join("a.py"), "").unwrap();
    let (first, time) = (
        code::pack(&parts).unwrap(),
        root.join("a.py").metadata().unwrap().mtime().to_le_bytes(),
    );
    std::fs::create_dir(root.join("__pycache__")).unwrap();
    std::fs::write(
        root.join("__pycache__/a.cpython-311.pyc"),
        [&[0; 8], &time[..4], &[0; 4]].concat(),
    )
    .unwrap();
    assert_eq!(code::pack(&parts).unwrap(), first);
}

#[test]
fn cloudformation_reads_yaml_1_1() {
    let command = |default: &str| {
        only(&format!(
            "Parameters: {{Flag: {{Type: String, Default: {default}}}}}
Conditions: {{IsOn: !Equals [!Ref Flag, 'true']}}
Resources: {{A: {{Type: Allot::App, Properties: {{cmd: !If [IsOn, first, second]}}}}}}"
        ))["cmd"]
            .clone()
    };
    for default in ["true", "True", "TRUE", "yes", "On"] {
        assert_eq!(command(default), "first", "{default}");
    }
    for default in ["'True'", "'yes'", "no", "False"] {
        assert_eq!(command(default), "second", "{default}");
    }
}
