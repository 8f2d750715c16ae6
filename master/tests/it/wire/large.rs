//! Calls and registrations of tens of megabytes.

use allotment_proto::convert;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::{Call, call};

use super::{RawAgentStream, agent, channel, config, framework, registration, tasks};
use allotment_master::start;

/// A task on an agent, with `len` bytes of environment.
fn task(id: usize, agent: &str, len: usize) -> mesos::TaskInfo {
    let variable = mesos::environment::Variable {
        name: "LARGE".to_owned(),
        value: Some("x".repeat(len)),
        ..Default::default()
    };
    mesos::TaskInfo {
        name: id.to_string(),
        task_id: mesos::TaskId {
            value: format!("t{id}"),
        },
        agent_id: mesos::AgentId {
            value: agent.to_owned(),
        },
        resources: convert::resources_to_wire(&"cpus:0.01; mem:1".parse().unwrap(), None),
        command: Some(mesos::CommandInfo {
            value: Some("true".to_owned()),
            environment: Some(mesos::Environment {
                variables: vec![variable],
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

async fn receive_launches(agent: &mut RawAgentStream, mut n_tasks: usize) {
    while n_tasks > 0 {
        match agent.receive_message().await {
            Message::Launch(launch) => n_tasks -= launch.tasks.len(),
            Message::Ping(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn hundreds_of_large_tasks_start_at_once_and_survive_their_agents_return() {
    let directory = tempfile::tempdir().unwrap();
    let master = start(config(directory.path())).await.unwrap();
    let channel = channel(master.url()).await;
    let (mut first, agent_id) = agent(&channel, registration()).await;
    let (mut fw, fw_id) = framework(&channel, None).await;
    let offer = fw.offer().await;
    let large: Vec<_> = (0..300).map(|id| task(id, &agent_id, 100_000)).collect();
    let launch = Operation {
        r#type: Some(operation::Type::Launch.into()),
        launch: Some(operation::Launch {
            task_infos: large.clone(),
        }),
        ..Default::default()
    };
    fw.send(Call {
        r#type: Some(call::Type::Accept.into()),
        accept: Some(call::Accept {
            offer_ids: vec![offer.id],
            operations: vec![launch],
            filters: None,
        }),
        ..Default::default()
    })
    .await;
    receive_launches(&mut first, large.len()).await;
    // An agent of an earlier version sends the full descriptions of its tasks.
    let framework_id = mesos::FrameworkId { value: fw_id };
    let records = large.into_iter().map(|task| allot::TaskRecord {
        framework_id: framework_id.clone(),
        task,
        state: TaskState::TaskRunning.into(),
        details: None,
    });
    let mut again = registration();
    again.agent.id = Some(mesos::AgentId { value: agent_id });
    again.tasks = records.collect();
    again.frameworks = vec![mesos::FrameworkInfo {
        user: "nobody".to_owned(),
        name: "web".to_owned(),
        id: Some(framework_id),
        ..Default::default()
    }];
    let _back = agent(&channel, again).await;
    let known = tasks(&channel, false).await;
    assert_eq!(known.len(), 300);
    assert!(known.iter().all(|(_, state)| state == "TASK_RUNNING"));
    master.stop().await;
}
