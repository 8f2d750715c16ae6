//! An agent that an operator has marked as gone.

use std::fs;

use allotment_agent::AgentRunError;
use allotment_proto::convert::{resources_from_wire, resources_to_wire};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_types::{Resources, Role};

use crate::support::agent_api::line;
use crate::support::executor::{custom, hosted};
use crate::support::{AgentTestCluster, TestIsolation, config, marked_processes, shell, until};

#[tokio::test(flavor = "multi_thread")]
async fn it_kills_its_tasks_and_returns_as_a_new_agent_with_its_volumes() {
    let mut c = AgentTestCluster::with(TestIsolation::Plain, |config| {
        config.tasks_outlive_agent = true
    })
    .await;
    let disk: Resources = "disk:64".parse().unwrap();
    let volume = disk
        .reserved(&Role::parse("web").unwrap(), None)
        .as_volume("v", "data", None);
    let declared = resources_from_wire(&c.registered.agent.resources).unwrap();
    let total = declared.minus(&disk).plus(&volume);
    let apply = allot::ApplyResources {
        total: resources_to_wire(&total, None),
    };
    c.master
        .send(MasterMessageKind::ApplyResources(apply))
        .await;
    let mut executor = custom("e", "cpus:0.1");
    executor.command = Some(line("exec sleep 1000"));
    let tasks = vec![
        hosted("queued", "cpus:1", &executor),
        shell("t", "exec sleep 1000"),
    ];
    c.master.acknowledges = false;
    c.master.launch(tasks).await;
    c.master.running("t").await;
    let mark = format!("MESOS_SANDBOX={}", c.work_dir().display());
    until("both run", || marked_processes(&mark).len() == 2).await;
    let kept = c.work_dir().join("volumes/roles/web/v/kept");
    fs::write(&kept, "data").unwrap();

    let rejected = allot::Rejected {
        message: "it was marked as gone".to_owned(),
        leave: Some(true),
    };
    c.master.send(MasterMessageKind::Rejected(rejected)).await;
    let error = c.agent.wait().await;
    assert!(
        matches!(&error, AgentRunError::Removed(why) if why.contains("as gone")),
        "{error}"
    );
    assert_eq!(marked_processes(&mark), [0; 0]);
    let again = config(TestIsolation::Plain, &c.master.url, c.work_dir());
    c.agent.stop().await;

    let agent = allotment_agent::start(again).await.unwrap();
    let registered = c.master.registration().await;
    assert_eq!(registered.agent.id, None);
    assert!(
        registered.tasks.is_empty() && registered.executors.is_empty(),
        "{registered:?}"
    );
    assert_eq!(
        resources_from_wire(&registered.agent.resources).unwrap(),
        total
    );
    assert_eq!(fs::read_to_string(kept).unwrap(), "data");
    agent.stop().await;
}
