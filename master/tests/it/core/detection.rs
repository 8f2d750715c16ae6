//! Fast failure detection, partitions, and agents with a full disk.

use allotment_master::internal::core::{MasterInput, MasterReply, MasterRequest};
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::{self, HostReport};
use allotment_proto::mesos::TaskState;

use crate::core::cluster::{CoreTestCluster, SECOND, TestAgentHandle, register, task};

fn agents(c: &mut CoreTestCluster, n: usize) -> Vec<TestAgentHandle> {
    (0..n)
        .map(|i| c.agent(&format!("a{i}"), "cpus:4; mem:1024"))
        .collect()
}

fn pass(c: &mut CoreTestCluster, seconds: u32, alive: &[TestAgentHandle]) {
    c.pass(seconds * SECOND, &alive.iter().collect::<Vec<_>>());
}

/// How many agents are suspect, and how many are unreachable.
fn missing(c: &mut CoreTestCluster) -> (usize, usize) {
    let Ok(MasterReply::Agents(agents)) = c.ask(MasterRequest::ListAgents) else {
        panic!("no agents");
    };
    let suspect = agents.iter().filter(|agent| agent.suspect()).count();
    (
        suspect,
        agents
            .iter()
            .filter(|agent| agent.state == "unreachable")
            .count(),
    )
}

#[test]
fn a_hung_agent_is_suspect_within_5_s_and_unreachable_within_16_s() {
    let mut c = CoreTestCluster::with_fast_detection();
    let all = agents(&mut c, 3);
    pass(&mut c, 30, &all);
    pass(&mut c, 5, &all[1..]);
    assert_eq!(missing(&mut c), (1, 0));
    assert!(
        c.why("a0").lines[0]
            .contains("suspect: not responding to pings; it will be marked unreachable in")
    );
    pass(&mut c, 9, &all[1..]);
    assert_eq!(missing(&mut c), (1, 0));
    pass(&mut c, 2, &all[1..]);
    assert_eq!(missing(&mut c), (0, 1));
    c.closed(all[0].conn);
}

/// The number of pings that the agent gets in the next `seconds`.
fn count_pings(c: &mut CoreTestCluster, seconds: u32, agent: &TestAgentHandle) -> usize {
    let end = c.now + seconds * SECOND;
    while let Some(at) = c.core.next_deadline().filter(|at| *at <= end) {
        c.now = c.now.max(at);
        c.step(MasterInput::Tick);
    }
    c.now = end;
    c.drain_agent_inbox(agent).len()
}

#[test]
fn agents_that_register_together_are_pinged_evenly_and_never_late() {
    let mut c = CoreTestCluster::with_fast_detection();
    c.checked = false;
    let all = agents(&mut c, 600);
    let mut last_pings = vec![0; all.len()];
    // The ping interval has 15 of these steps.
    for step in 1..=150 {
        c.now = c.now + SECOND / 10;
        c.step(MasterInput::Tick);
        let mut n_pinged = 0;
        for (agent, last) in all.iter().zip(&mut last_pings) {
            assert!(step - *last <= 15);
            if !c.drain_agent_inbox(agent).is_empty() {
                assert!(step - *last >= if step > 120 { 15 } else { 11 });
                (*last, n_pinged) = (step, n_pinged + 1);
                c.agent_sends(agent, AgentMessageKind::Pong(allot::Pong::default()));
            }
        }
        assert!(
            step <= 120 || n_pinged <= 60,
            "{n_pinged} pings at step {step}"
        );
    }
    assert_eq!(missing(&mut c), (0, 0));
}

#[test]
fn a_new_leader_of_10_000_agents_gives_them_time_before_it_pings_or_suspects() {
    let mut c = CoreTestCluster::with_fast_detection();
    c.checked = false;
    let all = agents(&mut c, 10_000);
    c.master_restarts();
    let back = c.reregisters(&all[0], Vec::new(), &[]);
    assert_eq!(count_pings(&mut c, 3, &back), 0);
    assert_eq!(missing(&mut c), (0, 0));
    assert_eq!(count_pings(&mut c, 1, &back), 1);
    assert_eq!(missing(&mut c), (9_999, 0));
}

#[test]
fn a_leader_that_misses_20_000_agents_reviews_them_once_a_second() {
    let mut c = CoreTestCluster::with_fast_detection();
    c.checked = false;
    let all = agents(&mut c, 20_000);
    c.master_restarts();
    let fw = c.framework("web");
    pass(&mut c, 6, &[]);
    // Each return changes the list, so each review sends it.
    for agent in &all[..8] {
        c.reregisters(agent, Vec::new(), &[]);
        c.now = c.now + SECOND / 4;
        c.step(MasterInput::Tick);
    }
    let events = c.drain_framework_inbox(&fw).into_iter();
    let sizes = events.filter_map(|event| Some(event.suspect_agents?.agent_ids.len()));
    assert_eq!(Vec::from_iter(sizes), [19_999, 19_995]);
}

#[test]
fn a_partition_replaces_nothing_even_while_it_heals() {
    let mut c = CoreTestCluster::with_fast_detection();
    let mut alive = agents(&mut c, 10);
    let cut_off = alive.split_off(5);
    pass(&mut c, 290, &alive);
    assert_eq!(missing(&mut c), (5, 0));
    assert!(c.why("a9").lines[0].contains("5 of 10 agents are missing"));
    // Agents reconnect one by one, with backoff.
    for agent in &cut_off {
        c.closed(agent.conn);
        alive.push(c.reregisters(agent, Vec::new(), &[]));
        pass(&mut c, 3, &alive);
        assert_eq!(missing(&mut c).1, 0);
    }
}

#[test]
fn agents_that_stay_lost_together_become_unreachable_one_at_a_time() {
    let mut c = CoreTestCluster::with_fast_detection();
    let mut alive = agents(&mut c, 10);
    for agent in alive.split_off(4) {
        c.loses_session(&agent);
    }
    pass(&mut c, 305, &alive);
    assert_eq!(missing(&mut c), (5, 1));
    pass(&mut c, 10, &alive);
    assert_eq!(missing(&mut c), (4, 2));
    pass(&mut c, 60, &alive);
    assert_eq!(missing(&mut c), (0, 6));
}

#[test]
fn a_new_leader_counts_from_the_return_of_most_agents() {
    let mut c = CoreTestCluster::with_fast_detection();
    let all = agents(&mut c, 3);
    c.master_restarts();
    pass(&mut c, 60, &[]);
    let back = [1, 2].map(|i| c.reregisters(&all[i], Vec::new(), &[]));
    pass(&mut c, 14, &back);
    assert_eq!(missing(&mut c), (1, 0));
    pass(&mut c, 2, &back);
    assert_eq!(missing(&mut c), (0, 1));
}

#[test]
fn a_master_that_was_stalled_reads_its_messages_before_it_gives_up() {
    let mut c = CoreTestCluster::with_fast_detection();
    let mut all = agents(&mut c, 3);
    c.loses_session(&all[0]);
    c.now = c.now + 60 * SECOND;
    c.step(MasterInput::Tick);
    assert_eq!(missing(&mut c), (1, 0));
    all[0] = c.reregisters(&all[0], Vec::new(), &[]);
    pass(&mut c, 30, &all);
    assert_eq!(missing(&mut c), (0, 0));
}

#[test]
fn a_framework_is_notified_when_its_agent_becomes_suspect_and_when_it_returns() {
    let mut c = CoreTestCluster::with_fast_detection();
    let agent = c.agent("a", "cpus:1; mem:32");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let info = task("t", &offer, "cpus:1; mem:32");
    c.accepts(&fw, &offer, vec![info.clone()]);
    c.launched(&agent);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    let suspects = |c: &mut CoreTestCluster| {
        c.now = c.now + SECOND / 2;
        c.step(MasterInput::Tick);
        c.receives(&fw).suspect_agents.unwrap().agent_ids.len()
    };
    c.loses_session(&agent);
    assert_eq!(suspects(&mut c), 1);
    let running = crate::core::cluster::record(&fw, &info, TaskState::TaskRunning);
    c.reregisters(&agent, vec![running], &[&fw]);
    assert_eq!(suspects(&mut c), 0);
}

#[test]
fn an_agent_is_not_offered_while_its_disk_is_full() {
    let report = |disk_full: Option<&str>| {
        Box::new(HostReport {
            disk_full: disk_full.map(str::to_owned),
            ..HostReport::default()
        })
    };
    let mut c = CoreTestCluster::new();
    let full = allot::Register {
        host: Some(report(Some("disk full"))),
        ..register("a", "cpus:4; mem:1024")
    };
    let agent = c.registers(full).unwrap();
    let fw = c.framework("web");
    c.pass(2 * SECOND, &[&agent]);
    c.receives_nothing(&fw);
    c.agent_sends(&agent, AgentMessageKind::Host(report(None)));
    c.only_offer_to(&fw);
    c.agent_sends(&agent, AgentMessageKind::Host(report(Some("disk full"))));
    c.rescinded(&fw);
    assert!(c.why("a").lines[0].ends_with("it is excluded from offers: disk full"));
}
