//! What Heat's types become. `cli/tests/stacks/test_heat.py` compares the language with Heat's engine.

use serde_json::json;

use crate::read;
use crate::templates::{assert_rejected, only};

const HOT: &str = "heat_template_version: 2018-08-31\nresources:\n";

#[test]
fn servers_networks_and_volumes_are_rejected_together() {
    let text = format!(
        "{HOT}  vm: {{type: OS::Nova::Server}}
  net: {{type: OS::Neutron::Net}}
  disk: {{type: OS::Cinder::Volume}}
  many: {{type: OS::Heat::ResourceGroup, properties: {{count: 50, resource_def: {{type: OS::Nova::Server}}}}}}
  address: {{type: OS::Heat::Value, properties: {{value: {{get_attr: [vm, first_address]}}}}}}"
    );
    assert_rejected(
        &text,
        &[
            "line 3: vm: OS::Nova::Server is not supported",
            "line 4: net: OS::Neutron::Net is not supported",
            "line 5: disk: OS::Cinder::Volume is not supported",
            "line 6: many: OS::Nova::Server is not supported",
        ],
    );
    let error = read(&text, &[]).unwrap_err();
    assert!(error.lines().all(|it| it.contains("Allot::Pool")));
}

#[test]
fn a_container_becomes_an_app() {
    let app = only(&format!(
        "{HOT}  db:
    type: OS::Zun::Container
    properties:
      image: redis
      command: redis-server --save '60 1'
      environment: {{DEBUG: yes, N: 1}}
      memory: 64
      restart_policy: on-failure:3
      mounts: [{{volume_size: 2, mount_path: /data}}]"
    ));
    assert_eq!(app["args"], json!(["redis-server", "--save", "60 1"]));
    assert_eq!(app["env"], json!({"DEBUG": "True", "N": "1"}));
    assert_eq!(app["labels"]["ALLOT_RESTART_ATTEMPTS"], "3");
    assert_eq!(app["container"]["volumes"][0]["persistent"]["size"], 2048);
    assert_eq!(app["container"]["volumes"][1]["containerPath"], "/data");
    assert_eq!(app["mem"].as_f64(), Some(64.0));
}

#[test]
fn a_group_makes_one_of_our_resources_for_each_index() {
    let text = format!(
        "{HOT}  g:
    type: OS::Heat::ResourceGroup
    properties:
      count: 2
      removal_policies: [resource_list: ['0']]
      resource_def: {{type: Allot::App, properties: {{cmd: echo %index%}}}}"
    );
    let resources = read(&text, &[]).unwrap().stack.resources;
    let commands = Vec::from_iter(resources.iter().map(|it| &it.spec["cmd"]));
    assert_eq!(commands, ["echo 1", "echo 2"]);
}

#[test]
fn a_template_that_grows_without_bound_is_rejected() {
    let group = |inner: &str| {
        format!(
            "{{type: OS::Heat::ResourceGroup, properties: {{count: 4000000000, resource_def: {inner}}}}}"
        )
    };
    let groups = group(&group("{type: OS::Heat::None}"));
    let doubling = (1..60).map(|n| {
        let earlier = format!("{{get_attr: [v{}, value]}}", n - 1);
        format!(
            "  v{n}: {{type: OS::Heat::Value, properties: {{value: [{earlier}, {earlier}]}}}}\n"
        )
    });
    let first = "  v0: {type: OS::Heat::Value, properties: {value: a}}\n";
    for resources in [
        format!("  g: {groups}"),
        first.to_owned() + &doubling.collect::<String>(),
    ] {
        let error = read(&format!("{HOT}{resources}"), &[]).unwrap_err();
        assert!(error.lines().count() < 100, "{error:.500}");
    }
}

#[test]
fn yaql_reads_a_secret_and_keeps_its_result_secret() {
    let text = "heat_template_version: rocky
parameters: {key: {type: string, hidden: true, default: 'ses\"ame'}}
resources:
  a:
    type: Allot::App
    properties:
      cmd: 'true'
      env: {KEY: {yaql: {expression: $.data.toUpper(), data: {get_param: key}}}}";
    let template = read(text, &[]).unwrap();
    let spec = template.stack.resources[0].spec.to_string();
    assert!(spec.contains("derived") && !spec.contains("AME"), "{spec}");
}
