//! The actions of users and operators on the cluster, and their observations.

use std::time::Duration;

use allotment_batch::internal::core::framework::QueueRequest;
use allotment_batch::internal::core::{QueueCore, QueueReply, job::JobKey};
use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::allot;
use allotment_services::core as services;
use allotment_spark::core as spark;
use fastrand::Rng;
use serde_json::{Value, json};

use super::cluster::{ContentionCluster, ContentionTaskRun};

/// The latency that the bounds allow, in seconds.
pub(super) const SLACK: f64 = 2.0;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum UserWorkKind {
    Job,
    App,
    Executors,
}

/// Identical tasks of any of the frameworks.
#[derive(Debug, Clone)]
pub(super) struct TestWorkload {
    pub(super) kind: UserWorkKind,
    /// The prefix of the task names, and the owner of jobs.
    pub(super) name: String,
    pub(super) team: Option<&'static str>,
    pub(super) count: u32,
    pub(super) cpus: u64,
    /// The run time of jobs and executors.
    pub(super) seconds: u64,
    pub(super) is_declared: bool,
    /// For jobs and apps, an agent that they must not use.
    pub(super) avoids: Option<usize>,
    /// The number of nodes of a parallel job.
    pub(super) nodes: u32,
    /// Further fields of an app. Jobs use `mem` and `output`.
    pub(super) fields: Value,
}

impl UserWorkKind {
    pub(super) fn of(self, name: &str, count: u32, cpus: u64) -> TestWorkload {
        TestWorkload {
            kind: self,
            name: name.to_owned(),
            team: None,
            count,
            cpus,
            seconds: 3600,
            is_declared: false,
            avoids: None,
            nodes: 0,
            fields: json!({}),
        }
    }
}

impl TestWorkload {
    pub(super) fn team(self, team: &'static str) -> Self {
        Self {
            team: Some(team),
            ..self
        }
    }

    pub(super) fn lasting(self, seconds: u64, is_declared: bool) -> Self {
        Self {
            seconds,
            is_declared,
            ..self
        }
    }

    pub(super) fn with(self, fields: Value) -> Self {
        Self { fields, ..self }
    }

    fn put_request(&self, query: &str) -> services::ServicesRequest {
        let mut app = json!({ "cmd": "sleep infinity", "cpus": self.cpus, "mem": 64, "instances": self.count });
        if let Some(team) = self.team {
            app["role"] = json!(team);
        }
        if let Some(agent) = self.avoids {
            app["constraints"] = json!([["hostname", "UNLIKE", format!("m{agent}")]]);
        }
        app.as_object_mut()
            .unwrap()
            .extend(self.fields.as_object().unwrap().clone());
        self.request("PUT", "", query, &app.to_string())
    }

    /// A request for the app's path, followed by `suffix`.
    fn request(
        &self,
        method: &str,
        suffix: &str,
        query: &str,
        body: &str,
    ) -> services::ServicesRequest {
        let team = self.team.unwrap_or("apps");
        let path = format!("/v2/apps/{team}/{}{suffix}", self.name);
        services::request::parse_request(method, &path, query, body.as_bytes()).unwrap()
    }
}

impl ContentionCluster {
    /// Returns the first job, if the work is jobs.
    pub(super) fn submit(&mut self, work: &TestWorkload) -> Option<JobKey> {
        match work.kind {
            UserWorkKind::Job => return Some(self.submit_jobs(work)),
            UserWorkKind::App => self.send(self.services, work.put_request(""), |it| {
                assert!(it.status < 300, "{it:?}");
            }),
            UserWorkKind::Executors => (0..work.count).for_each(|n| {
                self.create_pod(work, "executor", n);
                self.advance(0.004);
            }),
        }
        None
    }

    fn submit_jobs(&mut self, work: &TestWorkload) -> JobKey {
        let mut request = crate::actors::batch::submission(
            work.count,
            Duration::from_secs(work.seconds),
            work.cpus * 1000,
            work.fields["output"] == true,
        );
        let cluster = &mut request.clusters[0];
        (cluster.owner, cluster.batch_name) = (work.name.clone(), work.name.clone());
        let job = &mut cluster.template;
        job.log = None;
        job.memory_mib = work.fields["mem"].as_u64().or(job.memory_mib);
        job.accounting_group = work.team.map(|team| format!("{team}.{}", work.name));
        job.runtime_seconds = work.is_declared.then_some(work.seconds);
        job.requirements = work.avoids.map(|agent| format!("Machine != \"m{agent}\""));
        if work.nodes > 0 {
            let nodes = &mut job.parallel.get_or_insert_default().nodes;
            nodes.push(Default::default());
            nodes[0].count = work.nodes;
        }
        self.n_job_clusters += 1;
        let cluster = self.n_job_clusters;
        self.send(self.batch, QueueRequest::Submit(request), move |reply| {
            assert!(
                matches!(&reply, QueueReply::Submitted(it) if it[0].cluster == cluster),
                "{reply:?}"
            );
        });
        JobKey { cluster, proc: 0 }
    }

    /// The queue, as soon as it has this job.
    pub(super) fn queue_with(&mut self, job: JobKey) -> &QueueCore {
        self.inner.run_until(Duration::from_secs(1), |it| {
            it.core(self.batch).unwrap().job(job).is_some()
        });
        self.inner.core(self.batch).unwrap()
    }

    /// Queues jobs of 15 to 45 s with these widths.
    pub(super) fn queue_jobs(&mut self, rng: &mut Rng, like: &TestWorkload, widths: &[u64]) {
        for _ in 0..like.count {
            self.submit(&TestWorkload {
                count: 1,
                cpus: *rng.choice(widths).unwrap(),
                seconds: rng.u64(15..=45),
                ..like.clone()
            });
        }
    }

    pub(super) fn put_app(&mut self, work: &TestWorkload, query: &str) -> Value {
        self.rest(work.put_request(query))
    }

    pub(super) fn restart_app(&mut self, work: &TestWorkload) {
        self.rest(work.request("POST", "/restart", "", ""));
    }

    fn rest(&mut self, request: services::ServicesRequest) -> Value {
        let response = self.inner.request(self.services, request).unwrap();
        assert!(response.status < 300, "{response:?}");
        response.body.unwrap_or_default()
    }

    /// Creates a pod, and watches its application as a live driver does.
    pub(super) fn create_pod(&mut self, work: &TestWorkload, kind: &str, n: u32) {
        let pod = json!({
            "metadata": { "name": format!("{}-{kind}-{n}", work.name), "labels": { "spark-app-selector": work.name, "spark-role": kind } },
            "spec": { "containers": [{ "command": ["sleep", work.seconds.to_string()], "resources": { "requests": { "cpu": work.cpus.to_string(), "memory": "512Mi" } } }] },
        });
        let path = format!("/api/v1/namespaces/{}/pods", work.team.unwrap_or("default"));
        for (method, watch) in [("POST", "false"), ("GET", "true")] {
            let query = [
                (
                    "labelSelector".to_owned(),
                    format!("spark-app-selector={}", work.name),
                ),
                ("watch".to_owned(), watch.to_owned()),
            ];
            let (scope, action) = spark::request::read(
                (method, &path),
                &query.into(),
                pod.to_string().as_bytes(),
                &"spark".parse().unwrap(),
            )
            .unwrap();
            let request = spark::SparkRequest::Spark(scope, action);
            self.send(self.spark, request, |it| assert!(it.status < 300, "{it:?}"));
        }
    }

    /// The response of the work's framework to `allot why`.
    pub(super) fn why(&mut self, work: &TestWorkload, job: Option<JobKey>) -> String {
        match work.kind {
            UserWorkKind::Job => self
                .queue_with(job.unwrap())
                .wait_reason(job.unwrap())
                .map(|reason| format!("{}; {}", reason.cause, reason.advice))
                .unwrap_or_default(),
            UserWorkKind::Executors => {
                let request = spark::SparkRequest::Show(work.name.clone());
                let response = self.inner.request(self.spark, request).unwrap();
                assert!(response.status < 300, "{response:?}");
                response.body["lines"].to_string()
            }
            UserWorkKind::App => {
                let rooms = self.agents.iter().enumerate().map(|(at, agent)| {
                    services::why::AgentCapacity {
                        id: self.inner.agent_id(&format!("m{at}")).to_string(),
                        hostname: format!("m{at}"),
                        active: true,
                        attributes: services::constraint::ConstraintFields::new(
                            &format!("m{at}"),
                            &[],
                        ),
                        total: agent.total.clone(),
                        free: agent.total.clone().with_scalar(
                            allotment_types::ResourceName::CPUS,
                            allotment_types::Fixed::units(self.idle_on(at)),
                        ),
                    }
                });
                let agents = services::ServicesInput::Agents(rooms.collect());
                self.inner.notify(self.services, agents);
                self.advance(0.0);
                self.rest(work.request("GET", "/why", "", ""))["lines"].to_string()
            }
        }
    }

    /// Runs an `allot role` command; the master must accept it.
    pub(super) fn operate(&mut self, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        let flag = |name| {
            words
                .windows(2)
                .find(|pair| pair[0] == name)
                .map(|pair| pair[1])
        };
        let amounts = |name| {
            let pairs = flag(name)
                .into_iter()
                .flat_map(|text| text.split(','))
                .map(|pair| pair.split_once('=').unwrap());
            pairs
                .map(|(name, value)| allot::ScalarView {
                    name: name.to_owned(),
                    value: value.parse().unwrap(),
                    lot: None,
                })
                .collect()
        };
        self.request(match words[..] {
            ["weight", role, weight] => MasterRequest::SetWeight(allot::SetWeightRequest {
                role: role.to_owned(),
                weight: weight.parse().unwrap(),
            }),
            ["quota", "set", role, ..] => MasterRequest::SetQuota(allot::SetQuotaRequest {
                role: role.to_owned(),
                guarantees: amounts("--guarantee"),
                limits: amounts("--limit"),
                force: None,
            }),
            ["preemption", "on", ..] => MasterRequest::SetPreemption(allot::SetPreemptionRequest {
                after_seconds: flag("--after").unwrap_or("30").parse().ok(),
            }),
            _ => panic!("unknown command {command}"),
        });
        self.advance(0.05);
    }

    pub(super) fn demand(&mut self) -> Vec<allot::WaitingView> {
        let MasterReply::Demand(view) = self.request(MasterRequest::GetDemand) else {
            panic!("no demand")
        };
        view.waiting
    }

    pub(super) fn is_reserved(&mut self, agent: usize) -> bool {
        let reply = self.request(MasterRequest::Why(allot::WhyRequest {
            subject: format!("m{agent}"),
            kind: None,
        }));
        format!("{reply:?}").contains("is reserved for")
    }

    pub(super) fn named<'a>(
        &'a self,
        name: &'a str,
    ) -> impl Iterator<Item = &'a ContentionTaskRun> {
        self.runs
            .iter()
            .filter(move |run| run.name.starts_with(name))
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &ContentionTaskRun> {
        self.runs.iter().filter(|run| run.end.is_none())
    }

    pub(super) fn victims(&self) -> Vec<&ContentionTaskRun> {
        self.runs
            .iter()
            .filter(|run| run.preempted_at.is_some())
            .collect()
    }

    /// The cores of the running tasks in roles with this prefix.
    pub(super) fn cores_of(&self, role: &str) -> u64 {
        self.live()
            .filter(|run| run.role.starts_with(role))
            .map(|run| run.cpus)
            .sum()
    }

    pub(super) fn idle_on(&self, agent: usize) -> u64 {
        self.agents[agent].total.cpus().whole()
            - self
                .live()
                .filter(|run| run.agent == agent)
                .map(|run| run.cpus)
                .sum::<u64>()
    }

    /// Whether `count` tasks of this name have started within `seconds`.
    pub(super) fn starts_within(&mut self, name: &str, count: usize, seconds: f64) -> bool {
        let end = self.now() + seconds;
        while self.named(name).count() < count && self.now() + 0.25 <= end {
            self.advance(0.25);
        }
        self.named(name).count() >= count
    }

    #[track_caller]
    pub(super) fn expect_start(&mut self, name: &str, count: usize, seconds: f64) {
        let has_started = self.starts_within(name, count, seconds);
        let demand: Vec<_> = self
            .demand()
            .into_iter()
            .filter(|entry| entry.key.contains(name) || entry.state() == "reserved")
            .collect();
        assert!(
            has_started,
            "{count} of {name} did not start within {seconds} s, at {}: {demand:?}\n{:?}",
            self.now(),
            self.live().collect::<Vec<_>>()
        );
    }
}
