//! Environment variables whose value is a secret.

use allotment_proto::executor::{call, event};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::environment::{Variable, variable};
use allotment_proto::mesos::{self, TaskState, health_check, secret};

use crate::support::executor::{custom, default_one, hosted, token};
use crate::support::story::AgentCoreFixture;
use crate::support::{AgentTestCluster, TestIsolation, framework_id, shell};

fn give(command: &mut Option<mesos::CommandInfo>, name: &str, value: &str) {
    let data = value.as_bytes().to_vec().into();
    let secret = mesos::Secret {
        r#type: Some(secret::Type::Value.into()),
        value: Some(secret::Value { data }),
        reference: None,
    };
    let environment = command
        .as_mut()
        .unwrap()
        .environment
        .get_or_insert_default();
    environment.variables.push(Variable {
        name: name.to_owned(),
        r#type: Some(variable::Type::Secret.into()),
        secret: Some(Box::new(secret)),
        value: None,
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_groups_and_health_checks_get_their_secrets() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let mut task = shell("t", r#"printf %s "$KEY"; touch done; sleep 600"#);
    give(&mut task.command, "KEY", "a\n${MESOS_SANDBOX}");
    let mut check = shell("", r#"test -e done && test "$OWN" = hunter2"#).command;
    give(&mut check, "OWN", "hunter2");
    task.health_check = Some(Box::new(mesos::HealthCheck {
        r#type: Some(health_check::Type::Command.into()),
        command: check,
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.02),
        grace_period_seconds: Some(50.0),
        ..Default::default()
    }));
    c.master.launch(vec![task]).await;
    while c.master.update("t").await.healthy != Some(true) {}
    assert_eq!(c.stdout("t"), "a\n${MESOS_SANDBOX}");

    let mut member = shell("member", r#"test "$KEY" = hunter2"#);
    give(&mut member.command, "KEY", "hunter2");
    let launch = allot::Launch {
        framework: mesos::FrameworkInfo {
            user: "root".to_owned(),
            id: Some(framework_id()),
            ..Default::default()
        },
        tasks: vec![member],
        group_executor: Some(Box::new(default_one("pod", "cpus:0.1"))),
        ..Default::default()
    };
    c.master.send(MasterMessageKind::Launch(launch)).await;
    let end = c.master.end("member").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");

    for (id, name, value) in [
        ("nul", "KEY", "hunter2\0"),
        ("setting", "CONTAINER_LOGGER_MAX_STDOUT_SIZE", "hunter2"),
    ] {
        let mut task = shell(id, "true");
        give(&mut task.command, name, value);
        c.master.launch(vec![task]).await;
        let end = c.master.end(id).await;
        assert_eq!(end.state(), TaskState::TaskError, "{end:?}");
        let message = end.message();
        assert!(message.contains(name) && !message.contains("hunter2"));
    }
    c.agent.stop().await;
}

#[test]
fn an_executor_gets_its_secret_and_its_whole_description() {
    let mut a = AgentCoreFixture::registered();
    let mut executor = custom("e", "cpus:0.5;mem:32");
    give(&mut executor.command, "KEY", "hunter2");
    executor.source = Some("billing".to_owned());
    executor.discovery.get_or_insert_default().name = Some("web".to_owned());
    a.launch(vec![hosted("t", "cpus:1;mem:64", &executor)]);
    let launch = a.begins("e");
    let key = ("KEY".to_owned(), "hunter2".to_owned());
    assert!(launch.environment.contains(&key));
    a.started(&launch.container);
    a.calls("e", Some(&token(&launch)), call::Type::Subscribe, |_| {});
    a.answered(Ok(()));
    let subscribed = a.event(a.number(), event::Type::Subscribed).subscribed;
    let told = subscribed.unwrap().executor_info;
    assert_eq!(
        (told.source, told.discovery),
        (executor.source, executor.discovery)
    );
}
