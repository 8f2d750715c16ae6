//! Tests of the model on synthetic clusters.

use std::time::Duration;

use allotment_master::internal::core::rows::{
    AgentOccupancy, ClusterSummary, CpuMemSize, TaskRunRecord, UiAgentRow, UiFrameworkRow,
    UiTaskRow,
};
use allotment_proto::allot::{RoleView, ScalarView};
use allotment_proto::convert::resources_view;
use allotment_proto::mesos::TaskState;
use allotment_security::{Caller, PrincipalKind};
use allotment_types::{AgentId, Fixed, FrameworkId, Resources, Role, TaskId, Timestamp};
use serde_json::{Value, json};

use super::fair::FairShares;
use super::history::AllocationHistory;
use super::listing::ListFilter;
use super::replay::{RecentActivity, compare};
use super::{agents, attention, groups, occupancy, tasks};

fn cores(n: u64) -> CpuMemSize {
    CpuMemSize {
        cpus: Fixed::units(n),
        mem: Fixed::units(n * 100),
    }
}

fn agent(number: usize, state: &'static str) -> UiAgentRow {
    UiAgentRow {
        id: AgentId::parse(&format!("a{number}")).unwrap(),
        hostname: format!("host-{number}").into(),
        state,
        activity: "active",
        condition: None,
        since: Timestamp::ZERO,
        attributes: Vec::new(),
        total: cores(8),
        allocated: cores(2),
        n_tasks: 2,
    }
}

/// A task that was pending from the start and ran for a minute.
fn run(role: &str, launched: u64) -> TaskRunRecord {
    TaskRunRecord {
        framework: FrameworkId::parse("f").unwrap(),
        role: Role::parse(role).unwrap(),
        size: cores(1),
        wanted_at: Timestamp::ZERO,
        launched_at: Timestamp::from_secs(launched),
        changed_at: Timestamp::from_secs(launched + 60),
    }
}

fn task(number: u64, role: &str, state: TaskState) -> UiTaskRow {
    UiTaskRow {
        id: TaskId::parse(&format!("t{number:04}")).unwrap(),
        name: "Größe".to_owned(),
        framework_name: "own".into(),
        agent: AgentId::parse("a1").unwrap(),
        hostname: "host-1".into(),
        state,
        message: None,
        run: run(role, number),
        owner: None,
    }
}

/// One framework that competes in each of these roles.
fn summary(roles: &[(&str, f64)]) -> ClusterSummary {
    let framework = |(name, _): &(&str, f64)| UiFrameworkRow {
        id: FrameworkId::parse("f").unwrap(),
        name: "own".to_owned(),
        state: "connected",
        since: Timestamp::ZERO,
        url: None,
        principal: None,
        roles: vec![Role::parse(name).unwrap()],
        competes_in: vec![Role::parse(name).unwrap()],
        oldest_waiting: None,
        n_tasks: 0,
        allocated: Resources::EMPTY,
        share: 0.0,
    };
    let role = |(name, weight): &(&str, f64)| RoleView {
        name: (*name).to_owned(),
        weight: *weight,
        allocated: resources_view(&"cpus:2".parse().unwrap()),
        ..RoleView::default()
    };
    ClusterSummary {
        now: Timestamp::from_secs(600),
        total: "cpus:100;mem:1000".parse().unwrap(),
        frameworks: roles.iter().map(framework).collect(),
        roles: roles.iter().map(role).collect(),
        ..ClusterSummary::default()
    }
}

fn of_eng() -> Caller {
    Caller::new(
        PrincipalKind::User,
        "alice",
        vec!["view:eng".parse().unwrap()],
    )
}

#[test]
fn a_list_is_filtered_before_paging_and_respects_permissions() {
    let role = |n: u64| if n.is_multiple_of(4) { "eng" } else { "ops" };
    let live = (0..1000)
        .rev()
        .map(|n| task(n, role(n), TaskState::TaskRunning));
    let live: Vec<UiTaskRow> = live.collect();
    let ended = [
        task(2000, "eng", TaskState::TaskLost),
        task(2001, "eng", TaskState::TaskKilled),
    ];
    let list = |filter: Value| {
        let page = tasks::list(
            [&live, &ended],
            &of_eng(),
            &serde_json::from_value(filter).unwrap(),
        );
        json!([page["matched"], page["rows"][0]["id"]])
    };
    assert_eq!(list(json!({})), json!([250, "t0000"]));
    assert_eq!(list(json!({ "skip": 100 })), json!([250, "t0400"]));
    assert_eq!(list(json!({ "skip": usize::MAX })), json!([250, "t0800"]));
    assert_eq!(list(json!({ "sort": "newest" })), json!([250, "t0996"]));
    assert_eq!(list(json!({ "text": "GRÖ t099" })), json!([2, "t0992"]));
    assert_eq!(list(json!({ "state": "failed" })), json!([1, "t2000"]));
    assert_eq!(list(json!({ "role": "ops" })), json!([0, null]));
}

#[test]
fn agents_with_the_same_problem_share_a_row_and_stay_visible_on_the_map() {
    let mut all: Vec<UiAgentRow> = (0..10_000).map(|n| agent(n, "registered")).collect();
    all[..40]
        .iter_mut()
        .for_each(|agent| agent.activity = "drained");
    all[7777].condition = Some("suspect");
    let concerns = attention::of_cluster((&summary(&[]), &[].into()), &all, &[], &of_eng());
    let folded = attention::folded(concerns);
    assert_eq!(folded["total"], 41);
    assert_eq!(folded["rows"][0]["name"], "host-7777");
    assert_eq!(folded["rows"][1]["more"], 39);
    let map = agents::map(&all);
    let cells = map["cells"].as_array().unwrap();
    assert!(cells.len() <= 600 && cells.iter().any(|cell| cell["state"] == "suspect"));
}

#[test]
fn fair_shares_follow_weights_down_the_tree_within_quotas() {
    let percent = |summary: &ClusterSummary| -> Vec<f64> {
        let fair = FairShares::of(summary);
        let shares = summary.frameworks.iter().flat_map(|f| fair.of_framework(f));
        shares.map(|share| (share * 100.0).round()).collect()
    };
    let cpus = |value| {
        vec![ScalarView {
            name: "cpus".to_owned(),
            value,
            lot: None,
        }]
    };
    let mut summary = summary(&[("eng/a", 3.0), ("eng/b", 1.0), ("ops", 4.0)]);
    assert_eq!(percent(&summary), [15.0, 5.0, 80.0]);
    summary.roles[2].limits = cpus(20.0);
    assert_eq!(percent(&summary), [60.0, 20.0, 20.0]);
    summary.roles[1].guarantees = cpus(50.0);
    assert_eq!(percent(&summary), [30.0, 50.0, 20.0]);
}

#[test]
fn history_keeps_six_hours_and_names_only_roles_that_one_may_see() {
    let (mut history, mut summary) = (
        AllocationHistory::default(),
        summary(&[("eng", 1.0), ("ops", 1.0)]),
    );
    for minute in 0..=600 {
        summary.now = Timestamp::from_secs(minute * 60);
        history.record(&summary);
    }
    let curves = history.curves("cpus", Duration::MAX, &of_eng());
    assert_eq!(curves["times"][0], 241 * 60);
    assert_eq!(curves["roles"], json!({ "eng": vec![2.0; 181] }));
}

/// Two teams each had half of every machine for ten minutes, and always wanted more.
fn replayed(n_agents: usize, eng: Value) -> Result<Value, String> {
    let minutes = (0..10).flat_map(|minute| vec![minute * 60; 4 * n_agents]);
    let past = RecentActivity {
        summary: &summary(&[("eng", 1.0), ("ops", 1.0)]),
        agents: &(0..n_agents)
            .map(|n| agent(n, "registered"))
            .collect::<Vec<_>>(),
        live: &[],
        ended: minutes
            .flat_map(|at| [run("eng", at), run("ops", at)])
            .collect(),
        allocator: ("drf", &Value::Null),
    };
    let proposal = json!({ "seconds": 3600, "allocator": "drf", "roles": [eng] });
    compare(
        past,
        serde_json::from_value(proposal).unwrap(),
        allotment_sim::lab::run_in_memory,
    )
    .map_err(|error| error.to_string())
}

fn rule(weight: f64, limit: &str) -> Value {
    json!({ "name": "eng", "weight": weight, "guarantee": "", "limit": limit })
}

#[test]
fn a_replay_gives_a_heavier_role_its_tasks_sooner_than_they_really_ran() {
    let both = replayed(4, rule(3.0, "")).unwrap();
    let wait = |run: &str, role: usize| both[run]["roles"][role]["wait"]["p50"].as_f64().unwrap();
    assert!(wait("proposed", 0) < wait("today", 0) - 50.0, "{both}");
    assert!(wait("proposed", 1) > wait("today", 1) + 50.0, "{both}");
}

#[test]
#[ignore = "slow"]
fn a_large_cluster_is_replayed_in_part_with_that_part_of_each_quota() {
    let both = replayed(102, rule(1.0, "cpus:204")).unwrap();
    assert_eq!(json!([both["one_in"], both["agents"]]), json!([2, 51]));
    let share = both["proposed"]["roles"][0]["share"].as_array().unwrap();
    assert_eq!(
        share.iter().flat_map(Value::as_f64).fold(0.0, f64::max),
        0.25
    );
}

#[test]
fn an_invalid_proposal_is_rejected_with_a_message() {
    assert!(replayed(1, rule(0.0, "")).unwrap_err().contains("weight 0"));
    assert!(
        replayed(1, rule(1.0, "four"))
            .unwrap_err()
            .contains("cpus=4,mem=1024")
    );
    assert!(
        replayed(0, rule(1.0, ""))
            .unwrap_err()
            .contains("nothing to replay")
    );
}

#[test]
fn the_map_divides_an_agent_among_teams_held_and_stranded_room() {
    let room = |number, role: &str, (cpus, mem), held| {
        let total: Resources = "cpus:8;mem:800".parse().unwrap();
        let mut room = AgentOccupancy::idle(agent(number, "registered"), &total);
        room.allocated = [cpus, mem, 0].map(Fixed::units);
        room.roles
            .insert(Role::parse(role).unwrap(), room.allocated);
        room.held = [held, 0, 0].map(Fixed::units);
        room.smallest_task = Some(cores(1));
        room
    };
    let rooms = [
        room(1, "eng/web", (2, 750), 0),
        room(2, "ops", (3, 300), 8),
        room(3, "eng", (1, 100), 2),
    ];
    let map = |caller: &Caller| {
        occupancy::map(
            &rooms,
            0,
            std::iter::empty(),
            (caller, &ListFilter::default()),
        )
    };
    let all = map(&Caller::anybody());
    assert_eq!(all["teams"], json!(["eng", "ops"]));
    let parts = json!({ "total": 24.0, "teams": [3.0, 3.0, 0.0, 0.0, 0.0, 0.0], "others": 0.0, "held": 7.0, "stranded": 6.0 });
    assert_eq!(all["all"], parts);
    assert_eq!(all["cells"][1]["parts"]["held"], 5.0);

    let member = map(&Caller::new(
        PrincipalKind::User,
        "user1",
        vec!["view:ops".parse().unwrap()],
    ));
    assert_eq!(
        (&member["teams"], &member["all"]["others"]),
        (&json!(["ops"]), &json!(3.0))
    );
}

#[test]
fn a_group_sums_its_apps_and_shows_the_worst_state() {
    let app = |id: &str, state: &str| json!({ "id": id, "state": state, "instances": 2, "running": 1, "cpus": 0.5, "mem": 8 });
    let apps = [
        app("/a-b", "running"),
        app("/a/x/web", "failing"),
        app("/a/db", "running"),
    ];
    let tree = groups::tree(&Vec::from_iter(&apps));
    let ids = Vec::from_iter(tree.iter().map(|row| row["id"].as_str().unwrap()));
    assert_eq!(ids, ["/a", "/a/db", "/a/x", "/a/x/web", "/a-b"]);
    assert_eq!(
        tree[0],
        json!({ "id": "/a", "depth": 0, "is_group": true, "state": "failing", "apps": 2.0, "running": 2.0, "instances": 4.0, "cpus": 2.0, "mem": 32.0 })
    );
}
