//! Containers and their resource usage.

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos;
use serde_json::{Value, json};

use super::each;
use crate::support::agent_api::{ask, get, launch_alone, line, read, read_until, running};
use crate::support::executor::default_one;
use crate::support::{AgentTestCluster, FRAMEWORK, TestIsolation, framework_id, modes, shell};

#[tokio::test(flavor = "multi_thread")]
async fn statistics_show_what_a_task_uses() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        let url = &c.agent.url().to_owned();
        let work = "big=$(head -c 8000000 /dev/zero | tr '\\0' x); while :; do :; done";
        let mut busy = shell("busy", work);
        busy.limits
            .insert("mem".to_owned(), mesos::value::Scalar { value: 128.0 });
        c.master.launch(vec![busy]).await;
        let status = c.master.running("busy").await.container_status.unwrap();
        let has_worked = |found: &Value| {
            let used = &found["containers"][0]["resource_statistics"];
            used["cpus_user_time_secs"].as_f64() > Some(0.1)
                && used["mem_rss_bytes"].as_u64() > Some(8_000_000)
                && used["processes"] == 1
        };
        let found = read_until(url, json!({"type": "GET_CONTAINERS"}), has_worked).await;
        let id = status.container_id.unwrap().value;
        assert_eq!(each(&found["containers"], "/container_id/value"), id);

        let monitored = &get(url, "/monitor/statistics.json").await[0];
        assert_eq!(monitored["framework_id"], FRAMEWORK);
        assert_eq!(
            (&monitored["executor_id"], &monitored["source"]),
            (&json!("busy"), &json!("busy"))
        );
        let used = &monitored["statistics"];
        assert_eq!(used["cpus_limit"], 0.1);
        assert_eq!(used["mem_soft_limit_bytes"], 64 << 20);
        assert_eq!(used["mem_limit_bytes"], 128 << 20);
        assert_eq!(
            used["mem_total_bytes"].is_u64(),
            mode == TestIsolation::Isolated,
            "{used}"
        );

        let listed = get(url, &format!("/containers?container_id={id}")).await;
        let address = "/status/network_infos/0/ip_addresses/0/ip_address";
        assert_eq!(each(&listed, address), "127.0.0.1");
        assert_eq!(get(url, "/containers?container_id=other").await, json!([]));
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_containers_are_listed_on_request_and_a_group_is_their_sum() {
    let (mut c, helper) = running(TestIsolation::Plain).await;
    let url = &c.agent.url().to_owned();
    assert_eq!(
        ask(url, &launch_alone(&helper, line("exec sleep 1000")))
            .await
            .0,
        200
    );
    let pod = default_one("pod", "cpus:1;mem:32");
    let member = |id| mesos::TaskInfo {
        executor: Some(Box::new(pod.clone())),
        ..shell(
            id,
            "test $MESOS_CONTAINER_IP = 127.0.0.1 && exec sleep 1000",
        )
    };
    let launch = allot::Launch {
        framework: mesos::FrameworkInfo {
            id: Some(framework_id()),
            ..Default::default()
        },
        tasks: vec![member("a"), member("b")],
        group_executor: Some(Box::new(pod.clone())),
        ..Default::default()
    };
    c.master.send(MasterMessageKind::Launch(launch)).await;
    c.master.running("a").await;
    c.master.running("b").await;

    let top = get(url, "/monitor/statistics").await;
    assert_eq!(each(&top, "/executor_id"), "pod t");
    assert_eq!(top[0]["statistics"]["processes"], 2);
    assert_eq!(
        top[0]["statistics"]["mem_limit_bytes"],
        (32 + 64 + 64) << 20
    );
    let call = json!({"type": "GET_CONTAINERS", "get_containers": {"show_nested": true}});
    let all = &read(url, call).await["containers"];
    assert_eq!(each(all, "/executor_id/value"), "pod pod pod t t");
    let nested = &all[4];
    assert_eq!(nested["container_id"]["value"], helper.value);
    assert_eq!(
        nested["container_id"]["parent"]["value"],
        helper.parent.unwrap().value
    );
    assert_eq!(nested["resource_statistics"]["processes"], 1);
    c.agent.stop().await;
}
