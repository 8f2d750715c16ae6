//! Agents that do not respond, and agents that are removed because they never will.

use allotment_master::internal::core::{MasterRequest, MasterRequestError};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::{self, TaskState};

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, record, task,
};

fn running(c: &mut CoreTestCluster) -> (TestAgentHandle, TestFrameworkHandle, mesos::TaskInfo) {
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let t = task("t", &offer, "cpus:1; mem:32");
    c.accepts(&fw, &offer, vec![t.clone()]);
    assert_eq!(c.launched(&agent), ["t"]);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    (agent, fw, t)
}

fn state(c: &mut CoreTestCluster) -> Vec<String> {
    let Ok(allotment_master::internal::core::MasterReply::Agents(agents)) =
        c.ask(MasterRequest::ListAgents)
    else {
        panic!("no agents");
    };
    agents.into_iter().map(|agent| agent.state).collect()
}

fn remove(c: &mut CoreTestCluster, agent: &TestAgentHandle) -> Result<(), MasterRequestError> {
    let request = allot::RemoveAgentRequest {
        agent: agent.id.clone(),
    };
    c.ask(MasterRequest::RemoveAgent(request)).map(|_| ())
}

#[test]
fn a_suspended_agent_gets_no_work_after_the_ping_timeout() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = running(&mut c);
    c.pass(10 * SECOND, &[&agent]);
    let offer = c.offers(&fw).remove(0);
    // The agent is suspended here, unnoticed by the master.
    c.agents_answer_pings = false;
    c.accepts(&fw, &offer, vec![task("u", &offer, "cpus:1; mem:32")]);
    let Message::Launch(_) = c.agent_receives(&agent) else {
        panic!("no launch");
    };
    c.pass(6 * SECOND, &[]);
    assert_eq!(state(&mut c), ["silent"]);
    c.pass(10 * SECOND, &[]);
    c.receives_nothing(&fw);
    // The agent resumes.
    c.agents_answer_pings = true;
    c.transitions(&agent, &fw, "u", TaskState::TaskRunning);
    assert_eq!(state(&mut c), ["registered"]);
    c.only_offer_to(&fw);
}

#[test]
fn an_agent_that_leaves_one_ping_unanswered_loses_its_offers_and_nothing_else() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = running(&mut c);
    c.pass(10 * SECOND, &[&agent]);
    c.offers(&fw);
    c.pass(15 * SECOND, &[]);
    c.rescinded(&fw);
    assert_eq!(state(&mut c), ["silent"]);
    c.pass(20 * SECOND, &[]);
    c.receives_nothing(&fw);
    assert!(!c.was_closed(agent.conn));
}

#[test]
fn a_removed_agent_leaves_the_list_and_comes_back_empty() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, t) = running(&mut c);
    let refused = remove(&mut c, &agent).unwrap_err().to_string();
    assert!(refused.contains("allot node drain"), "{refused}");
    c.loses_session(&agent);
    remove(&mut c, &agent).unwrap();
    assert_eq!(c.status(&fw).state(), TaskState::TaskGoneByOperator);
    assert_eq!(c.lost_agent(&fw), agent.id);
    assert!(state(&mut c).is_empty());
    c.master_restarts();
    assert!(state(&mut c).is_empty());
    let fw = c.resubscribes(&fw);
    let back = record(&fw, &t, TaskState::TaskRunning);
    let agent = c.reregisters(&agent, vec![back], &[&fw]);
    assert_eq!(c.killed(&agent), "t");
    assert_eq!(state(&mut c), ["registered"]);
    c.transitions(&agent, &fw, "t", TaskState::TaskKilled);
    c.turn();
    c.drain_framework_inbox(&fw);
}

#[test]
fn an_agent_unreachable_for_a_day_without_tasks_is_forgotten_and_may_return() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    c.loses_session(&agent);
    c.pass(3600 * SECOND, &[]);
    assert_eq!(state(&mut c), ["unreachable"]);
    c.pass(24 * 3600 * SECOND, &[]);
    assert!(state(&mut c).is_empty() && c.registry.agents.is_empty());
    assert_eq!(c.reregisters(&agent, Vec::new(), &[]).id, agent.id);
}
