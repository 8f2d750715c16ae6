//! The scheduler with the test as the master. `framework-sdk/test-cluster` has the tests against
//! the real one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::*;
use crate::api::{Event, InverseOffer, Offer, Source, TaskState, Unavailability, Update};
use crate::{AgentId, Role, TaskId, Timestamp};

/// Launches one-core tasks while `waiting` has any for the offer's role.
struct CountingWorkload {
    now: Timestamp,
    scheduler: OfferScheduler,
    waiting: BTreeMap<Role, usize>,
    running: BTreeMap<TaskId, AgentId>,
    hold_for: Option<Duration>,
    reply: VacateReply,
    requests: Vec<VacateRequest>,
    events: Vec<SchedulingEvent>,
}

fn task() -> TaskBuilder {
    TaskBuilder::shell("cpus:1".parse().unwrap(), "true")
}

fn role(name: &str) -> Role {
    name.parse().unwrap()
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl Workload for CountingWorkload {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        &mut self.scheduler
    }

    fn waiting(&mut self, _: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        let entry = |(role, n): (&Role, &usize)| (role.clone(), vec![task().waiting("t", *n)]);
        self.waiting.iter().map(entry).collect()
    }

    fn place(&mut self, offers: &mut OfferSet) {
        offers.fill(|offer| {
            let until = self.hold_for.map(|time| offer.received() + time);
            if let Some(until) = until.filter(|until| self.now < *until) {
                offer.hold_until(until);
                return false;
            }
            let count = self.waiting.entry(offer.role.clone()).or_default();
            let fits = *count > 0 && offer.fits(&task().waiting("t", 1));
            if fits {
                *count -= 1;
                self.running
                    .insert(offer.launch(task()), offer.agent.clone());
            }
            fits
        });
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        self.running.clone().into_iter().collect()
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        self.events.push(event);
    }

    fn vacate(&mut self, request: &VacateRequest) -> VacateReply {
        self.requests.push(request.clone());
        self.reply
    }
}

impl CountingWorkload {
    fn new() -> Self {
        let mut counter = Self {
            now: Timestamp::from_secs(1000),
            scheduler: OfferScheduler::new(SchedulingOptions::new(Role::star())),
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            hold_for: None,
            reply: VacateReply::Accept,
            requests: Vec::new(),
            events: Vec::new(),
        };
        counter.subscribe();
        counter
    }

    fn subscribe(&mut self) -> Vec<SchedulingCall> {
        let framework = "F1".parse().unwrap();
        self.step(Event::Subscribed { framework })
    }

    fn step(&mut self, event: Event) -> Vec<SchedulingCall> {
        self.receive(self.now, event);
        self.finish_turn(self.now)
    }

    fn want(&mut self, name: &str, count: usize) -> Vec<SchedulingCall> {
        self.waiting.insert(role(name), count);
        self.scheduler.demand_added(&role(name));
        self.finish_turn(self.now)
    }

    fn offer(&mut self, id: &str, resources: &str) -> Vec<SchedulingCall> {
        self.step(Event::Offers(vec![Offer {
            id: id.parse().unwrap(),
            agent: "A1".parse().unwrap(),
            hostname: "a1".to_owned(),
            agent_url: String::new(),
            role: Role::star(),
            resources: resources.parse().unwrap(),
            attributes: Vec::new(),
            domain: None,
            unavailability: None,
        }]))
    }

    fn update(&mut self, task: &TaskId, state: TaskState) -> Vec<SchedulingCall> {
        self.step(Event::Update(Update {
            task: task.clone(),
            agent: "A1".parse().ok(),
            state,
            message: None,
            reason: None,
            source: Source::Master,
            exit: None,
            sandbox: None,
            healthy: None,
            timestamp: 0.0,
            uuid: None,
        }))
    }

    /// Goes to the next deadline. Returns how far away it was, and the calls.
    fn tick(&mut self) -> (Duration, Vec<SchedulingCall>) {
        let at = self.scheduler.next_deadline().unwrap();
        let waited = at.since(std::mem::replace(&mut self.now, at));
        (waited, self.finish_turn(at))
    }

    fn launch_one(&mut self) -> TaskId {
        self.want("*", 1);
        self.offer("O1", "cpus:1");
        self.running.keys().next().unwrap().clone()
    }
}

/// The names of the calls, separated by spaces.
fn names(calls: &[SchedulingCall]) -> String {
    let name = |call| {
        format!("{call:?}")
            .split([' ', '('])
            .next()
            .map(str::to_owned)
    };
    calls.iter().filter_map(name).collect::<Vec<_>>().join(" ")
}

#[test]
fn offers_are_wanted_only_while_work_waits_and_filters_end_with_new_work() {
    let mut counter = CountingWorkload::new();
    assert_eq!(counter.scheduler.next_deadline(), None);
    assert_eq!(names(&counter.want("*", 2)), "Demand Revive");
    assert_eq!(names(&counter.want("*", 3)), "Demand");
    assert_eq!(names(&counter.offer("O1", "cpus:0.5")), "Decline");
    assert_eq!(names(&counter.want("*", 4)), "Demand Revive");
    let calls = counter.offer("O2", "cpus:8");
    assert_eq!(names(&calls), "Launch Demand Suppress");
    assert_eq!(
        names(&counter.subscribe()),
        "Demand Suppress Reconcile Reconcile"
    );
}

#[test]
fn the_rest_of_a_full_call_comes_back_at_once() {
    let mut counter = CountingWorkload::new();
    counter.want("*", 600);
    let calls = counter.offer("O1", "cpus:1000");
    assert!(
        matches!(&calls[0], SchedulingCall::Launch { tasks, refuse_for, .. }
            if tasks.len() == 512 && refuse_for.is_zero())
    );
}

#[test]
fn a_held_offer_is_placed_again_at_its_deadline_unless_it_is_rescinded() {
    let mut counter = CountingWorkload::new();
    counter.hold_for = Some(secs(3));
    counter.want("*", 5);
    assert_eq!(counter.offer("O1", "cpus:1"), []);
    assert_eq!(counter.offer("O2", "cpus:1"), []);
    counter.step(Event::Rescinded("O1".parse().unwrap()));
    let lost = SchedulingEvent::OfferLost("O1".parse().unwrap());
    assert_eq!(counter.events.last(), Some(&lost));
    let (waited, calls) = counter.tick();
    assert_eq!((waited, &*names(&calls)), (secs(3), "Launch Demand"));
    assert_eq!(counter.running.len(), 1);
}

#[test]
fn a_silent_task_is_reconciled_with_backoff() {
    let mut counter = CountingWorkload::new();
    let task = counter.launch_one();
    let question = [SchedulingCall::Reconcile(counter.tasks())];
    assert_eq!(counter.tick(), (secs(30), question.to_vec()));
    counter.subscribe();
    for pause in [1, 2, 4, 8, 16] {
        assert_eq!(counter.tick(), (secs(pause), question.to_vec()));
    }
    counter.update(&task, TaskState::TaskRunning);
    assert_eq!(names(&counter.tick().1), "Reconcile Reconcile");
}

#[test]
fn a_kill_is_repeated_until_the_task_has_ended_but_not_while_it_is_unreachable() {
    let mut counter = CountingWorkload::new();
    let task = counter.launch_one();
    counter.update(&task, TaskState::TaskRunning);
    let mut kill = |grace| {
        counter.scheduler.kill(&task, None, Some(secs(grace)));
        counter.finish_turn(counter.now).len()
    };
    assert_eq!([kill(5), kill(5), kill(9), kill(0)], [1, 0, 0, 1]);
    assert_eq!(names(&counter.tick().1), "Kill");
    counter.update(&task, TaskState::TaskUnreachable);
    counter.scheduler.kill(&task, None, None);
    assert_eq!(counter.finish_turn(counter.now), []);
    assert_eq!(
        names(&counter.update(&task, TaskState::TaskRunning)),
        "Kill"
    );
    counter.update(&task, TaskState::TaskKilled);
    assert!(!names(&counter.subscribe()).contains("Kill"));
}

#[test]
fn a_request_to_vacate_returns_when_the_lead_time_begins() {
    let mut counter = CountingWorkload::new();
    let agent: AgentId = "A1".parse().unwrap();
    let request = Event::InverseOffers(vec![InverseOffer {
        id: "I1".parse().unwrap(),
        agent: agent.clone(),
        unavailability: Unavailability {
            start: counter.now + secs(190),
            duration: Some(secs(60)),
        },
    }]);
    let calls = counter.step(request.clone());
    assert!(!counter.requests[0].is_due);
    assert!(
        matches!(calls[..], [SchedulingCall::AnswerVacate { ask_again, .. }] if ask_again == secs(10))
    );

    counter.reply = VacateReply::Later;
    assert_eq!(counter.step(request), []);
    assert_eq!(counter.tick().0, secs(10));
    assert!(counter.scheduler.vacating(&agent).is_some());
    // A new master does not repeat it, so it was cancelled.
    counter.subscribe();
    assert_eq!(counter.tick().0, secs(30));
    assert!(counter.scheduler.vacating(&agent).is_none());
    let changed = SchedulingEvent::VacatingChanged(agent);
    assert_eq!(
        counter.events.iter().filter(|it| **it == changed).count(),
        2
    );
}

/// Plays a master that rejects each set with a forbidden role, and returns the last that it took.
fn settle_roles(
    counter: &mut CountingWorkload,
    calls: Vec<SchedulingCall>,
    forbidden: &[&str],
) -> String {
    let (mut accepted, mut calls) = (String::new(), std::collections::VecDeque::from(calls));
    for _ in 0..1000 {
        match calls.pop_front() {
            Some(SchedulingCall::SetRoles(roles)) => {
                let names: Vec<&str> = roles.iter().map(Role::as_str).collect();
                if names.iter().any(|name| forbidden.contains(name)) {
                    let (call, message) = ("UPDATE_FRAMEWORK".to_owned(), "denied".to_owned());
                    calls.extend(counter.step(Event::Rejected { call, message }));
                } else {
                    accepted = names.join(" ");
                }
            }
            Some(_) => {}
            None if counter.scheduler.next_deadline().is_none() => return accepted,
            None => calls.extend(counter.tick().1),
        }
    }
    panic!("the roles never settle");
}

#[test]
fn refused_roles_are_found_without_reading_the_rejection() {
    let all = ["a", "b", "c", "d", "e"];
    for mask in 0..32 {
        let is_forbidden = |at: &usize| mask & (1 << at) != 0;
        let forbidden: Vec<&str> = (0..5).filter(is_forbidden).map(|at| all[at]).collect();
        let allowed = all.iter().filter(|name| !forbidden.contains(name));
        let expected = allowed.fold("*".to_owned(), |text, name| text + " " + name);
        let mut counter = CountingWorkload::new();
        let calls = all.iter().flat_map(|name| counter.want(name, 1)).collect();
        assert_eq!(settle_roles(&mut counter, calls, &forbidden), expected);
        let is_refused = |name: &&str| counter.scheduler.role_refusal(&role(name)).is_some();
        assert_eq!(
            Vec::from_iter(all.into_iter().filter(is_refused)),
            forbidden
        );
    }
}

#[test]
fn a_role_whose_permission_was_revoked_is_given_up_instead_of_the_new_one() {
    let mut counter = CountingWorkload::new();
    let calls = counter.want("old", 1);
    assert_eq!(settle_roles(&mut counter, calls, &[]), "* old");
    counter.now = counter.now + secs(60);
    let calls = counter.want("new", 1);
    assert_eq!(settle_roles(&mut counter, calls, &["old"]), "* new");
    counter.now = counter.now + secs(60);
    let calls = counter.want("third", 1);
    assert_eq!(settle_roles(&mut counter, calls, &["*"]), "");
}
