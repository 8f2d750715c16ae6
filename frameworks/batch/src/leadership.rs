//! Of several batch processes with one data folder one has the queue; the life of this one.
//!
//! The lock of the database decides: whoever has it open serves, and a process that stands still
//! keeps it. The election over a key of the masters' store says who is to open it next, where
//! clients find it, and lets a process go that others have given up on.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_framework_sdk::default_role::{self, DefaultRole};
use allotment_framework_sdk::sandbox::Sandboxes;
use allotment_framework_sdk::{self as sdk, Cluster, Election, Scheduler, Standing};
use allotment_types::{FrameworkId, Role};
use tokio::sync::{oneshot, watch};
use tracing::{info, warn};

use crate::clock;
use crate::config::{Config, FAILOVER_TIMEOUT};
use crate::core::record::Durable;
use crate::core::sharing::Sharing;
use crate::core::{Core, Settings};
use crate::edge;
use crate::edge::chirp::Tokens;
use crate::edge::driver::{Callers, Driver};
use crate::edge::rights::Rules;
use crate::edge::serve::Server;
use crate::edge::spool::Spool;
use crate::edge::standby::Stage;
use crate::edge::transfer::{Agents, Transfers};
use crate::metrics::Metrics;
use crate::running::Died;
use crate::store::{Store, StoreError};

/// How often a lock that another process has is tried.
const LOCK_RETRY: Duration = Duration::from_millis(200);

/// The queue, open for this process alone.
pub(crate) type Opened = (Store, Durable);

/// What this process begins with whenever it has the queue.
pub(crate) struct Process {
    pub(crate) config: Config,
    pub(crate) cluster: Arc<Cluster>,
    /// Where others reach it, `http://host:port`.
    pub(crate) advertised: String,
    /// The masters' store, which knows the cluster that the queue belongs to.
    pub(crate) shared: sdk::Store,
    pub(crate) stage: watch::Sender<Stage>,
}

/// Why this process has the queue no more.
enum End {
    Stopped,
    /// Another process waits for the queue.
    Deposed(String),
}

impl Process {
    pub(crate) fn subscription(&self, framework: Option<FrameworkId>) -> sdk::Config {
        let config = &self.config;
        sdk::Config {
            masters: config.masters.clone(),
            name: config.name.clone(),
            user: config.user.clone(),
            roles: vec![config.role.clone()],
            framework_id: framework,
            failover_timeout: FAILOVER_TIMEOUT,
            webui_url: Some(self.advertised.clone()),
            suppressed: true,
            // Jobs may ask for GPUs, and allow revocable cores.
            capabilities: [sdk::Capability::Gpus, sdk::Capability::Revocable].into(),
            // A turn acknowledges and launches thousands of tasks without waiting for room.
            calls_max: 65_536,
            ..sdk::Config::default()
        }
    }

    /// The queue's own role; a new queue records its default beside the database.
    fn role(&self, durable: &Durable) -> std::io::Result<Role> {
        let config = &self.config;
        let (role, file) = (
            DefaultRole::new(config.role.clone(), config.role_if_new.clone()),
            config.data_dir.join(default_role::KEY),
        );
        let stored = file
            .try_exists()?
            .then(|| std::fs::read(&file))
            .transpose()?;
        if let Some(name) = role.choose(
            stored.as_deref(),
            durable.framework.is_none() && durable.next_cluster <= 1,
        ) {
            std::fs::write(&file, name)?;
            std::fs::File::open(&file)?.sync_all()?;
        }
        Ok(role.get().clone())
    }

    /// Where agents fetch input: where there are certificates they ask for this process's, which
    /// their own authority signed.
    fn spool_url(&self) -> String {
        if self.config.credentials.are_there() {
            self.advertised.replacen("http://", "https://", 1)
        } else {
            self.advertised.clone()
        }
    }

    pub(crate) async fn open(&self) -> Result<Opened, StoreError> {
        let (folder, history_max) = (self.config.data_dir.clone(), self.config.history_max);
        let opening = tokio::task::spawn_blocking(move || Store::open(&folder, history_max));
        opening.await.unwrap_or_else(|error| {
            Err(StoreError::Io {
                what: "cannot open",
                path: self.config.data_dir.clone(),
                source: std::io::Error::other(error),
            })
        })
    }

    /// Serves when it may and stands by when it may not, until it is told to stop.
    ///
    /// # Errors
    /// Why it cannot go on.
    pub(crate) async fn run(
        self,
        mut election: Election,
        mut opened: Option<Opened>,
        mut stop: oneshot::Receiver<()>,
    ) -> Result<(), Died> {
        let ended = loop {
            if let Standing::Follows(leader) = election.standing() {
                // It may be waiting for the lock.
                drop(opened.take());
                let leader = leader.url;
                info!(
                    leader,
                    "another process serves this queue; this one stands by"
                );
                self.stage.send_replace(Stage::Standby(leader));
                tokio::select! {
                    _ = election.changed() => continue,
                    _ = &mut stop => break Ok(()),
                }
            }
            let queue = match opened.take() {
                Some(queue) => queue,
                None => match self.open().await {
                    Ok(queue) => queue,
                    Err(error) if error.is_in_use() => {
                        self.wait();
                        tokio::select! {
                            () = tokio::time::sleep(LOCK_RETRY) => continue,
                            _ = &mut stop => break Ok(()),
                        }
                    }
                    Err(error) => {
                        let reason = error.to_string();
                        break Err(Died { reason });
                    }
                },
            };
            match self.lead(queue, &mut election, &mut stop).await {
                Ok(End::Stopped) => break Ok(()),
                Ok(End::Deposed(leader)) => {
                    warn!(
                        leader,
                        "another process was elected; this one gives the queue up"
                    );
                }
                Err(died) => break Err(died),
            }
        };
        election.leave().await;
        ended
    }

    /// The lock is not free.
    fn wait(&self) {
        let reason = format!(
            "another process keeps the lock of {} although this one may have the queue: it stands \
             still, cannot reach the masters, or its machine just died; wake or end it, and this \
             one takes over",
            self.config.data_dir.display()
        );
        self.stage.send_if_modified(|stage| {
            let known = matches!(stage, Stage::Waiting(known) if *known == reason);
            if !known {
                warn!(reason, "the queue cannot be taken over yet");
                *stage = Stage::Waiting(reason);
            }
            !known
        });
    }

    /// Serves the queue until another process is to do so.
    async fn lead(
        &self,
        (store, durable): Opened,
        election: &mut Election,
        stop: &mut oneshot::Receiver<()>,
    ) -> Result<End, Died> {
        let config = &self.config;
        if let Some(cluster) = self.shared.cluster() {
            let kept = Store::keep_cluster(&config.data_dir, &cluster);
            kept.map_err(|error| Died {
                reason: error.to_string(),
            })?;
        }
        let framework = Arc::new(Mutex::new(durable.framework.clone()));
        let role = self.role(&durable).map_err(|error| Died {
            reason: format!(
                "cannot use {}: {error}",
                config.data_dir.join(default_role::KEY).display()
            ),
        })?;
        let subscription = sdk::Config {
            roles: vec![role.clone()],
            ..self.subscription(durable.framework.clone())
        };
        let kept = edge::kept::make_root(&config.data_dir).map_err(|error| Died {
            reason: format!(
                "cannot make a folder in {}: {error}",
                config.data_dir.display()
            ),
        })?;
        let settings = Settings {
            kept: kept.clone(),
            maps: config.user_maps.clone(),
            hostname: config.hostname.clone(),
            default_memory_mib: config.default_memory_mib,
            queue_max: config.queue_max,
            zone: jiff::tz::TimeZone::system(),
            seed: uuid::Uuid::new_v4().as_u64_pair().0,
            role: role.clone(),
            container_user: numbers_of(&config.user),
            limits: config.limits.clone(),
            unreachable_grace: config.unreachable_grace,
            sharing: Sharing {
                domain: config.file_system_domain.clone(),
                runs_as_queue: config.user == process_user(),
            },
        };
        let tokens = Tokens::open(
            &config.data_dir,
            &self.advertised,
            config.credentials.clone(),
        );
        let tokens = Arc::new(tokens.map_err(|error| Died {
            reason: format!("cannot write to {}: {error}", config.data_dir.display()),
        })?);
        let core = Core::recover(settings, durable, clock::now());
        let scheduler =
            Scheduler::within(self.shared.cluster(), subscription).map_err(|error| Died {
                reason: error.to_string(),
            })?;
        let (requests, received) = edge::requests();
        let metrics = Arc::new(Metrics::new());
        metrics.update(&core);
        let spool = Arc::new(Spool::new(self.spool_url()));
        let sandboxes = Sandboxes::new(&config.masters).map_err(|error| Died {
            reason: error.to_string(),
        })?;
        let agents = Agents {
            sandboxes,
            cluster: Arc::clone(&self.cluster),
            framework: Arc::clone(&framework),
        };
        let server = Server {
            requests,
            reader: store.reader(),
            agents: agents.clone(),
            spool: Arc::clone(&spool),
            tokens: Arc::clone(&tokens),
            metrics: Arc::clone(&metrics),
            default_memory_mib: config.default_memory_mib,
            kept,
            graphs: Arc::default(),
            rules: Arc::new(Rules {
                role: role.to_string(),
                path: format!("/{}", config.name),
                user: process_user(),
                as_owners: (config.multi_user || config.as_owners && config.user == "root")
                    && nix::unistd::geteuid().is_root(),
            }),
        };
        let driver = Driver {
            core,
            store: Some(store),
            handle: scheduler.handle(),
            scheduler,
            requests: received,
            transfers: Transfers::new(agents),
            framework,
            spool,
            tokens,
            metrics,
            callers: Callers::default(),
            unsent: VecDeque::new(),
            traces: allotment_traces::Traces::of_environment("allot-batch", "cluster"),
        };
        self.stage
            .send_replace(Stage::Serving(server.clone().router()));
        let (end, ended) = oneshot::channel();
        let mut serving = std::pin::pin!(driver.run(ended));
        let why = tokio::select! {
            ended = &mut serving => return ended.map(|()| End::Stopped),
            leader = election.follows() => End::Deposed(leader.url),
            _ = stop => End::Stopped,
            never = server.keep_tidy() => match never {},
            never = server.keep_measuring(&config.credentials) => match never {},
        };
        let giving_up = "the queue is given up".to_owned();
        self.stage.send_replace(Stage::Waiting(giving_up));
        let _ = end.send(());
        serving.await?;
        Ok(why)
    }
}

/// `uid:gid` of a user of this machine, or the uid that was given instead of a name; `None`: there
/// is none of that name.
fn numbers_of(user: &str) -> Option<String> {
    match allotment_security::accounts::by_name(user).ok().flatten() {
        Some(known) => Some(format!("{}:{}", known.uid, known.gid)),
        None => user.parse().ok().map(|uid: u32| uid.to_string()),
    }
}

/// The name of the Unix user as whom this process works; his number when he has no name.
fn process_user() -> String {
    allotment_security::accounts::current_user()
}
