//! Tasks through the leader over HTTP, beside the same load over gRPC.
//!
//! Each framework has its event stream, one connection for ACCEPT, and a pool of connections on
//! which every update is acknowledged in its own request.

use std::collections::VecDeque;
use std::sync::Arc;

use allotment_proto::scheduler::call;
use allotment_proto::{convert, mesos};
use anyhow::{Context as _, bail};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::client::{
    MesosBenchEncoding, MesosBenchSubscription, MesosCallSender, MesosEventReader,
};
use super::{ensure_running, leader};
use crate::masters::load_clients::LoadClientPlan;
use crate::masters::processes::MasterTrio;
use crate::masters::rate::{self, FRAMEWORKS};
use crate::masters::{MastersBenchContext, number};
use crate::report::BenchFigure;

/// Connections for ACKNOWLEDGE, per framework.
const POOL: usize = 16;

pub(in crate::masters) fn measure(
    context: &MastersBenchContext<'_>,
    seconds: u64,
) -> anyhow::Result<Vec<BenchFigure>> {
    let mut numbers = Vec::new();
    let mut report = |how: &str, (rate, cpu): (f64, f64), target| {
        let what = format!("tasks over {how}, launch to acknowledged end");
        let cost = format!("tasks over {how}: leader's CPU for each");
        numbers.extend([
            number(&what, format!("{rate:.0} /s"), target, ""),
            number(&cost, format!("{:.1} us", cpu * 1e6), "", ""),
        ]);
    };
    for encoding in [MesosBenchEncoding::Json, MesosBenchEncoding::Protobuf] {
        let how = format!("HTTP with {}", encoding.name());
        report(&how, over_http(context, seconds, encoding)?, "5000 /s");
    }
    report("gRPC", rate::rate(context, seconds)?, "");
    Ok(numbers)
}

fn over_http(
    context: &MastersBenchContext<'_>,
    seconds: u64,
    encoding: MesosBenchEncoding,
) -> anyhow::Result<(f64, f64)> {
    let trio = MasterTrio::start(context)?;
    let (fleet, plan) = rate::load(context, &trio)?;
    let master = leader(&trio)?;
    let mut frameworks = JoinSet::new();
    for i in 0..FRAMEWORKS {
        let name = format!("{}{i}", plan.prefix);
        frameworks.spawn(run(master.clone(), encoding, name, plan.clone()));
    }
    let measured = rate::watch(&trio, &fleet, seconds);
    ensure_running(&mut frameworks)?;
    measured
}

/// The offer events that the launcher needs from the event stream.
enum OfferChange {
    Offered(Vec<mesos::Offer>),
    Rescinded(mesos::OfferId),
}

async fn run(
    master: String,
    encoding: MesosBenchEncoding,
    name: String,
    plan: LoadClientPlan,
) -> anyhow::Result<()> {
    let (subscription, events) = MesosBenchSubscription::open(&master, encoding, &name).await?;
    // One permit for each task that may be launched. It also bounds the queues of the pool.
    let room = Arc::new(Semaphore::new(usize::try_from(plan.open_max)?));
    let mut parts = JoinSet::new();
    let mut pool = Vec::new();
    for _ in 0..POOL {
        let (queue, updates) = mpsc::unbounded_channel();
        let caller = subscription.caller().await?;
        parts.spawn(acknowledge(caller, updates, Arc::clone(&room)));
        pool.push(queue);
    }
    let (to_launcher, changes) = mpsc::unbounded_channel();
    parts.spawn(listen(events, to_launcher, pool, Arc::clone(&room)));
    let launcher = HttpTaskLauncher {
        caller: subscription.caller().await?,
        resources: convert::resources_to_wire(&plan.resources, None),
        batch: u32::try_from(plan.batch)?,
        name,
        n_launched: 0,
    };
    parts.spawn(launcher.run(changes, room));
    // A part ends without an error only because another has failed.
    while let Some(ended) = parts.join_next().await {
        ended??;
    }
    Ok(())
}

async fn listen(
    mut events: MesosEventReader,
    launcher: mpsc::UnboundedSender<OfferChange>,
    pool: Vec<mpsc::UnboundedSender<call::Acknowledge>>,
    room: Arc<Semaphore>,
) -> anyhow::Result<()> {
    for connection in pool.iter().cycle() {
        let event = events.next().await?;
        let offered = event.offers.map(|event| OfferChange::Offered(event.offers));
        let rescinded = event
            .rescind
            .map(|event| OfferChange::Rescinded(event.offer_id));
        if (offered.or(rescinded)).is_some_and(|change| launcher.send(change).is_err()) {
            break;
        }
        let Some(status) = event.update.map(|update| update.status) else {
            continue;
        };
        // The offer was rescinded while the ACCEPT was on its way. The task is not counted.
        if status.reason == Some(mesos::task_status::Reason::InvalidOffers.into()) {
            room.add_permits(1);
            continue;
        }
        if status.state() != mesos::TaskState::TaskFinished {
            bail!("a task did not finish: {status:?}");
        }
        let acknowledge = call::Acknowledge {
            agent_id: status.agent_id.context("an update has no agent id")?,
            task_id: status.task_id,
            uuid: status.uuid.context("an update has no uuid")?,
        };
        if connection.send(acknowledge).is_err() {
            break;
        }
    }
    Ok(())
}

async fn acknowledge(
    mut caller: MesosCallSender,
    mut updates: mpsc::UnboundedReceiver<call::Acknowledge>,
    room: Arc<Semaphore>,
) -> anyhow::Result<()> {
    while let Some(update) = updates.recv().await {
        (caller.call(call::Type::Acknowledge, |call| {
            call.acknowledge = Some(update)
        }))
        .await?;
        room.add_permits(1);
    }
    Ok(())
}

struct HttpTaskLauncher {
    caller: MesosCallSender,
    /// The resources of one task.
    resources: Vec<mesos::Resource>,
    batch: u32,
    name: String,
    n_launched: u64,
}

impl HttpTaskLauncher {
    /// Keeps offers until there is room for a batch, as the gRPC frameworks do.
    async fn run(
        mut self,
        mut changes: mpsc::UnboundedReceiver<OfferChange>,
        room: Arc<Semaphore>,
    ) -> anyhow::Result<()> {
        let mut offers = VecDeque::new();
        loop {
            room.acquire_many(self.batch).await?.forget();
            let offer = loop {
                if changes.is_empty()
                    && let Some(offer) = offers.pop_front()
                {
                    break offer;
                }
                match changes.recv().await {
                    Some(OfferChange::Offered(more)) => offers.extend(more),
                    Some(OfferChange::Rescinded(id)) => offers.retain(|offer| offer.id != id),
                    None => return Ok(()),
                }
            };
            let n = self.fitting(&offer);
            room.add_permits((self.batch - n) as usize);
            self.accept(offer, n).await?;
        }
    }

    /// How many tasks fit an offer, up to a batch.
    fn fitting(&self, offer: &mesos::Offer) -> u32 {
        let amount = |resource: &mesos::Resource| resource.scalar.map_or(0.0, |s| s.value);
        let times = |asked: &mesos::Resource| {
            let offered = offer.resources.iter().filter(|r| r.name == asked.name);
            offered.map(amount).sum::<f64>() / amount(asked)
        };
        let most = (self.resources.iter().map(times)).fold(f64::INFINITY, f64::min);
        (1..=self.batch)
            .rfind(|n| f64::from(*n) <= most)
            .unwrap_or(0)
    }

    async fn accept(&mut self, offer: mesos::Offer, n: u32) -> anyhow::Result<()> {
        let task_infos = (0..n).map(|_| self.task(&offer.agent_id)).collect();
        let launch = mesos::offer::Operation {
            r#type: Some(mesos::offer::operation::Type::Launch.into()),
            launch: Some(mesos::offer::operation::Launch { task_infos }),
            ..Default::default()
        };
        let accept = Some(call::Accept {
            offer_ids: vec![offer.id],
            operations: vec![launch],
            // An offer that is too small gets the default filter.
            filters: (n > 0).then_some(mesos::Filters {
                refuse_seconds: Some(0.0),
            }),
        });
        (self
            .caller
            .call(call::Type::Accept, |call| call.accept = accept))
        .await
    }

    fn task(&mut self, agent: &mesos::AgentId) -> mesos::TaskInfo {
        self.n_launched += 1;
        let value = format!("{}-{}", self.name, self.n_launched);
        mesos::TaskInfo {
            name: value.clone(),
            task_id: mesos::TaskId { value },
            agent_id: agent.clone(),
            resources: self.resources.clone(),
            command: Some(mesos::CommandInfo {
                value: Some("true".to_owned()),
                ..Default::default()
            }),
            ..Default::default()
        }
    }
}
