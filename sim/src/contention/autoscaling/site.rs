//! A cluster with the pools controller, its store and its provider.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::runtime::{Framework as _, Input, InputOf, Start};
use allotment_framework_sdk::security::Caller;
use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_pools::core::view::PoolView;
use allotment_pools::core::{
    self as pools, PoolSpec, PoolsCore, PoolsEffect, PoolsNotice, PoolsSettings,
};
use allotment_proto::allot;

use super::provider::{SimProvider, SimProviderBehaviour};
use crate::contention::cluster::ContentionCluster;

pub(super) struct AutoscalingSite {
    pub(super) cluster: ContentionCluster,
    pub(super) provider: SimProvider,
    controller: PoolsCore,
    pub(super) store: BTreeMap<String, Vec<u8>>,
    /// The effects of the last slice. A crash loses them, or only their results.
    effects: VecDeque<PoolsEffect>,
    /// Seconds between two turns of the controller.
    slice: f64,
    /// Whether the controller's calls to the master fail.
    pub(super) is_cut_off: bool,
}

/// Agents of `cores` cores with 2 GiB each, which idle for a minute.
pub(super) fn spec(cores: u64, max: u32) -> PoolSpec {
    PoolSpec {
        provider: "cloud".to_owned(),
        resources: format!("cpus:{cores};mem:{}", cores * 2048),
        max,
        idle_secs: 60,
        ..PoolSpec::default()
    }
}

fn load(cluster: &ContentionCluster, store: &BTreeMap<String, Vec<u8>>, slice: f64) -> PoolsCore {
    let settings = PoolsSettings {
        poll_interval: Duration::from_secs_f64(slice),
        ..PoolsSettings::default()
    };
    let start = Start {
        role: "pools".parse().unwrap(),
        seed: cluster.timestamp().as_nanos(),
        now: cluster.timestamp(),
    };
    PoolsCore::load(settings, start, store.clone().into_iter().collect()).unwrap()
}

impl AutoscalingSite {
    /// A cluster without agents.
    pub(super) fn new() -> Self {
        Self::with(0, &[], 0.5)
    }

    pub(super) fn with(seed: u64, cores: &[u64], slice: f64) -> Self {
        let (cluster, store) = (ContentionCluster::new(seed, cores), BTreeMap::new());
        Self {
            controller: load(&cluster, &store, slice),
            cluster,
            provider: SimProvider::default(),
            store,
            effects: VecDeque::new(),
            slice,
            is_cut_off: false,
        }
    }

    /// Adds or replaces a pool, whose machines boot in 10 s unless the test changes that.
    pub(super) fn pool(&mut self, name: &str, spec: PoolSpec) -> &mut SimProviderBehaviour {
        self.request(pools::PoolChangeRequest::Replace {
            name: name.to_owned(),
            spec: Box::new(spec),
        });
        let behaviour = self.provider.behaviours.entry(name.to_owned());
        behaviour.or_insert_with(|| SimProviderBehaviour {
            boot_seconds: 10.0,
            ..SimProviderBehaviour::default()
        })
    }

    pub(super) fn behaviour(&mut self, pool: &str) -> &mut SimProviderBehaviour {
        self.provider.behaviours.get_mut(pool).unwrap()
    }

    pub(super) fn request(&mut self, request: pools::PoolChangeRequest) {
        self.step(Input::Request(0, request));
    }

    fn step(&mut self, input: InputOf<PoolsCore>) {
        let step = self.controller.step(self.cluster.timestamp(), input);
        for (key, value) in step.persist {
            match value {
                Some(value) => self.store.insert(key, value),
                None => self.store.remove(&key),
            };
        }
        self.effects.extend(step.then);
    }

    fn perform(&mut self, effect: PoolsEffect) -> Option<PoolsNotice> {
        let now = self.cluster.now();
        Some(match effect {
            PoolsEffect::Sync(_) if self.is_cut_off => {
                PoolsNotice::Synced(Err(pools::ProvisioningCallError {
                    message: "no route".to_owned(),
                }))
            }
            PoolsEffect::Sync(request) => match self
                .cluster
                .request(MasterRequest::SyncPools(request.into()))
            {
                MasterReply::Pools(view) => PoolsNotice::Synced(Ok(view)),
                other => panic!("{other:?}"),
            },
            PoolsEffect::Start {
                target,
                number,
                machine,
                ..
            } => {
                let result = self.provider.start(now, &target, &machine);
                PoolsNotice::Started {
                    owner: target.owner,
                    number,
                    result,
                }
            }
            PoolsEffect::List(target) => {
                let result = self.provider.list(now, &target);
                PoolsNotice::Listed {
                    owner: target.owner,
                    result,
                }
            }
            PoolsEffect::Stop { target, id } => {
                let result = self.provider.stop(&mut self.cluster, &target, &id.0);
                PoolsNotice::Stopped {
                    owner: target.owner,
                    id,
                    result,
                }
            }
            PoolsEffect::Release(machines) => PoolsNotice::Released {
                machines,
                result: Ok(()),
            },
            PoolsEffect::Respond(_, outcome) => return outcome.map(|()| None).unwrap(),
            PoolsEffect::Clean(_) => return None,
        })
    }

    /// Kills the controller after the first `n_performed` of its pending effects, and restarts it.
    pub(super) fn crash(&mut self, n_performed: usize) {
        for effect in std::mem::take(&mut self.effects)
            .into_iter()
            .take(n_performed)
        {
            self.perform(effect);
        }
        self.controller = load(&self.cluster, &self.store, self.slice);
    }

    /// One slice. A call to the master is immediate, and any other takes until the next slice.
    pub(super) fn turn(&mut self) {
        self.cluster.advance(self.slice);
        self.provider.tick(&mut self.cluster);
        self.step(Input::Tick);
        for effect in std::mem::take(&mut self.effects) {
            if let Some(notice) = self.perform(effect) {
                self.step(Input::Notice(notice));
            }
        }
    }

    pub(super) fn advance(&mut self, seconds: f64) {
        let end = self.cluster.now() + seconds;
        while self.cluster.now() < end {
            self.turn();
        }
    }

    #[track_caller]
    pub(super) fn until(&mut self, seconds: f64, is_done: impl Fn(&mut Self) -> bool) {
        let end = self.cluster.now() + seconds;
        while !is_done(self) {
            let (now, views) = (
                self.cluster.now(),
                self.controller.views(None, &Caller::anybody()),
            );
            assert!(
                now < end,
                "not within {seconds} s, at {now}: {views:#?}\n{:#?}",
                self.cluster.demand()
            );
            self.turn();
        }
    }

    /// Waits until `count` tasks of this name have started.
    #[track_caller]
    pub(super) fn expect_start(&mut self, name: &str, count: usize, seconds: f64) {
        self.until(seconds, |site| site.cluster.named(name).count() >= count);
    }

    /// Waits until no machine is left at the provider, at the master or in the store.
    #[track_caller]
    pub(super) fn expect_zero(&mut self, seconds: f64) {
        self.until(seconds, |site| {
            site.n_alive("") == 0
                && site.store.keys().all(|key| !key.starts_with("machine/"))
                && site.agents().is_empty()
        });
    }

    pub(super) fn view(&self, pool: &str) -> PoolView {
        self.controller
            .views(Some(pool), &Caller::anybody())
            .remove(0)
    }

    pub(super) fn agents(&mut self) -> Vec<allot::AgentView> {
        match self.cluster.request(MasterRequest::ListAgents) {
            MasterReply::Agents(agents) => agents,
            other => panic!("{other:?}"),
        }
    }

    /// The master's advice for all waiting work.
    pub(super) fn advice(&mut self) -> String {
        let demand = self.cluster.demand().into_iter();
        demand
            .filter_map(|entry| entry.advice)
            .collect::<Vec<_>>()
            .join("\n")
    }

    pub(super) fn n_alive(&self, pool: &str) -> usize {
        self.provider.alive(pool).count()
    }

    pub(super) fn n_starts(&self, pool: &str) -> usize {
        let starts = self.provider.starts.iter();
        starts.filter(|(_, of, _)| of.starts_with(pool)).count()
    }

    /// How many tasks ran to their end, and how many were cut short.
    pub(super) fn outcomes(&self) -> (usize, usize) {
        let ended = self
            .cluster
            .runs
            .iter()
            .filter_map(|run| Some(run.end? >= run.due));
        ended.fold((0, 0), |(completed, cut), is_whole| {
            (
                completed + usize::from(is_whole),
                cut + usize::from(!is_whole),
            )
        })
    }
}
