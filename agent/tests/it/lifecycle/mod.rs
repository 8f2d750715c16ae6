//! Tasks with a `Lifecycle`: `order`, `restarts` and `probes` on virtual time, and `processes` in
//! real containers.

mod control;
mod group;
mod options;
mod order;
mod probes;
mod processes;
mod restarts;

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::{json, mesos};
use serde_json::Value;

fn with_lifecycle(mut task: mesos::TaskInfo, lifecycle: &Value) -> mesos::TaskInfo {
    let lifecycle: allot::Lifecycle = json::decode(lifecycle.to_string().as_bytes()).unwrap();
    task.container.get_or_insert_default().lifecycle = Some(Box::new(lifecycle));
    task
}

/// The launch of a group of the default executor `pod`.
fn group_launch(
    framework: mesos::FrameworkId,
    network: Option<&str>,
    tasks: Vec<mesos::TaskInfo>,
) -> MasterMessageKind {
    let executor = Box::new(mesos::ExecutorInfo {
        r#type: Some(mesos::executor_info::Type::Default.into()),
        executor_id: mesos::ExecutorId {
            value: "pod".to_owned(),
        },
        container: network.map(|name| mesos::ContainerInfo {
            r#type: mesos::container_info::Type::Mesos.into(),
            network_infos: vec![mesos::NetworkInfo {
                name: Some(name.to_owned()),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    });
    let in_group = |task| mesos::TaskInfo {
        executor: Some(executor.clone()),
        ..task
    };
    MasterMessageKind::Launch(allot::Launch {
        framework: mesos::FrameworkInfo {
            id: Some(framework),
            ..Default::default()
        },
        tasks: tasks.into_iter().map(in_group).collect(),
        group_executor: Some(executor),
        ..Default::default()
    })
}

fn lifecycle(status: &mesos::TaskStatus) -> &allot::LifecycleStatus {
    status.lifecycle.as_deref().unwrap()
}

fn address(status: &mesos::TaskStatus) -> Option<&str> {
    let network = status.container_status.as_ref()?.network_infos.first()?;
    Some(network.ip_addresses.first()?.ip_address())
}
