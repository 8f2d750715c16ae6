//! Which machines jobs want, and which they like: `requirements` and `rank`.
//!
//! Many jobs want the same: HTCondor calls them an autocluster. Each has a number, by which its jobs
//! stand in one line, and a machine is looked at once for all of them. What they have in common is an ad
//! with the attributes that the expressions name, and no others: jobs may differ in all else.

pub(super) mod platform;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_classads::{Ad, Expression, Surroundings, Value, matches, rank};
use allotment_framework_sdk::Offer;
use allotment_proto::allot::JobSpec;
use allotment_types::{AttributeValue, Fixed, Name, Resources};

use super::accounts::Accounts;
use super::job::{Cluster, Size};
use super::limits::{Share, shares};
use crate::submit::spec;
use crate::submit::values::whole;

/// So many are kept whether anybody has them or not.
const KEPT: usize = 256;

/// Those that are known.
#[derive(Debug, Default)]
pub(super) struct Autoclusters {
    numbers: BTreeMap<String, u32>,
    ads: BTreeMap<u32, Ad>,
    /// What their jobs take of what jobs share.
    shares: BTreeMap<u32, Arc<[Share]>>,
    /// What they ask of an agent beside their sizes.
    others: BTreeMap<u32, Resources>,
    last: u32,
    pub(super) accounts: Accounts,
    /// The uids of each account's jobs. `None` is the queue's own user.
    pub(super) uids: BTreeMap<u32, BTreeSet<Option<u32>>>,
    /// The queue's file system domain, if it has one.
    pub(super) domain: Option<String>,
    /// How many there were when those that nobody has were forgotten.
    left: usize,
}

impl Autoclusters {
    /// What a job asks, and its priority.
    pub(super) fn asks(
        &mut self,
        (id, cluster): (u32, &Cluster),
        proc: u32,
        edits: Option<&JobSpec>,
        default_memory_mib: u64,
    ) -> (Size, i32) {
        let (mut size, priority) = cluster.asks(proc, edits, default_memory_mib);
        size.account = self
            .accounts
            .number(cluster.account(proc), cluster.submitted);
        let uid = cluster.template.user.as_ref().map(|user| user.uid);
        self.uids.entry(size.account).or_default().insert(uid);
        if cluster.is_choosy(proc)
            || edits.is_some_and(|edits| {
                edits.requirements.is_some()
                    || edits.rank.is_some()
                    || edits.resources.is_some()
                    || edits.limits.is_some()
            })
        {
            let submitted = cluster.spec(proc);
            let whole = edits.map(|edits| spec::overlay(&submitted, edits));
            let whole = whole.unwrap_or(submitted);
            let shares = shares(&whole, id);
            let ad = of_job(&whole, cluster, size, self.domain.as_deref());
            size.autocluster = self.number(ad, shares, others(&whole));
        }
        (size, priority)
    }

    fn number(&mut self, ad: Ad, shares: Vec<Share>, others: Resources) -> u32 {
        let mut text = format!("{ad}{others}");
        text.extend(shares.iter().map(Share::text));
        if let Some(number) = self.numbers.get(&text) {
            return *number;
        }
        self.last += 1;
        self.numbers.insert(text, self.last);
        self.ads.insert(self.last, ad);
        if !others.is_empty() {
            self.others.insert(self.last, others);
        }
        if !shares.is_empty() {
            self.shares.insert(self.last, shares.into());
        }
        self.last
    }

    /// Forgets those that none of these jobs has, when there are twice as many as after the last time.
    pub(super) fn forget(&mut self, used: impl Iterator<Item = u32>) {
        if self.ads.len() <= KEPT.max(2 * self.left) {
            return;
        }
        let used: BTreeSet<u32> = used.collect();
        self.numbers.retain(|_, number| used.contains(number));
        self.ads.retain(|number, _| used.contains(number));
        self.shares.retain(|number, _| used.contains(number));
        self.others.retain(|number, _| used.contains(number));
        self.left = self.ads.len();
    }

    /// What these jobs take of what jobs share.
    pub(super) fn shares(&self, number: u32) -> Arc<[Share]> {
        self.shares.get(&number).cloned().unwrap_or_default()
    }

    /// What such jobs ask of resources that a size has no place for.
    pub(super) fn others(&self, size: Size) -> Option<&Resources> {
        self.others.get(&size.autocluster)
    }

    /// All that they ask, but ports.
    pub(super) fn resources(&self, size: Size) -> Resources {
        self.others(size)
            .into_iter()
            .fold(size.resources(), |all, others| all.plus(others))
    }

    /// The ad with what these jobs want.
    pub(super) fn get(&self, number: u32) -> Option<&Ad> {
        self.ads.get(&number)
    }
}

fn others(spec: &JobSpec) -> Resources {
    let asked = spec.resources.iter().flat_map(|list| &list.items);
    asked.fold(Resources::default(), |all, one| {
        let amount = Fixed::from_thousandths(whole(&one.value, 1000.0).unwrap_or(0));
        all.with_scalar(one.name.as_str().into(), amount)
    })
}

/// `Requirements`, `Rank` and what they name.
fn of_job(spec: &JobSpec, cluster: &Cluster, size: Size, domain: Option<&str>) -> Ad {
    let mut all = Ad::default();
    let number = |n: u64| Expression::Literal(Value::Int(i64::try_from(n).unwrap_or(i64::MAX)));
    let text = |text: &str| Expression::Literal(Value::Text(text.into()));
    all.insert("Owner", text(&cluster.owner));
    // Without a declared domain, only the queue's own machine shares its files.
    let near = || {
        "TARGET.SharesFiles ? TARGET.FileSystemDomain : \"\""
            .parse()
            .ok()
    };
    if let Some(domain) = domain.map(text).or_else(near) {
        all.insert(super::sharing::FILE_SYSTEM_DOMAIN, domain);
    }
    all.insert("JobUniverse", number(spec.universe.unwrap_or(5).into()));
    all.insert("RequestGPUs", number(size.gpus));
    all.insert("RequestCpus", number(size.cpus_milli.div_ceil(1000)));
    all.insert("RequestMemory", number(size.memory_mib));
    all.insert("RequestDisk", number(size.disk_mib.saturating_mul(1024)));
    for attribute in spec.attributes.iter().flat_map(|list| &list.items) {
        if let Ok(expression) = attribute.value.parse() {
            all.insert(&attribute.name, expression);
        }
    }
    let mut ad = Ad::default();
    let mut named = Vec::new();
    for (name, said) in [("Requirements", &spec.requirements), ("Rank", &spec.rank)] {
        if let Some(Ok(expression)) = said.as_deref().map(str::parse::<Expression>) {
            named.extend(expression.names().into_iter().map(ToOwned::to_owned));
            ad.insert(name, expression);
        }
    }
    while let Some(name) = named.pop() {
        if let Some(expression) = all.get(&name)
            && ad.get(&name).is_none()
        {
            named.extend(expression.names().into_iter().map(ToOwned::to_owned));
            ad.insert(&name, expression.clone());
        }
    }
    ad
}

/// What a machine says of itself, in HTCondor's words, and whether it has the queue's files. What its operator says of it counts more.
pub fn machine(
    (hostname, is_near): (&str, bool),
    (has, total): (&Resources, &Resources),
    attributes: impl IntoIterator<Item = (String, Value)>,
) -> Ad {
    let mut ad = Ad::default();
    let mut put = |name: &str, value: Value| ad.insert(name, Expression::Literal(value));
    let number = |n: u64| Value::Int(i64::try_from(n).unwrap_or(i64::MAX));
    put("MyType", Value::Text("Machine".into()));
    let [major, minor, patch] = crate::submit::branches::VERSION;
    let version = format!("$CondorVersion: {major}.{minor}.{patch} BuildID: Allotment $");
    put("CondorVersion", Value::Text(version.into()));
    put("Machine", Value::Text(hostname.into()));
    put("Name", Value::Text(format!("slot1@{hostname}").into()));
    for name in [
        "HasFileTransfer",
        "HasJobTransferPlugins",
        "HasSelfCheckpointTransfers",
    ] {
        put(name, Value::Bool(true));
    }
    for (name, amount) in has.scalars() {
        if !["cpus", "mem", "disk", "gpus"].contains(&name.as_str()) {
            put(name.as_str(), number(amount.whole()));
        }
    }
    put("SharesFiles", Value::Bool(is_near));
    put("Cpus", number(has.cpus().whole()));
    put("Memory", number(has.mem().whole()));
    let sandboxes = has.filter(|_, lot| lot.disk().is_none());
    put(
        "Disk",
        number(sandboxes.disk().whole().saturating_mul(1024)),
    );
    put("TotalCpus", number(total.cpus().whole()));
    put("TotalMemory", number(total.mem().whole()));
    put("TotalGPUs", number(total.scalar(&Name::GPUS).whole()));
    put("GPUs", number(has.scalar(&Name::GPUS).whole()));
    platform::describe(&mut ad, hostname, attributes);
    ad
}

/// The numbers and texts among the attributes of an offer.
pub(super) fn attributes(offer: &Offer) -> impl Iterator<Item = (String, Value)> {
    offer.attributes.iter().filter_map(|attribute| {
        let value = match &attribute.value {
            AttributeValue::Text(text) => word(text),
            AttributeValue::Scalar(number) => scalar(&number.to_string()),
            AttributeValue::Ranges(_) | AttributeValue::Set(_) => return None,
        };
        Some((attribute.name.to_string(), value))
    })
}

/// One offer, as jobs look at it.
#[derive(Debug)]
pub(super) struct Looked<'a> {
    offer: &'a Offer,
    total: Resources,
    is_near: bool,
    /// An earmarked offer is cut to size, so requirements are matched with the whole agent.
    is_earmarked: bool,
    surroundings: Surroundings,
    ad: OnceCell<Ad>,
    met: RefCell<BTreeMap<u32, bool>>,
}

impl<'a> Looked<'a> {
    pub(super) fn new(
        surroundings: Surroundings,
        offer: &'a Offer,
        total: Resources,
        is_near: bool,
        is_earmarked: bool,
    ) -> Self {
        Self {
            is_earmarked,
            offer,
            total,
            is_near,
            surroundings,
            ad: OnceCell::new(),
            met: RefCell::default(),
        }
    }

    pub(super) const fn offer(&self) -> &'a Offer {
        self.offer
    }

    pub(super) fn ad(&self) -> &Ad {
        self.ad.get_or_init(|| {
            let name = (&*self.offer.hostname, self.is_near);
            let has = if self.is_earmarked {
                &self.total
            } else {
                &self.offer.resources
            };
            machine(name, (has, &self.total), attributes(self.offer))
        })
    }

    /// Whether the machine will do.
    pub(super) fn meets(&self, all: &Autoclusters, number: u32) -> bool {
        let Some(job) = all.get(number) else {
            return true;
        };
        let look = || matches(job, self.ad(), &self.surroundings);
        *self.met.borrow_mut().entry(number).or_insert_with(look)
    }

    /// How much it is liked.
    pub(super) fn liked(&self, all: &Autoclusters, number: u32) -> f64 {
        let job = all.get(number).filter(|job| job.get("Rank").is_some());
        job.map_or(0.0, |job| rank(job, self.ad(), &self.surroundings))
    }
}

/// A number as an operator wrote it.
pub fn scalar(text: &str) -> Value {
    let whole = text.parse().map(Value::Int);
    whole.unwrap_or_else(|_| text.parse().map_or_else(|_| word(text), Value::Real))
}

/// Agents have numbers and texts alone; `True` and `False`, as HTCondor's configuration spells them, are truth values.
fn word(text: &str) -> Value {
    match text {
        "True" | "TRUE" => Value::Bool(true),
        "False" | "FALSE" => Value::Bool(false),
        text => Value::Text(text.into()),
    }
}
