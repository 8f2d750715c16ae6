//! The inputs that the runtime adds to the master's events.

use std::cell::RefCell;

use allotment_framework_sdk::runtime::{Action, Input, InputOf};
use allotment_framework_sdk::{Config, Event, ExecutorData};
use allotment_test_cluster::{
    Actions, CompetingLoad, FrameworkCrashPoint, FrameworkHandle, KeyValueStore, LoadCore,
    TestAgentSpec, TestCluster, TestEdge, TestEdgeContext,
};

use crate::secs;

thread_local! {
    static INPUTS: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

struct InputRecorder(Actions<LoadCore>);

impl TestEdge for InputRecorder {
    type Framework = LoadCore;

    fn start(&mut self, context: &mut TestEdgeContext<'_, LoadCore>) -> CompetingLoad {
        self.0.start(context)
    }

    fn perform(&mut self, action: Action<()>, context: &mut TestEdgeContext<'_, LoadCore>) {
        self.0.perform(action, context);
    }

    fn annotate(input: &InputOf<LoadCore>, _: &ExecutorData) -> Vec<()> {
        let name = match input {
            Input::Plan(_) => Some("plan"),
            Input::Event(Event::Subscribed { .. }) => Some("subscribed"),
            Input::Event(Event::Offers(_)) => Some("offers"),
            Input::Suspects(agents) if !agents.is_empty() => Some("suspects"),
            Input::Removed(_) => Some("removed"),
            _ => None,
        };
        INPUTS.with_borrow_mut(|inputs| inputs.extend(name));
        Vec::new()
    }
}

fn start() -> (TestCluster, FrameworkHandle<InputRecorder>) {
    let mut cluster = TestCluster::new(1);
    cluster.add_agent(TestAgentSpec::new("a1", "cpus:4;mem:4096"));
    let recorder = InputRecorder(Actions::new(CompetingLoad::new("*", "cpus:1;mem:64", 1)));
    let config = Config::new("127.0.0.1:5050", "recorder");
    let framework = cluster.add_framework_with(config, recorder, KeyValueStore::replicated());
    cluster.run_for(secs(1));
    (cluster, framework)
}

#[test]
fn the_plan_precedes_subscriptions_and_offers_and_a_silent_agent_is_suspected() {
    let (mut cluster, _) = start();
    assert_eq!(INPUTS.take()[..4], ["plan", "subscribed", "plan", "offers"]);
    cluster.partition_agent("a1");
    cluster.run_for(secs(14));
    assert!(INPUTS.take().contains(&"suspects"));
}

#[test]
fn a_framework_that_outlasts_its_failover_timeout_is_told_of_its_removal() {
    let (mut cluster, framework) = start();
    INPUTS.take();
    cluster.crash(framework, FrameworkCrashPoint::Now, secs(90));
    cluster.run_for(secs(95));
    assert_eq!(INPUTS.take()[..3], ["removed", "plan", "subscribed"]);
    assert!(!cluster.tasks()[0].is_running());
}
