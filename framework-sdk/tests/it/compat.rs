//! A framework as programs outside of this repository are written, with every name and shape that
//! the public SDK has had since its first version. It is not to be brought up to date: what does not
//! compile here does not compile there either. New names may be added to the SDK beside these.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use allotment_framework_sdk::api::{
    Attribute, AttributeValue, Call, Command, Event, Executor, ExecutorNews, FaultDomain,
    InverseOffer, Offer, Operation, Reason, Source, Task, TaskState, TerminalSize, Unavailability,
    Update, Uri,
};
use allotment_framework_sdk::config::{ConfigError, FAILOVER_TIMEOUT_MAX, MASTERS_MAX, master_url};
use allotment_framework_sdk::election::check_lease;
use allotment_framework_sdk::sandbox::{
    self, Piece, Position, Sandbox, SandboxEntry, SandboxError, Window,
};
use allotment_framework_sdk::session::{Effect, Input, Session};
use allotment_framework_sdk::testing::Harness;
use allotment_framework_sdk::wants::{
    Capability, Constraint, Constraints, Demand, Predicate, Selector, Wants,
};
use allotment_framework_sdk::{
    Candidate, Cluster, Config, Election, Entry, Expected, Handle, Scheduler, Standing, Store,
    StoreError, StoreOp, Terms, Watch, WatchEvent, driver, executor, leader,
};
use allotment_proto::allot::{SandboxSummary, TaskExit};
use allotment_types::{
    AgentId, ExecutorId, FrameworkId, OfferId, Resources, Role, TaskId, Timestamp,
};

/// Keeps one task running, and counts how often it ended.
#[derive(Default)]
struct Keeper {
    ends: u32,
    runs: Option<TaskId>,
    heard: Vec<&'static str>,
}

impl Keeper {
    /// Every event, with all that it holds and without a `_` that would take in a new one.
    fn step(&mut self, _now: Timestamp, event: Event) -> Vec<Call> {
        match event {
            Event::Subscribed { framework } => {
                let _: FrameworkId = framework;
                self.heard.push("subscribed");
                vec![Call::Reconcile(Vec::new())]
            }
            Event::Disconnected { reason } => {
                let _: String = reason;
                self.heard.push("disconnected");
                Vec::new()
            }
            Event::Offers(offers) => offers.into_iter().map(|o| self.on_offer(o)).collect(),
            Event::InverseOffers(asked) => {
                let asked = asked.into_iter().map(|InverseOffer { id, .. }| id);
                vec![Call::AcceptInverse {
                    offers: asked.collect(),
                    refuse_for: None,
                }]
            }
            Event::Update(update) => self.on_update(update),
            Event::InverseRescinded(offer) | Event::Rescinded(offer) => {
                let _: OfferId = offer;
                Vec::new()
            }
            Event::AgentLost(agent) => {
                let _: AgentId = agent;
                Vec::new()
            }
            Event::Executor {
                agent: _,
                executor: _,
                news: ExecutorNews::Message(_) | ExecutorNews::Ended(_),
            } => Vec::new(),
            Event::Rejected { call, message } => panic!("{call}: {message}"),
            Event::Error(message) => panic!("{message}"),
        }
    }

    fn on_offer(&mut self, offer: Offer) -> Call {
        let needs: Resources = "cpus:1; mem:32".parse().unwrap();
        if self.runs.is_some() || !offer.resources.contains(&needs) {
            return offer.decline(Duration::from_secs(1));
        }
        let id: TaskId = format!("keep-{}", self.ends).parse().unwrap();
        self.runs = Some(id.clone());
        Call::Accept {
            agent: offer.agent,
            offers: vec![offer.id],
            tasks: vec![Task {
                id,
                name: "keep".to_owned(),
                resources: needs,
                command: Command::Exec {
                    program: "sleep".to_owned(),
                    arguments: vec!["60".to_owned()],
                },
                env: BTreeMap::new(),
                uris: vec![Uri {
                    value: "/etc/hostname".to_owned(),
                    executable: false,
                    extract: false,
                    cache: false,
                    output_file: None,
                }],
                user: None,
                kill_grace: None,
                labels: BTreeMap::new(),
                health_check: None,
                discovery: None,
                shared_folders: BTreeMap::new(),
                terminal: Some(TerminalSize {
                    rows: 24,
                    columns: 80,
                }),
            }],
            refuse_for: None,
        }
    }

    fn on_update(&mut self, update: Update) -> Vec<Call> {
        let calls = Vec::from_iter(update.acknowledgement());
        // Whoever takes it apart names every field.
        let Update {
            task,
            agent: _,
            state,
            message: _,
            reason: _,
            source: _,
            exit: _,
            sandbox: _,
            healthy: _,
            timestamp: _,
            uuid: _,
        } = update;
        if state == TaskState::TaskFinished && self.runs == Some(task) {
            self.runs = None;
            self.ends += 1;
        }
        calls
    }
}

#[test]
fn a_framework_of_the_first_version_still_runs() {
    let keeper = Rc::new(RefCell::new(Keeper::default()));
    let core = keeper.clone();
    let mut cluster = Harness::new(move |now, event| core.borrow_mut().step(now, event));
    cluster.agent("a1", "cpus:2; mem:64");
    cluster.subscribed();
    for (n, id) in ["keep-0", "keep-1"].into_iter().enumerate() {
        cluster.offer();
        assert_eq!(cluster.launched(), [id]);
        cluster.running(id);
        cluster.finished(id);
        assert_eq!(keeper.borrow().ends as usize, n + 1);
    }
    cluster.disconnected();
    cluster.advance(Duration::from_secs(1));
    cluster.subscribed();
    assert_eq!(
        keeper.borrow().heard,
        ["subscribed", "disconnected", "subscribed"]
    );
    assert_eq!(cluster.held_offers(), 0);
    assert!(cluster.unacknowledged().is_empty());
}

#[test]
fn tests_that_build_events_by_hand_still_do() {
    let update = Update {
        task: "t".parse().unwrap(),
        agent: Some("A1".parse().unwrap()),
        state: TaskState::TaskFailed,
        message: None,
        reason: Some(Reason::CommandExecutorFailed),
        source: Source::Agent,
        exit: Some(TaskExit {
            code: Some(1),
            ..TaskExit::default()
        }),
        sandbox: Some(SandboxSummary::default()),
        healthy: Some(true),
        timestamp: 0.0,
        uuid: None,
    };
    assert!(update.is_terminal() && update.acknowledgement().is_none());
    let offer = Offer {
        id: "O1".parse().unwrap(),
        agent: "A1".parse().unwrap(),
        hostname: "node1".to_owned(),
        agent_url: "http://node1:5051".to_owned(),
        role: Role::star(),
        resources: Resources::EMPTY,
        attributes: vec![Attribute {
            name: "rack".to_owned(),
            value: AttributeValue::Text("r7".to_owned()),
        }],
        domain: None::<FaultDomain>,
        unavailability: Some(Unavailability {
            start: Timestamp::from_secs(1),
            duration: None,
        }),
    };
    assert!(matches!(offer.accept(Vec::new()), Call::Accept { .. }));
}

#[test]
fn every_call_is_still_said_the_same_way() {
    let (agent, role): (AgentId, Role) = ("A1".parse().unwrap(), Role::star());
    let id: ExecutorId = "e".parse().unwrap();
    let command = Command::Shell("./serve".to_owned());
    let executor = Executor {
        id: id.clone(),
        resources: Resources::EMPTY,
        command: Some(command.clone()),
        env: BTreeMap::new(),
        uris: Vec::new(),
        shutdown_grace: None,
    };
    assert_eq!(
        executor,
        Executor::custom(id.clone(), Resources::EMPTY, command)
    );
    let hosted = Command::InExecutor {
        executor: Box::new(executor),
        data: "7".into(),
    };
    let task = Task::new("t".parse().unwrap(), "cpus:1".parse().unwrap(), hosted);
    let wants = Wants {
        constraints: BTreeMap::from([(
            role.clone(),
            Constraints {
                groups: vec![vec![Constraint {
                    selector: Selector::Attribute("rack".to_owned()),
                    predicate: Predicate::Equals("r7".to_owned()),
                }]],
            },
        )]),
        min_allocatable: BTreeMap::new(),
    };
    let calls = [
        Call::Operate {
            agent: agent.clone(),
            offers: Vec::new(),
            operations: vec![
                Operation::Reserve(Resources::EMPTY),
                Operation::Create(Resources::EMPTY),
                Operation::Launch(vec![task.clone()]),
                Operation::LaunchGroup {
                    executor: Executor::default_one(id.clone()),
                    tasks: vec![task],
                },
                Operation::Destroy(Resources::EMPTY),
                Operation::Unreserve(Resources::EMPTY),
            ],
            refuse_for: None,
        },
        Call::Decline {
            offers: Vec::new(),
            refuse_for: None,
        },
        Call::Revive,
        Call::Suppress,
        Call::Demand {
            role: role.clone(),
            demand: Some(Demand {
                bundle: Resources::EMPTY,
                count: 1,
                hole: false,
            }),
        },
        Call::Update {
            roles: vec![role],
            wants,
        },
        Call::DeclineInverse {
            offers: Vec::new(),
            refuse_for: None,
        },
        Call::Kill {
            task: "t".parse().unwrap(),
            agent: None,
            grace: None,
        },
        Call::Message {
            agent: agent.clone(),
            executor: id.clone(),
            data: "?".into(),
        },
        Call::ShutdownExecutor {
            agent: agent.clone(),
            executor: id,
        },
        Call::Acknowledge {
            agent,
            task: "t".parse().unwrap(),
            uuid: vec![0; 16].into(),
        },
        Call::Teardown,
    ];
    assert_eq!(calls.len(), 12);
}

#[test]
fn settings_still_have_their_names() {
    let config = Config {
        masters: vec!["127.0.0.1:5050".to_owned()],
        name: "keeper".to_owned(),
        user: "root".to_owned(),
        roles: vec![Role::star()],
        framework_id: None,
        failover_timeout: Duration::ZERO,
        webui_url: None,
        wants: Wants::default(),
        capabilities: BTreeSet::from([Capability::Revocable]),
        suppressed: false,
        events_max: 16,
        calls_max: 16,
    };
    assert_eq!(config.validate(), Ok(()));
    assert!(matches!(
        Config::new("nowhere", "keeper").validate(),
        Err(ConfigError::Master { .. })
    ));
    assert!(master_url("a:1").is_ok() && MASTERS_MAX > 1 && !FAILOVER_TIMEOUT_MAX.is_zero());

    let mut session = Session::new(&config, 1).unwrap();
    for effect in session.step(Timestamp::from_secs(1), Input::Tick).then {
        match effect {
            Effect::Connect {
                connection: _,
                master,
                subscribe: _,
            } => assert_eq!(master, "http://127.0.0.1:5050"),
            Effect::Disconnect
            | Effect::Send(_)
            | Effect::Deliver(_)
            | Effect::Refused(_)
            | Effect::End => panic!("nothing else comes first"),
        }
    }
}

/// What needs a cluster is compiled alone.
#[allow(dead_code, reason = "only its types are of interest")]
async fn everything_else(master: &str) -> Result<(), Box<dyn std::error::Error>> {
    let masters = [master.to_owned()];
    let mut scheduler = Scheduler::connect(Config::new(master, "keeper"))?;
    let handle: Handle = scheduler.handle();
    let framework = scheduler.framework().cloned().ok_or("not subscribed")?;
    let mut events: Vec<Event> = Vec::new();
    let _: usize = scheduler.next_batch(&mut events).await;
    let _: Option<Event> = scheduler.next().await;
    let ended: Result<(), driver::Ended> = handle.call(Call::Revive).await;
    ended?;
    let _: Result<(), Call> = handle.try_call(Call::Suppress);
    scheduler.call(Call::Revive).await?;
    scheduler.call_all([Call::Revive]).await?;
    scheduler.stop().await;

    let task: TaskId = "t".parse()?;
    let sandbox = Sandbox::connect("http://127.0.0.1:5051").await?;
    let entries: Vec<SandboxEntry> = sandbox.list(&framework, &task, "").await?;
    let window = Window {
        offset: 0,
        length: None,
        follow: entries.is_empty(),
    };
    let url = "http://127.0.0.1:5051";
    let _ = sandbox.read(&framework, &task, "stdout", window).await?;
    let _ = sandbox::read(url, &framework, &task, "stdout", window).await?;
    let _ = sandbox::list(url, &framework, &task, "").await?;
    let text = sandbox::read_text(url, &framework, &task, "stdout", 10).await;
    match text {
        Ok(text) => drop::<String>(text),
        Err(
            SandboxError::Unavailable(text)
            | SandboxError::NotFound(text)
            | SandboxError::Refused(text),
        ) => return Err(text.into()),
    }
    let from = Position {
        file: None,
        offset: 0,
    };
    let _ = sandbox.follow(&framework, &task, "stdout", from).await?;
    let _: fn(Piece) -> Position = |piece| piece.next;

    let store = Store::new(&masters, "keeper")?;
    let write = StoreOp {
        key: "k".to_owned(),
        value: Some("v".into()),
        expected: Expected::Any,
        lease: None,
    };
    match store.commit(&[write, StoreOp::delete("old")]).await {
        Ok(version) => assert!(version > 0),
        Err(StoreError::Conflict { .. } | StoreError::Unavailable { .. }) => {}
        Err(error @ (StoreError::TooLarge(_) | StoreError::Refused(_))) => return Err(error.into()),
    }
    let entries: Vec<Entry> = store.list("").await?;
    drop(entries);
    let mut watch: Watch = store.watch("").await?;
    let _: Result<WatchEvent, StoreError> = watch.next().await;

    let lease = Duration::from_secs(10);
    check_lease(lease)?;
    let terms = Terms {
        key: "leader".to_owned(),
        lease,
        url: "http://127.0.0.1:1".to_owned(),
        alone: false,
    };
    let election = Election::start(store, terms);
    match election.standing() {
        Standing::Follows(Candidate { url, process: _ }) => drop(url),
        Standing::Unknown(_) | Standing::Leads => {}
    }

    for agent in Cluster::new(&masters)?.agents().await? {
        let _: (String, String, bool, Resources) =
            (agent.id, agent.hostname, agent.active, agent.unused);
    }
    let leader: leader::Leader = leader::find(&masters).await?;
    drop::<String>(leader.url);
    Ok(())
}

/// An executor of the first version.
#[allow(dead_code, reason = "only its types are of interest")]
async fn an_executor() -> Result<(), executor::ExecutorError> {
    let mut executor = executor::Executor::connect()?;
    while let Some(event) = executor.next().await {
        match event {
            executor::Event::Subscribed => {}
            executor::Event::Launch(executor::Task { id, data, .. }) => {
                executor.update(&id, TaskState::TaskRunning, None);
                executor.message(data);
            }
            executor::Event::Kill { task, grace: _ } => {
                executor.update(&task, TaskState::TaskKilled, Some("as asked"));
            }
            executor::Event::Message(_) => {}
            executor::Event::Shutdown => break,
        }
    }
    executor.close().await;
    Ok(())
}
