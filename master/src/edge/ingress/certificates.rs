//! Chooses each host's certificate, and says which ones ACME must supply. It does no I/O.
//!
//! A host always has one: while the certificate that it asks for is unavailable, it gets one of the
//! cluster's CA, and its view says why.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_routes::internal::wire::node_entry::Value;
use allotment_routes::internal::wire::{
    CertificateView, HostCertificate, IngressSettings, ServedCertificate,
};
use allotment_routes::route::ANY_HOST;
use allotment_security::Authority;
use allotment_types::{ExponentialBackoff, Timestamp};
use bytes::Bytes;

use super::feed::NodeFeed;
use super::pem::{CertificateError, HeldCertificate};
use super::renewal::RenewalAdvice;

/// Let's Encrypt allows five failed validations of a name in an hour.
const ORDER_BACKOFF: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_secs(60), Duration::from_secs(6 * 3600));
/// They share a namespace of the store.
const ACME_CERTIFICATES_MAX: usize = 2000;
/// The name in the certificate for clients that ask for no known host.
const DEFAULT_NAME: &str = "ingress.invalid";

/// Which certificate a route asks for. The first in this order decides for a host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CertificateWish {
    Supplied(SuppliedId),
    Acme,
    Cluster,
    Automatic,
}

/// A certificate that a user supplies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SuppliedId {
    Secret(String),
    /// With the entry key of its definition.
    Inline {
        owner: String,
        name: String,
    },
}

impl SuppliedId {
    fn source(&self) -> String {
        match self {
            Self::Secret(path) => format!("secret {path}"),
            Self::Inline { name, .. } => format!("inline {name}"),
        }
    }

    fn entry_key(&self) -> String {
        match self {
            Self::Secret(path) => format!("certificate/secret{path}"),
            Self::Inline { owner, name } => format!("certificate/inline/{owner}/{name}"),
        }
    }
}

/// The CA for hosts without another certificate.
#[derive(Debug)]
pub(super) struct HostIssuer {
    pub(super) authority: Authority,
    pub(super) intermediates: Vec<Bytes>,
    /// Otherwise the cluster is not secured, and nobody trusts this CA.
    pub(super) is_clusters: bool,
    /// The masters' own names, which no route may be certified for.
    pub(super) reserved_hosts: Vec<String>,
}

/// A certificate from ACME.
#[derive(Debug)]
pub(super) struct OrderedCertificate {
    pub(super) held: HeldCertificate,
    pub(super) issued_at: Timestamp,
    pub(super) directory_url: String,
    /// Present once this leader has asked the server.
    pub(super) advice: Option<RenewalAdvice>,
}

impl OrderedCertificate {
    fn renew_at(&self) -> Timestamp {
        let Some(advised) = self.advice.and_then(|it| it.renew_at) else {
            return self.held.renew_at(self.issued_at);
        };
        // A faulty server must cause neither a loop of orders nor an expiry.
        let life = self.held.expires_at.since(self.issued_at);
        advised.clamp(self.issued_at + life / 1000, self.issued_at + life * 9 / 10)
    }
}

#[derive(Debug, Default)]
struct HostState {
    /// Each with the entry key of the definition that has it.
    wishes: BTreeSet<(CertificateWish, String)>,
    issued: Option<(HeldCertificate, Timestamp)>,
    /// The entry key of its certificate.
    served: Option<String>,
    view: CertificateView,
    review_at: Option<Timestamp>,
    n_failed_orders: u32,
    /// Why the last order failed, and when the next may start.
    order_failure: Option<(String, Timestamp)>,
    /// An order or a question about renewal is in progress.
    is_ordering: bool,
}

#[derive(Debug, Default)]
pub(super) struct CertificateChooser {
    hosts: BTreeMap<String, HostState>,
    dirty: BTreeSet<String>,
    reviews: BTreeSet<(Timestamp, String)>,
    supplied: BTreeMap<SuppliedId, SuppliedState>,
    pub(super) ordered: BTreeMap<String, OrderedCertificate>,
    /// The hosts for which an order should start.
    due_orders: BTreeSet<String>,
    /// The hosts whose time of renewal should be asked for.
    due_questions: BTreeSet<String>,
    /// The number of hosts that use each entry.
    n_users: BTreeMap<String, usize>,
    issuer: Option<HostIssuer>,
}

#[derive(Debug, Default)]
struct SuppliedState {
    /// The last valid one, so that a faulty replacement does not end a working site.
    held: Option<HeldCertificate>,
    error: Option<CertificateError>,
    hosts: BTreeSet<String>,
}

struct Choice {
    entry_key: String,
    held: HeldCertificate,
    source: String,
}

impl CertificateChooser {
    pub(super) fn set_wish(
        &mut self,
        host: &str,
        wish: (CertificateWish, String),
        is_present: bool,
    ) {
        let wishes = &mut self.hosts.entry(host.to_owned()).or_default().wishes;
        if let CertificateWish::Supplied(id) = &wish.0 {
            self.supplied
                .entry(id.clone())
                .or_default()
                .hosts
                .insert(host.to_owned());
        }
        match is_present {
            true => wishes.insert(wish),
            false => wishes.remove(&wish),
        };
        self.dirty.insert(host.to_owned());
    }

    /// Whether a route or the operator has asked for it.
    pub(super) fn needs(&self, id: &SuppliedId) -> bool {
        self.supplied.contains_key(id)
    }

    /// Records the current value of a secret or an inline certificate.
    pub(super) fn supply(
        &mut self,
        id: SuppliedId,
        read: Result<HeldCertificate, CertificateError>,
    ) {
        let state = self.supplied.entry(id).or_default();
        match read {
            Ok(held) => (state.held, state.error) = (Some(held), None),
            Err(error) => state.error = Some(error),
        }
        self.dirty.extend(state.hosts.iter().cloned());
    }

    pub(super) fn withdraw(&mut self, id: &SuppliedId) {
        self.dirty.extend(
            self.supplied
                .remove(id)
                .into_iter()
                .flat_map(|state| state.hosts),
        );
    }

    pub(super) fn set_issuer(&mut self, issuer: HostIssuer) {
        self.issuer = Some(issuer);
        self.hosts
            .values_mut()
            .for_each(|state| state.issued = None);
        self.review_all();
    }

    /// Chooses again for every host, and lets failed orders start again at once.
    pub(super) fn review_all(&mut self) {
        self.hosts.entry(ANY_HOST.to_owned()).or_default();
        self.hosts
            .values_mut()
            .for_each(|state| state.order_failure = None);
        self.dirty.extend(self.hosts.keys().cloned());
    }

    pub(super) fn next_review(&self) -> Option<Timestamp> {
        self.reviews.first().map(|(at, _)| *at)
    }

    pub(super) fn view(&self, host: &str) -> Option<&CertificateView> {
        self.hosts
            .get(host)
            .filter(|state| state.served.is_some())
            .map(|state| &state.view)
    }

    pub(super) fn has_host(&self, host: &str) -> bool {
        self.hosts.contains_key(host)
    }

    /// The next host to order a certificate for.
    pub(super) fn start_order(&mut self) -> Option<String> {
        let host = self.due_orders.pop_first()?;
        self.hosts.get_mut(&host)?.is_ordering = true;
        Some(host)
    }

    /// The next host whose time of renewal is to be asked for.
    pub(super) fn start_question(&mut self) -> Option<String> {
        let host = self.due_questions.pop_first()?;
        self.hosts.get_mut(&host)?.is_ordering = true;
        Some(host)
    }

    pub(super) fn on_advice(&mut self, host: &str, advice: RenewalAdvice) {
        self.hosts.entry(host.to_owned()).or_default().is_ordering = false;
        if let Some(ordered) = self.ordered.get_mut(host) {
            let renew_at = advice.renew_at.or_else(|| ordered.advice?.renew_at);
            ordered.advice = Some(RenewalAdvice { renew_at, ..advice });
        }
        self.dirty.insert(host.to_owned());
    }

    /// A failure has its cause, and the wait that the server has asked for.
    pub(super) fn on_ordered(
        &mut self,
        now: Timestamp,
        host: &str,
        result: Result<OrderedCertificate, (String, Option<Duration>)>,
    ) {
        let state = self.hosts.entry(host.to_owned()).or_default();
        state.is_ordering = false;
        match result {
            Ok(ordered) => {
                (state.n_failed_orders, state.order_failure) = (0, None);
                self.ordered.insert(host.to_owned(), ordered);
            }
            Err((cause, wait)) => {
                let wait = wait.unwrap_or_else(|| ORDER_BACKOFF.delay(state.n_failed_orders));
                state.order_failure = Some((cause, now + wait));
                state.n_failed_orders += 1;
            }
        }
        self.dirty.insert(host.to_owned());
    }

    /// Chooses for the hosts that have changed or are due, and updates the nodes' entries.
    pub(super) fn update(
        &mut self,
        now: Timestamp,
        settings: &IngressSettings,
        feed: &mut NodeFeed,
    ) {
        let due = self.reviews.iter().take_while(|(at, _)| *at <= now);
        self.dirty.extend(due.map(|(_, host)| host.clone()));
        for host in std::mem::take(&mut self.dirty) {
            let Some(mut state) = self.hosts.remove(&host) else {
                continue;
            };
            self.due_orders.remove(&host);
            self.due_questions.remove(&host);
            if let Some(at) = state.review_at.take() {
                self.reviews.remove(&(at, host.clone()));
            }
            let is_wanted = !state.wishes.is_empty() || host == ANY_HOST;
            let is_served = is_wanted && settings.is_enabled() && settings.https_port != 0;
            state.view = CertificateView {
                host: host.clone(),
                ..CertificateView::default()
            };
            let choice = is_served
                .then(|| self.choose(now, settings, &host, &mut state))
                .flatten();
            self.serve(&host, &mut state, choice, feed);
            if is_wanted {
                self.reviews
                    .extend(state.review_at.map(|at| (at, host.clone())));
                self.hosts.insert(host, state);
            }
        }
    }

    fn serve(
        &mut self,
        host: &str,
        state: &mut HostState,
        choice: Option<Choice>,
        feed: &mut NodeFeed,
    ) {
        let binding = choice.as_ref().map(|choice| HostCertificate {
            host: host.to_owned(),
            certificate: choice.entry_key.clone(),
        });
        feed.set(&format!("host/{host}"), binding.map(Value::HostCertificate));
        let previous = state.served.take();
        if let Some(Choice {
            entry_key,
            held,
            source,
        }) = choice
        {
            (state.view.source, state.view.expires_at) =
                (source, held.expires_at.as_millis() / 1000);
            feed.set(
                &entry_key,
                Some(Value::Certificate(ServedCertificate { pem: held.pem })),
            );
            *self.n_users.entry(entry_key.clone()).or_default() += 1;
            state.served = Some(entry_key);
        }
        if let Some(key) = previous
            && let Some(n_users) = self.n_users.get_mut(&key)
        {
            *n_users -= 1;
            if *n_users == 0 {
                self.n_users.remove(&key);
                feed.set(&key, None);
            }
        }
    }

    fn choose(
        &mut self,
        now: Timestamp,
        settings: &IngressSettings,
        host: &str,
        state: &mut HostState,
    ) -> Option<Choice> {
        let wish = state
            .wishes
            .first()
            .map_or(CertificateWish::Automatic, |(wish, _)| wish.clone());
        let is_public = !host.starts_with('*')
            && host.contains('.')
            && host.parse::<std::net::IpAddr>().is_err();
        let chosen = match wish {
            CertificateWish::Supplied(id) => self.choose_supplied(now, &id, host, state),
            CertificateWish::Cluster => None,
            CertificateWish::Acme if !is_public || settings.acme.is_none() => {
                "ACME needs a full name without a wildcard, and `allot ingress enable --acme-email`"
                    .clone_into(&mut state.view.problem);
                None
            }
            CertificateWish::Acme => self.choose_ordered(now, settings, host, state),
            CertificateWish::Automatic => {
                let mut operators = settings
                    .certificates
                    .iter()
                    .cloned()
                    .map(SuppliedId::Secret);
                let fits = |id: &SuppliedId| {
                    let held = self.supplied.get(id).and_then(|it| it.held.as_ref());
                    held.is_some_and(|held| host == ANY_HOST || held.covers(host))
                };
                match operators.find(fits) {
                    Some(id) => self.choose_supplied(now, &id, host, state),
                    None if is_public => self.choose_ordered(now, settings, host, state),
                    None => None,
                }
            }
        };
        chosen.or_else(|| self.choose_issued(now, host, state))
    }

    fn choose_supplied(
        &self,
        now: Timestamp,
        id: &SuppliedId,
        host: &str,
        state: &mut HostState,
    ) -> Option<Choice> {
        let (supplied, source) = (self.supplied.get(id)?, id.source());
        state.view.problem = match (&supplied.error, &supplied.held) {
            (Some(error), _) => format!("{source}: {error}"),
            (None, Some(held)) if held.expires_at <= now => {
                format!(
                    "{source} expired at {}; store a new one",
                    held.expires_at.utc()
                )
            }
            (None, Some(held)) if host != ANY_HOST && !held.covers(host) => {
                format!("{source} does not name {host}, so clients reject it; store one that does")
            }
            (None, _) => String::new(),
        };
        let held = supplied.held.clone()?;
        state.review_by(Some(held.expires_at).filter(|at| *at > now));
        Some(Choice {
            entry_key: id.entry_key(),
            held,
            source,
        })
    }

    fn choose_ordered(
        &mut self,
        now: Timestamp,
        settings: &IngressSettings,
        host: &str,
        state: &mut HostState,
    ) -> Option<Choice> {
        let acme = settings.acme.as_ref()?;
        let ordered = self.ordered.get(host).filter(|it| it.held.expires_at > now);
        let current = ordered.filter(|it| it.directory_url == acme.directory_url);
        let renew_at = current.map_or(now, OrderedCertificate::renew_at);
        let order_at = state
            .order_failure
            .as_ref()
            .map_or(renew_at, |(_, at)| renew_at.max(*at));
        let is_full =
            !self.ordered.contains_key(host) && self.ordered.len() >= ACME_CERTIFICATES_MAX;
        state.view.problem = match &state.order_failure {
            _ if is_full => format!(
                "{ACME_CERTIFICATES_MAX} hosts have certificates from ACME, which is the limit; use a wildcard from a secret"
            ),
            Some((cause, at)) => format!(
                "ACME failed: {cause}; check that the name leads to port 80 of the ingress. The next \
                 attempt is at {}, or after `allot ingress enable`",
                at.utc()
            ),
            None if ordered.is_none() => "waiting for ACME".to_owned(),
            None => String::new(),
        };
        if order_at > now {
            state.review_by(Some(order_at));
            match current.map(|it| it.advice.map_or(now, |advice| advice.ask_again_at)) {
                Some(at) if at > now => state.review_by(Some(at)),
                Some(_) if !state.is_ordering => drop(self.due_questions.insert(host.to_owned())),
                Some(_) | None => {}
            }
        } else if !state.is_ordering && !is_full {
            self.due_orders.insert(host.to_owned());
        }
        let held = ordered?.held.clone();
        state.review_by(Some(held.expires_at));
        Some(Choice {
            entry_key: format!("certificate/acme/{host}"),
            held,
            source: "acme".to_owned(),
        })
    }

    fn choose_issued(&self, now: Timestamp, host: &str, state: &mut HostState) -> Option<Choice> {
        let issuer = self.issuer.as_ref()?;
        let is_reserved = issuer.is_clusters
            && issuer
                .reserved_hosts
                .iter()
                .any(|it| allotment_routes::explain::covers(host, it));
        let name = if host == ANY_HOST || is_reserved {
            DEFAULT_NAME
        } else {
            host
        };
        if is_reserved && host != ANY_HOST {
            state.view.problem = format!(
                "{host} is a master's name, which the cluster's CA certifies only for it; use another"
            );
        }
        state.issued.take_if(|(_, renew_at)| *renew_at <= now);
        if state.issued.is_none() {
            let issued =
                HeldCertificate::issue((&issuer.authority, &issuer.intermediates), name, now);
            let held = issued
                .map_err(|error| state.view.problem = error.to_string())
                .ok()?;
            let renew_at = held.renew_at(now);
            state.issued = Some((held, renew_at));
        }
        let (held, renew_at) = state.issued.clone()?;
        state.review_by(Some(renew_at));
        let source = if issuer.is_clusters {
            "cluster CA"
        } else {
            "self-signed"
        };
        Some(Choice {
            entry_key: format!("certificate/issued/{host}"),
            held,
            source: source.to_owned(),
        })
    }
}

impl HostState {
    fn review_by(&mut self, at: Option<Timestamp>) {
        self.review_at = self.review_at.into_iter().chain(at).min();
    }
}

#[cfg(test)]
mod tests {
    use allotment_routes::internal::wire::{AcmeSettings, IngressGroup};

    use super::*;

    const HOST: &str = "shop.example";
    const DAY: Duration = Duration::from_secs(86_400);
    const START: Timestamp = Timestamp::from_secs(1_800_000_000);

    fn held(host: &str, now: Timestamp) -> HeldCertificate {
        HeldCertificate::issue((&Authority::make(now).unwrap(), &[]), host, now).unwrap()
    }

    fn chooser(wish: CertificateWish) -> (CertificateChooser, IngressSettings) {
        let mut chooser = CertificateChooser::default();
        chooser.set_issuer(HostIssuer {
            authority: Authority::make(START).unwrap(),
            intermediates: Vec::new(),
            is_clusters: true,
            reserved_hosts: vec!["master.example".to_owned()],
        });
        chooser.set_wish(HOST, (wish, "app".to_owned()), true);
        let groups = vec![IngressGroup::default()];
        (
            chooser,
            IngressSettings {
                groups,
                ..IngressSettings::initial()
            },
        )
    }

    fn view_at(
        chooser: &mut CertificateChooser,
        settings: &IngressSettings,
        now: Timestamp,
    ) -> CertificateView {
        chooser.update(now, settings, &mut NodeFeed::default());
        chooser.view(HOST).unwrap().clone()
    }

    #[test]
    fn acme_is_asked_at_once_after_a_backoff_and_at_two_thirds_of_the_life() {
        let (mut chooser, mut settings) = chooser(CertificateWish::Automatic);
        settings.acme = Some(AcmeSettings::default());
        assert_eq!(view_at(&mut chooser, &settings, START).source, "cluster CA");
        assert_eq!(
            (chooser.start_order().as_deref(), chooser.start_order()),
            (Some(HOST), None)
        );
        chooser.on_ordered(START, HOST, Err(("no route".to_owned(), None)));
        assert!(
            view_at(&mut chooser, &settings, START)
                .problem
                .contains("no route")
        );
        assert_eq!(chooser.start_order(), None);
        let later = chooser.next_review().unwrap();
        view_at(&mut chooser, &settings, later);
        assert!(chooser.start_order().is_some());
        let ordered = OrderedCertificate {
            held: held(HOST, later),
            issued_at: later,
            directory_url: String::new(),
            advice: None,
        };
        chooser.on_ordered(later, HOST, Ok(ordered));
        let view = view_at(&mut chooser, &settings, later + DAY * 59);
        assert_eq!(
            (
                view.source.as_str(),
                view.problem.as_str(),
                chooser.start_order()
            ),
            ("acme", "", None)
        );
        assert_eq!(
            view_at(&mut chooser, &settings, later + DAY * 60).source,
            "acme"
        );
        assert!(chooser.start_order().is_some());
    }

    #[test]
    fn the_servers_times_replace_the_backoff_and_two_thirds_of_the_life() {
        let (mut chooser, mut settings) = chooser(CertificateWish::Automatic);
        settings.acme = Some(AcmeSettings::default());
        let orders_at = |chooser: &mut CertificateChooser, now| {
            view_at(chooser, &settings, now);
            chooser.start_order().is_some()
        };
        assert!(orders_at(&mut chooser, START));
        chooser.on_ordered(START, HOST, Err(("rate limit".to_owned(), Some(DAY * 2))));
        let issued_at = START + DAY * 2;
        assert!(!orders_at(&mut chooser, START + DAY) && orders_at(&mut chooser, issued_at));
        let ordered = OrderedCertificate {
            held: held(HOST, issued_at),
            issued_at,
            directory_url: String::new(),
            advice: None,
        };
        chooser.on_ordered(issued_at, HOST, Ok(ordered));
        // A question that fails keeps the earlier answer.
        for (day, renew_at) in [(0, Some(issued_at + DAY * 2)), (1, None)] {
            assert!(!orders_at(&mut chooser, issued_at + DAY * day));
            assert_eq!(
                [chooser.start_question(), chooser.start_question()],
                [Some(HOST.into()), None]
            );
            let ask_again_at = issued_at + DAY * (day + 1);
            chooser.on_advice(
                HOST,
                RenewalAdvice {
                    renew_at,
                    ask_again_at,
                },
            );
        }
        assert!(orders_at(&mut chooser, issued_at + DAY * 2));
    }

    #[test]
    fn a_faulty_replacement_of_a_secret_leaves_the_last_valid_certificate() {
        let id = SuppliedId::Secret("/shop/tls".to_owned());
        let (mut chooser, settings) = chooser(CertificateWish::Supplied(id.clone()));
        // As `cat` joins two files from Windows, the first without a final line break.
        let text = String::from_utf8(held("*.example", START).pem.to_vec()).unwrap();
        let text = text
            .replace("-----\n-----", "----------")
            .replace("-----\r\n-----", "----------");
        let saved = format!("\u{feff}{}", text.replace('\n', "\r\n  "));
        chooser.supply(id.clone(), HeldCertificate::read(saved.into()));
        assert_eq!(
            view_at(&mut chooser, &settings, START).source,
            "secret /shop/tls"
        );
        chooser.supply(id, HeldCertificate::read("nonsense".into()));
        let view = view_at(&mut chooser, &settings, START);
        assert_eq!(view.source, "secret /shop/tls");
        assert!(view.problem.contains("no certificate"), "{view:?}");
    }

    #[test]
    fn the_cluster_ca_certifies_no_route_for_a_masters_name() {
        let (mut chooser, settings) = chooser(CertificateWish::Cluster);
        for host in ["master.example", "*.example"] {
            chooser.set_wish(host, (CertificateWish::Cluster, "app".to_owned()), true);
            view_at(&mut chooser, &settings, START);
            assert!(
                !chooser.hosts[host]
                    .issued
                    .as_ref()
                    .unwrap()
                    .0
                    .covers("master.example")
            );
        }
        assert!(chooser.hosts[HOST].issued.as_ref().unwrap().0.covers(HOST));
    }
}
