//! The harness' errors for frameworks that a cluster would reject, or that would starve it.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use allotment_framework_sdk::testing::Harness;
use allotment_framework_sdk::{Call, Command, Event, Executor, Offer, Task, Timestamp, Update};

fn task(id: &str, resources: &str, command: Command) -> Task {
    Task::new(id.parse().unwrap(), resources.parse().unwrap(), command)
}

fn sleep(id: &str) -> Task {
    task(id, "cpus:1", Command::Shell("sleep 9".to_owned()))
}

/// A framework that answers each offer as the test specifies, and acknowledges nothing.
fn offered(
    mut answer: impl FnMut(Offer) -> Option<Call>,
) -> Harness<impl FnMut(Timestamp, Event) -> Vec<Call>> {
    let mut cluster = Harness::new(move |_now, event| match event {
        Event::Offers(offers) => offers.into_iter().filter_map(&mut answer).collect(),
        _ => Vec::new(),
    });
    cluster.agent("a1", "cpus:4; mem:64");
    cluster.agent("a2", "cpus:2; mem:64");
    cluster.subscribed();
    cluster
}

fn launches(task: Task) {
    let mut waiting = vec![task];
    offered(|offer| Some(offer.accept(std::mem::take(&mut waiting)))).offer();
}

#[test]
fn offers_and_demand_may_be_in_any_role() {
    let mut cluster = Harness::new(|_, event| match event {
        Event::Offers(offers) => {
            let answer = |offer: allotment_framework_sdk::Offer| {
                let (role, tasks) = (offer.role.clone(), Some(Vec::new()));
                assert_eq!(role.as_str(), "web");
                [Call::Pending { role, tasks }, offer.accept(Vec::new())]
            };
            offers.into_iter().flat_map(answer).collect()
        }
        _ => Vec::new(),
    })
    .in_role("web");
    cluster.agent("a1", "cpus:4; mem:1024");
    cluster.offer();
    assert_eq!(cluster.pending(), Some(&[][..]));
}

#[test]
#[should_panic(
    expected = "never answered offer O2 (cpus:2; mem:64 on agent a2; total unanswered: 1)"
)]
fn the_offer_that_was_forgotten_is_named() {
    offered(|offer| (offer.agent.as_str() == "a1").then(|| offer.accept(Vec::new()))).offer();
}

#[test]
fn a_test_that_takes_its_offers_back_may_end_with_them() {
    let mut cluster = offered(|_| None);
    cluster.offer();
    assert_eq!(cluster.held_offers(), 2);
    cluster.rescind();
}

#[test]
#[should_panic(expected = "task t cannot be launched: it requests no resources")]
fn a_task_without_resources_is_refused() {
    launches(task("t", "", Command::Shell("true".to_owned())));
}

#[test]
#[should_panic(expected = "task t cannot be launched: it has no command")]
fn a_task_without_a_command_is_refused() {
    launches(task("t", "cpus:1", Command::Shell(String::new())));
}

#[test]
#[should_panic(expected = "the default executor, which runs only task groups")]
fn the_default_executor_runs_groups_alone() {
    let executor = Box::new(Executor::default_one("e".parse().unwrap()));
    let data = "7".into();
    launches(task("t", "cpus:1", Command::InExecutor { executor, data }));
}

#[test]
#[should_panic(expected = "whose last update is not acknowledged yet")]
fn an_id_is_not_free_before_its_end_is_acknowledged() {
    let mut cluster = offered(|offer| {
        let fits = offer.agent.as_str() == "a1";
        Some(offer.accept(if fits { vec![sleep("t")] } else { Vec::new() }))
    });
    cluster.offer();
    cluster.finished("t");
    cluster.offer();
}

#[test]
fn an_executor_holds_its_own_resources_until_it_exits() {
    let program = Command::Shell("./serve".to_owned());
    let executor = Executor::custom("e".parse().unwrap(), "cpus:2".parse().unwrap(), program);
    let free: Rc<RefCell<Vec<String>>> = Rc::default();
    let (seen, mut begun) = (free.clone(), false);
    let mut cluster = offered(move |offer| {
        if offer.agent.as_str() != "a1" {
            return Some(offer.accept(Vec::new()));
        }
        seen.borrow_mut().push(offer.resources.to_string());
        let hosted = Command::InExecutor {
            executor: Box::new(executor.clone()),
            data: "7".into(),
        };
        let first = !std::mem::replace(&mut begun, true);
        let tasks = first.then(|| task("t", "cpus:1", hosted));
        Some(offer.accept(Vec::from_iter(tasks)))
    });
    cluster.offer();
    cluster.offer();
    cluster.finished("t");
    cluster.offer();
    cluster.perform(vec![Call::ShutdownExecutor {
        agent: "a1".parse().unwrap(),
        executor: "e".parse().unwrap(),
    }]);
    cluster.offer();
    assert_eq!(
        *free.borrow(),
        [
            "cpus:4; mem:64",
            "cpus:1; mem:64",
            "cpus:2; mem:64",
            "cpus:4; mem:64"
        ]
    );
}

#[test]
fn updates_that_are_not_acknowledged_come_again() {
    let received: Rc<RefCell<Vec<Update>>> = Rc::default();
    let (log, mut launched) = (received.clone(), false);
    let mut cluster = Harness::new(move |_now, event| match event {
        Event::Offers(offers) => {
            let mut tasks = if launched {
                Vec::new()
            } else {
                vec![sleep("t")]
            };
            launched = true;
            let answers = offers.into_iter();
            answers
                .map(|o| o.accept(std::mem::take(&mut tasks)))
                .collect()
        }
        Event::Update(update) => {
            log.borrow_mut().push(update);
            Vec::new()
        }
        _ => Vec::new(),
    });
    cluster.agent("a1", "cpus:1");
    cluster.subscribed();
    cluster.offer();
    cluster.running("t");
    cluster.advance(Duration::from_secs(9));
    assert_eq!(received.borrow().len(), 1);
    cluster.advance(Duration::from_secs(1));
    assert_eq!(received.borrow().len(), 2);
    cluster.disconnected();
    cluster.subscribed();
    assert_eq!(received.borrow().len(), 3);
    // Each delivery may be acknowledged. The retries stop after the first acknowledgement.
    for update in received.take() {
        cluster.perform(Vec::from_iter(update.acknowledgement()));
    }
    cluster.advance(Duration::from_secs(3600));
    assert!(received.borrow().is_empty() && cluster.unacknowledged().is_empty());
}
