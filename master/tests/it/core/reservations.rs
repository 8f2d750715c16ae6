//! Reservations and volumes: their creation by frameworks and operators, and their persistence.

use allotment_master::internal::core::{MasterReply, MasterRequest, MasterRequestError};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::framework_info::{Capability, capability};
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_proto::mesos::{OperationState, TaskState};
use allotment_proto::{convert, mesos};
use allotment_types::{Resources, Role};

use crate::core::cluster::{
    CoreTestCluster, TestAgentHandle, TestFrameworkHandle, launch, offered_resources, record, task,
};

fn resources(text: &str) -> Resources {
    text.parse().unwrap()
}

fn reserved(text: &str, role: &str) -> Resources {
    resources(text).reserved(&Role::parse(role).unwrap(), None)
}

fn volume() -> Resources {
    reserved("disk:64", "web").as_volume("data", "data", None)
}

fn operation(kind: operation::Type, what: &Resources) -> Operation {
    let wire = convert::resources_to_wire(what, None);
    let mut operation = Operation {
        r#type: Some(kind.into()),
        ..Default::default()
    };
    match kind {
        operation::Type::Reserve => {
            let (source, resources) = (Vec::new(), wire);
            operation.reserve = Some(operation::Reserve { source, resources });
        }
        operation::Type::Unreserve => {
            operation.unreserve = Some(operation::Unreserve { resources: wire });
        }
        operation::Type::Create => operation.create = Some(operation::Create { volumes: wire }),
        operation::Type::Destroy => {
            operation.destroy = Some(operation::Destroy { volumes: wire });
        }
        other => panic!("{other:?}"),
    }
    operation
}

fn framework_with_capabilities(
    c: &mut CoreTestCluster,
    name: &str,
    more: &[capability::Type],
) -> TestFrameworkHandle {
    c.framework_with(name, |info| {
        let kinds = [capability::Type::ReservationRefinement];
        info.capabilities
            .extend(kinds.iter().chain(more).map(|kind| Capability {
                r#type: Some((*kind).into()),
            }));
    })
}

/// The total resources that the master sent to the agent, which it will report from now on.
fn received_total(c: &mut CoreTestCluster, agent: &mut TestAgentHandle) -> Resources {
    match c.agent_receives(agent) {
        Message::ApplyResources(apply) => {
            let total = convert::resources_from_wire(&apply.total).unwrap();
            agent.register.agent.resources = apply.total;
            total
        }
        other => panic!("{other:?}"),
    }
}

fn with(mut info: mesos::TaskInfo, what: &Resources) -> mesos::TaskInfo {
    info.resources = convert::resources_to_wire(what, None);
    info
}

#[test]
fn operations_apply_in_order_and_reach_the_agent_before_the_task() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024; disk:100");
    let fw = framework_with_capabilities(&mut c, "web", &[]);
    let offer = c.only_offer_to(&fw);
    let needs = volume().plus(&resources("cpus:1; mem:32"));
    let tasks = vec![with(task("t", &offer, "cpus:1"), &needs)];
    c.accepts_all(
        &fw,
        &[offer],
        vec![
            operation(
                operation::Type::Reserve,
                &reserved("cpus:1; disk:64", "web"),
            ),
            operation(operation::Type::Create, &volume()),
            launch(tasks),
        ],
        Some(0.0),
    );
    let total = received_total(&mut c, &mut agent);
    let expected = volume().plus(&reserved("cpus:1", "web"));
    assert_eq!(
        total,
        expected.plus(&resources("cpus:3; mem:1024; disk:36"))
    );
    assert_eq!(c.launched(&agent), ["t"]);
    let rest = c.only_offer_to(&fw);
    let left = reserved("cpus:1", "web").plus(&resources("cpus:2; mem:992; disk:36"));
    assert_eq!(offered_resources(&rest), left);
}

#[test]
fn a_reservation_is_offered_to_its_role_alone_and_in_the_form_it_knows() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024");
    let request = allot::ReserveRequest {
        agent: "a".to_owned(),
        resources: convert::resources_to_wire(&reserved("cpus:4; mem:1024", "web"), None),
    };
    c.ask(MasterRequest::Reserve(request)).unwrap();
    received_total(&mut c, &mut agent);
    let other = c.framework("other");
    c.turn();
    c.receives_nothing(&other);
    let old = c.framework("web");
    let offer = c.only_offer_to(&old);
    let cpus = &offer.resources[0];
    assert_eq!(cpus.role(), "web");
    assert!(cpus.reservation.is_some() && cpus.reservations.is_empty());
    assert_eq!(
        offered_resources(&offer),
        reserved("cpus:4; mem:1024", "web")
    );
}

#[test]
fn an_operator_reservation_rescinds_offers_but_never_takes_used_resources() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let tasks = vec![task("t", &offer, "cpus:1; mem:32")];
    c.accepts_all(&fw, &[offer], vec![launch(tasks)], Some(0.0));
    c.launched(&agent);
    let offer = c.only_offer_to(&fw);
    let ask = |cpus: &str| {
        MasterRequest::Reserve(allot::ReserveRequest {
            agent: "a".to_owned(),
            resources: convert::resources_to_wire(&reserved(cpus, "ops"), None),
        })
    };
    let refused = c.ask(ask("cpus:4")).unwrap_err();
    assert!(
        matches!(&refused, MasterRequestError::Precondition(m) if m.contains("cpus: requested 4, available 3")),
        "{refused:?}"
    );
    c.receives_nothing(&fw);
    c.ask(ask("cpus:3")).unwrap();
    assert_eq!(c.rescinded(&fw), offer.id);
    let total = received_total(&mut c, &mut agent);
    assert_eq!(
        total,
        reserved("cpus:3", "ops").plus(&resources("cpus:1; mem:1024"))
    );
    let undo = MasterRequest::Unreserve(allot::ReserveRequest {
        agent: agent.id.clone(),
        resources: convert::resources_to_wire(&reserved("cpus:3", "ops"), None),
    });
    c.ask(undo).unwrap();
    assert_eq!(
        received_total(&mut c, &mut agent),
        resources("cpus:4; mem:1024")
    );
    c.only_offer_to(&fw);
}

#[test]
fn a_reservation_survives_a_restart_of_the_master_and_one_of_the_agent() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024");
    let request = MasterRequest::Reserve(allot::ReserveRequest {
        agent: "a".to_owned(),
        resources: convert::resources_to_wire(&reserved("cpus:2", "web"), None),
    });
    c.ask(request).unwrap();
    let unaware = agent.clone();
    let total = received_total(&mut c, &mut agent);
    // The agent never received the reservation: its session broke, and the master failed too.
    c.master_restarts();
    let mut back = c.reregisters(&unaware, Vec::new(), &[]);
    assert_eq!(received_total(&mut c, &mut back), total);
    // The agent restarts and reports it.
    c.loses_session(&back);
    let back = c.reregisters(&back, Vec::new(), &[]);
    let fw = framework_with_capabilities(&mut c, "web", &[]);
    assert_eq!(offered_resources(&c.only_offer_to(&fw)), total);
    c.loses_session(&back);
    c.rescinded(&fw);
}

#[test]
fn an_agents_changed_settings_override_the_registry() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024");
    let request = MasterRequest::Reserve(allot::ReserveRequest {
        agent: "a".to_owned(),
        resources: convert::resources_to_wire(&reserved("cpus:2", "web"), None),
    });
    c.ask(request).unwrap();
    received_total(&mut c, &mut agent);
    c.loses_session(&agent);
    let grown = resources("cpus:6; mem:1024").plus(&reserved("cpus:2", "web"));
    agent.register.agent.resources = convert::resources_to_wire(&grown, None);
    c.reregisters(&agent, Vec::new(), &[]);
    let fw = framework_with_capabilities(&mut c, "web", &[]);
    assert_eq!(offered_resources(&c.only_offer_to(&fw)), grown);
}

#[test]
fn a_static_reservation_is_offered_to_its_role_and_subroles() {
    let mut c = CoreTestCluster::new();
    c.agent("a", "cpus(eng):4; mem(eng):1024");
    let other = c.framework("ops");
    c.turn();
    c.receives_nothing(&other);
    let below = c.framework("eng/web");
    let offer = c.only_offer_to(&below);
    assert_eq!(
        offered_resources(&offer),
        resources("cpus(eng):4; mem(eng):1024")
    );
}

#[test]
fn a_rejected_operation_is_reported_and_the_others_are_applied() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024");
    let fw = framework_with_capabilities(&mut c, "web", &[]);
    let offer = c.only_offer_to(&fw);
    let mut named = operation(operation::Type::Reserve, &reserved("cpus:1", "ops"));
    named.id = Some(mesos::OperationId {
        value: "r1".to_owned(),
    });
    let mut good = operation(operation::Type::Reserve, &reserved("cpus:1", "web"));
    good.id = Some(mesos::OperationId {
        value: "r2".to_owned(),
    });
    let nameless = operation(operation::Type::Unreserve, &reserved("cpus:2", "web"));
    let tasks = launch(vec![task("t", &offer, "cpus:1; mem:32")]);
    c.accepts_all(&fw, &[offer], vec![named, good, nameless, tasks], None);
    let mut states = Vec::new();
    for _ in 0..2 {
        let status = c.receives(&fw).update_operation_status.unwrap().status;
        let id = status.operation_id.clone().unwrap().value;
        states.push((id, status.state(), status.message().to_owned()));
    }
    assert_eq!(states[0].0, "r1");
    assert_eq!(states[0].1, OperationState::OperationError);
    assert!(states[0].2.contains("reserve for that role or one below"));
    assert_eq!(
        (states[1].0.as_str(), states[1].1),
        ("r2", OperationState::OperationFinished)
    );
    let refused = c.rejected(&fw);
    assert!(
        refused.starts_with("operation 3 of the ACCEPT, UNRESERVE, failed"),
        "{refused}"
    );
    assert!(
        refused.contains("cpus(web): requested 2, available 1"),
        "{refused}"
    );
    received_total(&mut c, &mut agent);
    assert_eq!(c.launched(&agent), ["t"]);
}

#[test]
fn a_volume_is_used_under_another_path_and_destroyed_only_when_unused() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024; disk:64");
    let fw = framework_with_capabilities(&mut c, "web", &[]);
    let offer = c.only_offer_to(&fw);
    let elsewhere = reserved("disk:64", "web").as_volume("data", "my/data", None);
    let needs = elsewhere.plus(&resources("cpus:1; mem:32"));
    let info = with(task("t", &offer, "cpus:1"), &needs);
    c.accepts_all(
        &fw,
        &[offer],
        vec![
            operation(operation::Type::Reserve, &reserved("disk:64", "web")),
            operation(operation::Type::Create, &volume()),
            launch(vec![info.clone()]),
            operation(operation::Type::Destroy, &volume()),
        ],
        Some(0.0),
    );
    assert!(
        c.rejected(&fw)
            .contains("disk(web)[data:data]: requested 64 MiB, none available")
    );
    received_total(&mut c, &mut agent);
    assert_eq!(c.launched(&agent), ["t"]);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    let offer = c.only_offer_to(&fw);
    // The agent reregisters with the volume and its own form of the path.
    c.loses_session(&agent);
    c.rescinded(&fw);
    let mut agent = c.reregisters(
        &agent,
        vec![record(&fw, &info, TaskState::TaskRunning)],
        &[&fw],
    );
    assert_ne!(c.only_offer_to(&fw).id, offer.id);
    c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
    let offer = c.only_offer_to(&fw);
    assert_eq!(
        offered_resources(&offer),
        volume().plus(&resources("cpus:1; mem:32"))
    );
    let destroy = operation(operation::Type::Destroy, &volume());
    c.accepts_all(&fw, &[offer], vec![destroy], Some(0.0));
    let total = received_total(&mut c, &mut agent);
    assert_eq!(
        total,
        reserved("disk:64", "web").plus(&resources("cpus:4; mem:1024"))
    );
    c.only_offer_to(&fw);
}

#[test]
fn a_shared_volume_is_used_by_several_tasks_and_offered_while_it_is() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024; disk:64");
    let fw = framework_with_capabilities(&mut c, "web", &[capability::Type::SharedResources]);
    let offer = c.only_offer_to(&fw);
    let shared = volume().relotted(|lot| lot.with(|info| info.shared = true));
    let needs = shared.plus(&resources("cpus:1; mem:32"));
    let tasks = ["one", "two"].map(|id| with(task(id, &offer, "cpus:1"), &needs));
    c.accepts_all(
        &fw,
        &[offer],
        vec![
            operation(operation::Type::Reserve, &reserved("disk:64", "web")),
            operation(operation::Type::Create, &shared),
            launch(tasks.to_vec()),
        ],
        Some(0.0),
    );
    received_total(&mut c, &mut agent);
    assert_eq!(c.launched(&agent), ["one", "two"]);
    let offer = c.only_offer_to(&fw);
    assert_eq!(
        offered_resources(&offer),
        shared.plus(&resources("cpus:2; mem:960"))
    );
    let destroy = operation(operation::Type::Destroy, &shared);
    let third = with(task("three", &offer, "cpus:1"), &needs);
    c.accepts_all(
        &fw,
        &[offer],
        vec![destroy.clone(), launch(vec![third])],
        Some(0.0),
    );
    assert!(c.rejected(&fw).contains("volume data is used by a task"));
    assert_eq!(c.launched(&agent), ["three"]);
    for id in ["one", "two", "three"] {
        c.transitions(&agent, &fw, id, TaskState::TaskFinished);
    }
    c.turn();
    let offers = c.offers(&fw);
    let all = offers
        .iter()
        .fold(Resources::EMPTY, |sum, o| sum.plus(&offered_resources(o)));
    assert_eq!(all.unshared(), resources("cpus:4; mem:1024"));
    c.accepts_all(&fw, &offers, vec![destroy], Some(0.0));
    received_total(&mut c, &mut agent);
    assert_eq!(
        offered_resources(&c.only_offer_to(&fw)),
        reserved("disk:64", "web").plus(&resources("cpus:4; mem:1024"))
    );
}

#[test]
fn default_executors_share_a_volume_until_the_last_has_ended() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024; disk:64");
    let fw = framework_with_capabilities(&mut c, "web", &[capability::Type::SharedResources]);
    let offer = c.only_offer_to(&fw);
    let shared = volume().relotted(|lot| lot.with(|info| info.shared = true));
    let executor_id = |id: &str| mesos::ExecutorId {
        value: id.to_owned(),
    };
    let group = |id: &str| Operation {
        r#type: Some(operation::Type::LaunchGroup.into()),
        launch_group: Some(operation::LaunchGroup {
            executor: mesos::ExecutorInfo {
                r#type: Some(mesos::executor_info::Type::Default.into()),
                executor_id: executor_id(id),
                resources: convert::resources_to_wire(&shared, None),
                ..Default::default()
            },
            task_group: mesos::TaskGroupInfo {
                tasks: vec![task(id, &offer, "cpus:1")],
            },
        }),
        ..Default::default()
    };
    let operations = vec![
        group("early"),
        operation(operation::Type::Reserve, &reserved("disk:64", "web")),
        operation(operation::Type::Create, &shared),
        group("one"),
        group("two"),
    ];
    c.accepts_all(&fw, std::slice::from_ref(&offer), operations, Some(0.0));
    assert!(c.status(&fw).message().contains("does not fit"));
    received_total(&mut c, &mut agent);
    let destroy = operation(operation::Type::Destroy, &shared);
    for id in ["one", "two"] {
        assert_eq!(c.launched(&agent), [id]);
    }
    for id in ["one", "two"] {
        c.turn();
        let offers = c.offers(&fw);
        c.accepts_all(&fw, &offers, vec![destroy.clone()], Some(0.0));
        assert!(c.rejected(&fw).contains("volume data is used"));
        c.transitions(&agent, &fw, id, TaskState::TaskFinished);
        let ended = allot::ExecutorEnded {
            framework_id: fw.info.id.clone().unwrap(),
            executor_id: executor_id(id),
            status: Some(0),
        };
        c.agent_sends(&agent, allot::agent_message::Message::ExecutorEnded(ended));
        assert!(c.receives(&fw).failure.is_some());
        c.check();
    }
    c.turn();
    let offers = c.offers(&fw);
    c.accepts_all(&fw, &offers, vec![destroy], Some(0.0));
    assert!(
        received_total(&mut c, &mut agent)
            .volumes()
            .next()
            .is_none()
    );
}

#[test]
fn operations_on_stale_offers_are_each_reported_as_dropped() {
    let mut c = CoreTestCluster::new();
    c.agent("a", "cpus:4; mem:1024");
    let fw = framework_with_capabilities(&mut c, "web", &[]);
    let offer = c.only_offer_to(&fw);
    c.declines(&fw, &offer, Some(3600.0));
    let mut reserve = operation(operation::Type::Reserve, &reserved("cpus:1", "web"));
    reserve.id = Some(mesos::OperationId {
        value: "r1".to_owned(),
    });
    c.accepts_all(&fw, &[offer], vec![reserve], None);
    let status = c.receives(&fw).update_operation_status.unwrap().status;
    assert_eq!(status.state(), OperationState::OperationDropped);
    assert!(status.message().contains("no longer outstanding"));
}

#[test]
fn lots_are_shown_to_operators() {
    let mut c = CoreTestCluster::new();
    let mut agent = c.agent("a", "cpus:4; mem:1024");
    let request = MasterRequest::Reserve(allot::ReserveRequest {
        agent: "a".to_owned(),
        resources: convert::resources_to_wire(&reserved("cpus:1", "web"), None),
    });
    let Ok(MasterReply::Agent(view)) = c.ask(request) else {
        panic!("no view");
    };
    received_total(&mut c, &mut agent);
    let cpus = view.free.scalars.iter().filter(|s| s.name == "cpus");
    let cpus: Vec<_> = cpus.map(|s| (s.lot.as_deref(), s.value)).collect();
    assert_eq!(cpus, [(None, 3.0), (Some("(web)"), 1.0)]);
    let Ok(MasterReply::Roles(roles)) = c.ask(MasterRequest::ListRoles) else {
        panic!("no roles");
    };
    assert_eq!(roles.len(), 1);
    assert_eq!(
        (roles[0].name.as_str(), roles[0].consumed[0].value),
        ("web", 1.0)
    );
}
