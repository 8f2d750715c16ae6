//! The names and shapes that release `0a7d05c` added to the SDK of `compat.rs`. This file compiles
//! against that release. Do not update it: what breaks here breaks users' frameworks, too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use allotment_framework_sdk::api::{CommandInfo, ContainerInfo};
use allotment_framework_sdk::cluster::{Agent, AgentDetails, Share};
use allotment_framework_sdk::config::FAILOVER_TIMEOUT;
use allotment_framework_sdk::extras::{ExecutorExtras, TaskExtras};
use allotment_framework_sdk::proto::mesos;
use allotment_framework_sdk::sandbox::{Piece, Position, Window};
use allotment_framework_sdk::security::{
    ASKED_BY, Caller, Certified, Credentials, Denied, Dial, Door, Enrolled, Grant, Guard, Identity,
    Incoming, Invitation, Kind, Material, Newcomer, Object, Pass, Peer, Pool, Right, enroll, keep,
};
use allotment_framework_sdk::session::Session;
use allotment_framework_sdk::store::fence::{Fence, FenceError, LEADER};
use allotment_framework_sdk::testing::Harness;
use allotment_framework_sdk::{
    AgentId, Bytes, Call, Cluster, Command, Config, DiscoveryInfo, Ended, Ending, Event,
    ExecutorData, ExecutorId, Extras, FaultDomain, Fixed, FrameworkId, Handle, HealthCheck,
    IdError, Lot, Name, OfferId, Pending, Ranges, Reason, Resources, Role, Sandbox, SandboxEntry,
    SandboxError, SandboxFile, SandboxSummary, Sandboxes, SandboxesError, Scheduler, Source, Store,
    StoreError, TaskExit, TaskId, TaskState, TaskStatus, Timestamp, Update, Value, carve, types,
};
use futures_util::StreamExt as _;

#[test]
fn commands_and_constants_keep_their_meaning() {
    let inner = Command::OfImage {
        arguments: vec!["-v".to_owned()],
    };
    let Command::InContainer { command, container } = Command::in_image("app:1", inner.clone())
    else {
        panic!("the command has no container");
    };
    let container: Box<ContainerInfo> = container;
    assert_eq!(*command, inner);
    assert!(format!("{container:?}").contains("app:1"), "{container:?}");

    let mut pool: types::Resources = "cpus:2;mem:64".parse().unwrap();
    let half: Resources = "cpus:1;mem:32".parse().unwrap();
    assert_eq!(carve(&mut pool, &half), Some(half.clone()));
    assert_eq!(pool, half);

    assert_eq!(FAILOVER_TIMEOUT, Duration::from_secs(60));
    assert_eq!((LEADER, ASKED_BY), ("leader", "allot-asked-by"));
}

#[expect(dead_code, reason = "only its types are of interest")]
type Reexported = (
    (
        CommandInfo,
        DiscoveryInfo,
        HealthCheck,
        TaskStatus,
        TaskExit,
    ),
    (IdError, Lot, OfferId, Ranges, Value, Timestamp),
    (Reason, Source, TaskState),
    (Sandbox, SandboxError, SandboxFile, SandboxSummary),
    (Denied, Dial, Incoming, Pool),
);

#[expect(dead_code, reason = "only its types are of interest")]
async fn scheduling(config: Config, handle: Handle, event: Event, update: Update, role: Role) {
    let scheduler = Scheduler::within(None::<String>, config).unwrap();
    let _: Option<String> = scheduler.cluster();
    let _: Option<Bytes> = scheduler.data(&update);
    let _: Vec<IpAddr> = scheduler.addresses(&update);
    let _: Option<mesos::CheckStatusInfo> = scheduler.check(&update);
    let _: Option<FaultDomain> = scheduler.master_domain();
    let _ = matches!(
        event.ending(),
        Some(Ending::Removed | Ending::FailedOver | Ending::Refused)
    );

    let mut extras = Extras::default();
    let task: &mut TaskExtras = extras.task(&"t".parse::<TaskId>().unwrap());
    task.limits = BTreeMap::<Name, f64>::new();
    task.check = None::<mesos::CheckInfo>;
    let executor: &mut ExecutorExtras = extras.executor(&"e".parse::<ExecutorId>().unwrap());
    executor.container = None::<mesos::ContainerInfo>;
    executor.user = None::<String>;
    let _: bool = extras.is_empty();
    let tasks = Some(vec![Pending {
        task: Resources::default(),
        count: 1_u32,
    }]);
    let _: Result<(), Ended> = handle
        .call_with(Call::Pending { role, tasks }, extras)
        .await;
}

#[expect(dead_code, reason = "only its types are of interest")]
fn without_io(
    session: &mut Session,
    harness: &Harness<fn(Timestamp, Event) -> Vec<Call>>,
    update: &Update,
) {
    let _: Option<String> = session.take_warning();
    let _: Option<&FaultDomain> = session.master_domain();
    let data: ExecutorData = session.executor_data();
    let _: Option<Bytes> = data.of(update);
    let _: Vec<IpAddr> = data.addresses(update);
    let _: Option<mesos::CheckStatusInfo> = data.check(update);
    let _: Option<&[Pending]> = harness.pending();
}

#[expect(dead_code, reason = "only its types are of interest")]
async fn views(cluster: Cluster) -> Result<(), String> {
    let details: AgentDetails = cluster.details().await?.remove(0);
    let _: (Agent, Option<FaultDomain>) = (details.agent, details.domain);
    let _: [Resources; 2] = [details.reserved, details.reserved_unused];
    let share: Share = cluster.shares().await?.remove(0);
    let _: (String, f64, f64) = (share.role, share.weight, share.dominant);
    let _: [Resources; 2] = [share.consumed, share.guarantees];
    let _: Vec<(Name, Fixed)> = share.limits;
    Ok(())
}

#[expect(dead_code, reason = "only its types are of interest")]
async fn sandboxes(
    masters: &[String],
    (agent, framework, task): (&AgentId, &FrameworkId, &TaskId),
    (window, from): (Window, Position),
) -> Result<(), SandboxesError> {
    let all = Sandboxes::new(masters).unwrap();
    let mut read = all.read(agent, framework, task, "stdout", window).await?;
    let _: Option<Result<Bytes, SandboxesError>> = read.next().await;
    let mut followed = all.follow(agent, framework, task, "stdout", from).await?;
    let _: Option<Result<Piece, SandboxesError>> = followed.next().await;
    let _: Vec<SandboxEntry> = all.list(agent, framework, task, "").await?;
    let _: String = all.read_text(agent, framework, task, "a", 1_u64).await?;
    let _ = [
        SandboxesError::Away,
        SandboxesError::Gone,
        SandboxesError::NotFound,
        SandboxesError::Refused,
    ]
    .map(|error| error(String::new()).is_temporary());
    Ok(())
}

#[expect(dead_code, reason = "only its types are of interest")]
async fn fenced_storage(masters: &[String]) {
    let store = Store::within(None::<String>, masters, "name").unwrap();
    let _: Option<String> = store.cluster();
    let (fence, _): (Fence, Vec<(String, Vec<u8>)>) =
        Fence::open(store, |_: &str| {}).await.unwrap();
    let _: Option<StoreError> = match fence.write(vec![(String::new(), Some(vec![0_u8]))]).await {
        Ok(Fence { .. }) | Err(FenceError::Replaced) => None,
        Err(FenceError::Store(error)) => Some(error),
    };
}

#[expect(dead_code, reason = "only its types are of interest")]
async fn authentication(invitation: Invitation, peer: Peer) -> Result<(), tonic::Status> {
    let newcomer = Newcomer {
        hosts: Vec::new(),
        name: None,
    };
    let enrolled: Enrolled = enroll(&invitation, newcomer).await.unwrap();
    let material: Material = enrolled.material;
    let _: Option<Kind> = material.identity().map(|Identity { kind, .. }| kind);
    let credentials = Credentials::new(material).unwrap();
    tokio::spawn(keep(credentials.clone(), Vec::<String>::new()));
    let _ = matches!(peer.certified, Certified::Nobody | Certified::Somebody(_));
    let guard = Guard::new(credentials);
    let _: Door = guard.of_headers(Some(&peer), &Default::default());
    let door: Door = guard.door(Some(&peer), Some("Bearer token"));
    let _: (bool, bool) = (door.is_certified(), door.asked_by().is_some());
    let caller: Caller = door.caller().await?;
    let _: &[Grant] = caller.grants();
    door.may_in(Right::Run, Object::Role("eng")).await?;
    let pass: Pass = door.may(Right::View, "framework", "task").await?;
    Err(pass.is_over().await)
}
