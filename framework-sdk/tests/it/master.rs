//! The SDK against the real master over TCP. The agent is a scripted gRPC client that registers and
//! sends what the test specifies, because these tests do not concern real processes.

use crate::scripted::{ScriptedAgent, master};
use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::{
    Command, Config, Event, Expected, Scheduler, Store, StoreError, StoreOp, SubscriptionEnd, Task,
};
use allotment_proto::internal::allot::master_message;
use allotment_types::FrameworkId;

fn port(master: &allotment_master::RunningMaster) -> u16 {
    let (_, port) = master.url().rsplit_once(':').unwrap();
    port.parse().unwrap()
}

fn config(master: &allotment_master::RunningMaster, id: Option<FrameworkId>) -> Config {
    Config {
        framework_id: id,
        failover_timeout: std::time::Duration::from_secs(60),
        ..Config::new(master.url(), "tested")
    }
}

async fn subscribed(scheduler: &mut Scheduler) -> FrameworkId {
    loop {
        match scheduler.next().await {
            Some(Event::Subscribed { framework }) => return framework,
            Some(Event::Disconnected { .. }) => {}
            other => panic!("not subscribed but {other:?}"),
        }
    }
}

fn task(id: &str) -> Task {
    Task::new(
        id.parse().unwrap(),
        "cpus:1; mem:64".parse().unwrap(),
        Command::Shell("true".to_owned()),
    )
}

#[tokio::test]
async fn a_task_goes_from_offer_to_acknowledged_end() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let mut agent = ScriptedAgent::register(&master, "cpus:4; mem:1024").await;
    let mut scheduler = Scheduler::connect(config(&master, None)).unwrap();
    let framework = subscribed(&mut scheduler).await;
    let Some(Event::Offers(mut offers)) = scheduler.next().await else {
        panic!("no offer");
    };
    let offer = offers.remove(0);
    assert_eq!(offer.resources, "cpus:4; mem:1024".parse().unwrap());
    assert_eq!(offer.agent_url, "http://127.0.0.1:5051");
    scheduler
        .call(offer.accept(vec![task("t1")]))
        .await
        .unwrap();
    let launch = agent.launched().await;
    assert_eq!(launch.tasks[0].task_id.value, "t1");
    for (state, uuid) in [(TaskState::TaskRunning, 1), (TaskState::TaskFinished, 2)] {
        agent.updates(&framework, "t1", state, uuid).await;
        let update = loop {
            match scheduler.next().await {
                Some(Event::Update(update)) => break update,
                Some(Event::Offers(_)) => {}
                other => panic!("no update but {other:?}"),
            }
        };
        assert_eq!(update.state, state);
        scheduler
            .call(update.acknowledgement().unwrap())
            .await
            .unwrap();
        match agent.receive().await {
            master_message::Message::Acknowledge(ack) => assert_eq!(ack.uuid, vec![uuid; 16]),
            other => panic!("no acknowledgement but {other:?}"),
        }
    }
    scheduler.teardown().await;
    master.stop().await;
}

#[tokio::test]
async fn a_launch_on_a_stale_offer_is_reported_as_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let agent = ScriptedAgent::register(&master, "cpus:4; mem:1024").await;
    let mut scheduler = Scheduler::connect(config(&master, None)).unwrap();
    subscribed(&mut scheduler).await;
    let Some(Event::Offers(mut offers)) = scheduler.next().await else {
        panic!("no offer");
    };
    // The agent disconnects while the offer is in flight.
    drop(agent);
    let offer = offers.remove(0);
    scheduler
        .call(offer.accept(vec![task("t1")]))
        .await
        .unwrap();
    loop {
        match scheduler.next().await {
            Some(Event::Update(update)) => {
                assert!(update.is_terminal(), "{update:?}");
                break;
            }
            Some(
                Event::Rescinded(_)
                | Event::Offers(_)
                | Event::AgentLost(_)
                | Event::Executor { .. },
            ) => {}
            other => panic!("no update but {other:?}"),
        }
    }
    master.stop().await;
}

#[tokio::test]
async fn the_id_and_the_subscription_survive_a_restart_of_the_master() {
    let directory = tempfile::tempdir().unwrap();
    let first = master(directory.path(), 0).await;
    let port = port(&first);
    let mut scheduler = Scheduler::connect(config(&first, None)).unwrap();
    let id = subscribed(&mut scheduler).await;
    first.stop().await;
    let second = master(directory.path(), port).await;
    assert_eq!(subscribed(&mut scheduler).await, id);
    second.stop().await;
}

#[tokio::test]
async fn a_framework_that_resubscribes_with_its_id_replaces_the_old_instance() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let mut old = Scheduler::connect(config(&master, None)).unwrap();
    let id = subscribed(&mut old).await;
    let mut new = Scheduler::connect(config(&master, Some(id.clone()))).unwrap();
    assert_eq!(subscribed(&mut new).await, id);
    let ending = old.next().await.and_then(|event| event.ending());
    assert_eq!(ending, Some(SubscriptionEnd::FailedOver));
    assert_eq!(old.next().await, None);
    master.stop().await;
}

#[tokio::test]
async fn the_id_of_a_torn_down_framework_is_invalid() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let mut scheduler = Scheduler::connect(config(&master, None)).unwrap();
    let id = subscribed(&mut scheduler).await;
    scheduler.teardown().await;
    let mut again = Scheduler::connect(config(&master, Some(id))).unwrap();
    let ending = again.next().await.and_then(|event| event.ending());
    assert_eq!(ending, Some(SubscriptionEnd::Removed));
    assert_eq!(again.next().await, None);
    master.stop().await;
}

#[tokio::test]
async fn the_store_persists_commits_and_reports_conflicts() {
    let directory = tempfile::tempdir().unwrap();
    let first = master(directory.path(), 0).await;
    let port = port(&first);
    let store = Store::new(&[first.url().to_owned()], "tested").unwrap();
    let create = StoreOp::put("a/1", "x").expecting(Expected::Absent);
    let ops = [create.clone(), StoreOp::put("b/1", "y")];
    let version = store.commit(&ops).await.unwrap();
    assert_eq!(
        store.commit(&[create]).await,
        Err(StoreError::Conflict {
            key: "a/1".to_owned(),
            expected: 0,
            found: version,
        })
    );
    let huge = StoreOp::put("c", vec![0; 2 << 20]);
    assert!(matches!(
        store.commit(&[huge]).await,
        Err(StoreError::TooLarge(_))
    ));
    let twice = [StoreOp::put("a/1", "draft"), StoreOp::put("a/1", "x")];
    let version = store.commit(&twice).await.unwrap();
    first.stop().await;
    let unreachable = store.list("").await.unwrap_err();
    assert!(unreachable.is_temporary(), "{unreachable}");
    let second = master(directory.path(), port).await;
    let entries = store.list("a/").await.unwrap();
    assert_eq!(entries.len(), 1);
    assert_eq!((&*entries[0].key, &*entries[0].value), ("a/1", &b"x"[..]));
    assert_eq!(entries[0].version, version);
    second.stop().await;
}
