//! A team closes its group to another team's containers. Both act as ordinary Unix users.

use allotment_benches::hosts::{ThreeHostCluster, until};
use anyhow::ensure;
use serde_json::{Value, json};

use super::{app_on, start_cluster_on, task_ids};

/// One shares the server's agent, and one comes through the tunnel.
const CLIENT_HOSTS: [&str; 2] = ["one", "two"];

/// The server's virtual IP, and its container's own address.
const TARGETS: [&str; 2] = ["web.alpha.services.allot", "tasks.web.alpha.services.allot"];

struct ClosedGroupMember<'a> {
    cluster: &'a ThreeHostCluster,
    team: &'static str,
    /// Runs `allot` as this member.
    allot: String,
}

impl<'a> ClosedGroupMember<'a> {
    /// Creates a team with this member, and deploys the team's clients.
    fn add(cluster: &'a ThreeHostCluster, team: &'static str, user: &str) -> Self {
        let allot = format!(
            "setpriv --reuid {user} --regid $(id -g {user}) --clear-groups \
             env -u ALLOT_CREDENTIALS HOME=$PWD/home-{user} allot"
        );
        let login = format!(
            "install -d -o {user} home-{user}
             token=$(allot team add {team} {user} | cut -d ' ' -f 2)
             {allot} login $token"
        );
        cluster.outside.ok(&login).unwrap();
        let member = Self {
            cluster,
            team,
            allot,
        };
        let id = format!("/{team}/client");
        member.deploy(&app_on(&id, &CLIENT_HOSTS, "nginx:1.27"));
        member
    }

    #[track_caller]
    fn ok(&self, arguments: &str) {
        let command = format!("{} {arguments}", self.allot);
        self.cluster.outside.ok(&command).unwrap();
    }

    fn deploy(&self, app: &Value) {
        std::fs::write(self.cluster.path("app.json"), app.to_string()).unwrap();
        self.ok("app add - --wait < app.json");
    }

    /// For each of the team's clients, the command that requests a page from `target`.
    fn requests(&self, target: &str) -> Vec<String> {
        let app = format!("{}_client", self.team);
        let request = |task: &String| {
            let wget = format!("timeout 2 wget -q -O - http://{target}/");
            format!("{} task exec {task} -- {wget} 2>&1", self.allot)
        };
        let tasks = task_ids(self.cluster, &app, CLIENT_HOSTS.len());
        tasks.iter().map(request).collect()
    }

    #[track_caller]
    fn assert_reaches(&self, targets: &[&str]) {
        for request in targets.iter().flat_map(|target| self.requests(target)) {
            let page = self.cluster.outside.until(&request).unwrap();
            assert!(page.contains("Welcome to nginx"), "{request}: {page}");
        }
    }

    /// The name must still resolve: only the connection is refused or dropped.
    #[track_caller]
    fn assert_is_blocked_from(&self, targets: &[&str]) {
        for request in targets.iter().flat_map(|target| self.requests(target)) {
            let blocked = until(|| {
                let printed = self.cluster.outside.run(&request)?;
                let timed_out = printed.code == 128 + 15;
                let is_refused = printed.stdout.contains("can't connect");
                ensure!(timed_out || is_refused, "{request}: {printed:?}");
                Ok(())
            });
            blocked.unwrap();
        }
    }
}

#[test]
#[ignore = "needs root, docker-registry, skopeo and nginx"]
fn a_closed_group_admits_its_own_team_and_published_ports_only() {
    close_and_open("");
}

#[test]
#[ignore = "needs root, docker-registry, skopeo and nginx"]
fn a_group_closes_with_partial_tables_too() {
    close_and_open(super::partial::PARTIAL);
}

fn close_and_open(agent_flags: &str) {
    let cluster = start_cluster_on(&[], &["nginx:1.27"]);
    for host in CLIENT_HOSTS {
        cluster.start_agent(host, agent_flags).unwrap();
    }
    let owner = ClosedGroupMember::add(&cluster, "alpha", "daemon");
    let other = ClosedGroupMember::add(&cluster, "beta", "nobody");
    let mut web = app_on("/alpha/web", &["one"], "nginx:1.27");
    web["labels"] = json!({"ALLOT_PUBLISH": "8084:80"});
    owner.deploy(&web);
    owner.assert_reaches(&TARGETS);
    other.assert_reaches(&TARGETS);

    let listed = cluster
        .outside
        .ok(&format!("{} network", other.allot))
        .unwrap();
    assert!(
        listed.contains("client.beta") && !listed.contains("alpha"),
        "{listed}"
    );

    owner.ok("app close /alpha --wait");
    owner.assert_reaches(&TARGETS);
    other.assert_is_blocked_from(&TARGETS);
    other.assert_reaches(&["10.78.0.1:8084", "10.78.0.2:8084"]);
    owner.assert_reaches(&["client.beta.services.allot"]);
    cluster.outside.ok("curl -fsS one:8084 two:8084").unwrap();

    let open = format!("{} app open /alpha", other.allot);
    let denied = cluster.outside.run(&open).unwrap();
    assert!(
        denied.code != 0 && denied.stderr.contains("permission"),
        "{denied:?}"
    );
    owner.ok("app open /alpha --wait");
    other.assert_reaches(&TARGETS);
}
