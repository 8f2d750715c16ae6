//! A cluster that requires authentication: who is admitted, with which permissions, and how an
//! unsecured cluster is secured.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    ComponentProcess, FinishedCommand, command, curl, eventually, finish, free_port, get, temp_dir,
    text,
};

const RESOURCES: &str = "cpus:4;mem:2048;ports:[31000-31100]";

/// Masters, and the components that joined them, in one directory.
pub(crate) struct SecuredTestCluster {
    directory: tempfile::TempDir,
    masters: Vec<(u16, Option<ComponentProcess>)>,
    others: Vec<ComponentProcess>,
}

impl Drop for SecuredTestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let masters = self.masters.iter().flat_map(|(_, master)| master);
            for process in masters.chain(&self.others) {
                let _told = writeln!(std::io::stderr(), "{}", process.stderr());
            }
        }
    }
}

impl SecuredTestCluster {
    /// Starts one master that secures its cluster from the start.
    pub(crate) fn start() -> Self {
        let mut cluster = Self {
            directory: temp_dir(),
            masters: Vec::new(),
            others: Vec::new(),
        };
        cluster.start_master(0, &["--secure"]);
        eventually("the cluster has an authority", || {
            cluster.admin().exists().then_some(())
        });
        cluster
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn start_master(&mut self, at: usize, flags: &[&str]) {
        if at == self.masters.len() {
            self.masters.push((free_port(), None));
        }
        let (port, data) = (self.masters[at].0, self.path(&format!("master-{at}")));
        let port = format!("--port={port}");
        let args = [&["master", &port, "--data", text(&data)], flags].concat();
        let mut master = ComponentProcess::start(&args);
        master.ready("master");
        self.masters[at].1 = Some(master);
    }

    pub(crate) fn stop_first_master(&mut self) {
        if let Some(master) = self.masters[0].1.take() {
            master.kill_9();
        }
    }

    pub(crate) fn restart_first_master(&mut self) {
        self.stop_first_master();
        self.start_master(0, &["--secure"]);
    }

    pub(crate) fn url(&self) -> String {
        let urls = self
            .masters
            .iter()
            .map(|(port, _)| format!("http://127.0.0.1:{port}"));
        urls.collect::<Vec<_>>().join(",")
    }

    pub(crate) fn admin(&self) -> PathBuf {
        self.path("master-0/admin.pem")
    }

    /// `allot ARGS` with the credentials in this file.
    pub(crate) fn by(&self, who: &Path, args: &[&str]) -> FinishedCommand {
        finish(command(args).env("ALLOT_CREDENTIALS", who))
    }

    pub(crate) fn by_admin(&self, args: &[&str]) -> FinishedCommand {
        self.by(&self.admin(), args)
    }

    /// The token that `allot ARGS` prints.
    pub(crate) fn token(&self, args: &[&str]) -> String {
        self.by_admin(args).ok().trim().to_owned()
    }

    pub(crate) fn start_component(&mut self, role: &str, flags: &[&str]) -> String {
        let args = [&[role, "--port=0"], flags].concat();
        let mut started = command(&args);
        // A stateless component stores its certificate there.
        started.env("XDG_STATE_HOME", self.path("state"));
        let mut process = ComponentProcess::start_command(started);
        let url = process.ready(role);
        self.others.push(process);
        url
    }

    pub(crate) fn start_agent(&mut self, flags: &[&str]) {
        let work = self.path("agent");
        let own = [
            "--work-dir",
            text(&work),
            "--resources",
            RESOURCES,
            "--hostname=localhost",
        ];
        self.start_component("agent", &[&own, flags].concat());
    }

    fn states(&self, kind: &str) -> Vec<String> {
        let listed = self.by_admin(&[kind, "list", "-o", "json"]);
        let rows: Vec<serde_json::Value> = serde_json::from_str(&listed.stdout).unwrap_or_default();
        let state = |row: &serde_json::Value| row["state"].as_str().unwrap_or_default().to_owned();
        rows.iter().map(state).collect()
    }

    pub(crate) fn wait_for_agent(&self) {
        eventually("the agent is registered", || {
            (self.states("node") == ["registered"]).then_some(())
        });
    }

    /// Adds a user with these permissions, and logs in.
    pub(crate) fn add_user(&self, name: &str, rights: &[&str]) -> PathBuf {
        let token = self.token(&[&["user", "add", name], rights].concat());
        let file = self.path(&format!("{name}.pem"));
        self.by(&file, &["login", &token]).ok();
        file
    }
}

fn app(cluster: &SecuredTestCluster, id: &str) -> PathBuf {
    let file = cluster.path("app.json");
    let app = format!(
        r#"{{"id": "{id}", "cmd": "echo up; sleep 1000", "cpus": 0.1, "mem": 16, "env": {{"KEY": "of-{id}"}}}}"#
    );
    std::fs::write(&file, app).unwrap();
    file
}

#[test]
#[ignore = "needs curl"]
fn a_secured_cluster_admits_invited_principals_with_their_permissions() {
    let mut cluster = SecuredTestCluster::start();
    let agent = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&["--join", &agent, "--tasks-end-with-agent"]);
    // Pass the token in a file, which `ps` does not show, and use a certificate that browsers
    // trust.
    let token = cluster.path("token");
    let program = cluster.token(&["token", "add", "program", "services"]);
    std::fs::write(&token, format!("{program}\n")).unwrap();
    let site = cluster.path("site.pem");
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let both = made.cert.pem() + &made.signing_key.serialize_pem();
    std::fs::write(&site, both).unwrap();
    let flags = ["--join", text(&token), "--tls-cert", text(&site)];
    let services = cluster.start_component("services", &flags);
    cluster.wait_for_agent();
    for id in ["/shop/web", "/db"] {
        let file = app(&cluster, id);
        cluster.by_admin(&["app", "add", text(&file)]).ok();
    }
    eventually("both apps run", || {
        (cluster.states("task") == ["TASK_RUNNING", "TASK_RUNNING"]).then_some(())
    });

    // Plaintext and unauthenticated requests are both rejected with a reason.
    let url = format!("--master={}", cluster.url());
    let clear = finish(&mut command(&[&url, "node", "list"]));
    assert!(
        clear.code != 0 && clear.stderr.contains("allot login"),
        "{clear:?}"
    );
    assert_eq!(get(&format!("{}/health", cluster.url())).unwrap().0, 200);
    assert_eq!(get(&format!("{}/metrics", cluster.url())).unwrap().0, 401);
    assert_eq!(get(&format!("{services}/v2/apps")).unwrap().0, 401);

    // Alice has access to the shop and nothing else.
    let alice = cluster.add_user("alice", &["run:/shop", "run:eng"]);
    let who = cluster.by(&alice, &["whoami"]).ok();
    assert!(
        who.contains("user alice") && who.contains("run:/shop"),
        "{who}"
    );
    let apps = cluster.by(&alice, &["app", "list", "-o", "json"]).ok();
    assert!(
        apps.contains("/shop/web") && !apps.contains("/db"),
        "{apps}"
    );
    let denied = cluster.by(&alice, &["app", "rm", "/db"]);
    assert!(
        denied.stderr.contains("user grant alice run:/db"),
        "{denied:?}"
    );
    let denied = cluster.by(
        &alice,
        &["run", "--role=ops", "--cpus=0.1", "--mem=16", "--", "true"],
    );
    assert!(
        denied.stderr.contains("alice lacks the permission"),
        "{denied:?}"
    );
    cluster.by(&alice, &["app", "rm", "/shop/web"]).ok();

    // The certificate is past half of its lifetime, so her next command renews it.
    let held = std::fs::read_to_string(&alice).unwrap();
    let valid = held.lines().find(|l| l.starts_with("# valid: ")).unwrap();
    std::fs::write(&alice, held.replace(valid, "# valid: 1 2")).unwrap();
    cluster.by(&alice, &["whoami"]).ok();
    let renewed = std::fs::read_to_string(&alice).unwrap();
    assert!(!renewed.contains("# valid: 1 2") && renewed != held);
    cluster.by(&alice, &["whoami"]).ok();

    // A password, for a client that cannot use certificates.
    let password = cluster.token(&["user", "password", "alice"]);
    let ask_at = |url: &str, authority: &Path, user: &str| {
        let mut curl = Command::new("curl");
        let url = url.replacen("http", "https", 1);
        curl.args(["-s", "--cacert", text(authority), "--user", user]);
        finish(curl.arg(url)).stdout
    };
    let ask = |user: &str| ask_at(&format!("{services}/v2/apps"), &site, user);
    let metrics = format!("{}/metrics", cluster.url());
    let seen = ask_at(&metrics, &cluster.admin(), &format!("alice:{password}"));
    assert!(seen.contains("# TYPE"), "{seen}");
    assert!(ask(&format!("alice:{password}")).starts_with(r#"{"apps":"#));
    assert!(ask("alice:guess").contains("incorrect name or password"));
    assert!(ask(&format!("bob:{password}")).contains("incorrect name or password"));

    // Removing a user revokes all of their credentials immediately.
    cluster.by_admin(&["user", "rm", "alice"]).ok();
    let gone = cluster.by(&alice, &["app", "list"]);
    assert!(gone.stderr.contains("was removed"), "{gone:?}");

    // Everything is in the audit log, which contains no secrets.
    let audit = std::fs::read_to_string(cluster.path("master-0/audit.log")).unwrap();
    assert!(audit.contains(r#""object":"remove alice""#), "{audit}");
    let logs = cluster
        .masters
        .iter()
        .flat_map(|(_, master)| master)
        .chain(&cluster.others);
    let logs: String = logs.map(ComponentProcess::stderr).collect();
    let secret = std::fs::read_to_string(cluster.path("master-0/secret")).unwrap();
    let used = agent.split(['-', '@']).nth(4).unwrap();
    for secret in [secret.trim(), used, &password] {
        assert!(!audit.contains(secret) && !logs.contains(secret));
    }
}

#[test]
fn an_unsecured_cluster_is_secured_with_its_tasks() {
    let mut cluster = SecuredTestCluster {
        directory: temp_dir(),
        masters: Vec::new(),
        others: Vec::new(),
    };
    cluster.start_master(0, &["--bootstrap"]);
    let url = format!("--master={}", cluster.url());
    cluster.start_agent(&[&url]);
    cluster.start_component("services", &[&url]);
    let clear = |args: &[&str]| finish(&mut command(&[&[url.as_str()], args].concat()));
    let file = app(&cluster, "/web");
    eventually("the app is added", || {
        (clear(&["app", "add", text(&file)]).code == 0).then_some(())
    });
    let tasks = |of: &dyn Fn(&[&str]) -> FinishedCommand| {
        eventually("the app runs", || {
            let listed = of(&["task", "list", "-o", "json"]).stdout;
            let rows: Vec<serde_json::Value> = serde_json::from_str(&listed).ok()?;
            let runs = rows.len() == 1 && rows[0]["state"] == "TASK_RUNNING";
            runs.then(|| rows[0]["id"].clone())
        })
    };
    let before = tasks(&clear);

    clear(&["secure", "begin"]).ok();
    eventually("the master has a certificate", || {
        cluster.admin().exists().then_some(())
    });
    assert_eq!(tasks(&clear), before);
    let early = cluster.by_admin(&["secure", "require"]);
    for shut_out in ["agent localhost at", "program services at"] {
        assert!(early.stderr.contains(shut_out), "{early:?}");
    }

    // Each component restarts with a certificate, on the same directory.
    for process in cluster.others.drain(..) {
        process.terminate();
    }
    let agent = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&["--join", &agent]);
    let program = cluster.token(&["token", "add", "program", "services"]);
    cluster.start_component("services", &["--join", &program]);
    cluster.wait_for_agent();
    eventually("the framework is back", || {
        (cluster.states("framework") == ["connected"]).then_some(())
    });
    cluster.by_admin(&["secure", "require"]).ok();
    let refused = clear(&["task", "list"]);
    assert!(refused.stderr.contains("allot login"), "{refused:?}");
    let by_admin = |args: &[&str]| cluster.by_admin(args);
    assert_eq!(tasks(&by_admin), before);
    cluster.by_admin(&["app", "rm", "/web"]).ok();
    eventually("nothing is left", || {
        cluster.states("task").is_empty().then_some(())
    });
    // Stop it together with its tasks, if it has any.
    cluster.others[0].signal("USR1");
    cluster.others[0].wait();
}

#[test]
fn a_component_says_so_if_a_users_credentials_replace_its_token() {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "program", "services"]);
    let admin = cluster.admin();
    cluster.start_component(
        "services",
        &["--join", &token, "--credentials", text(&admin)],
    );
    let printed = cluster.others[0].stderr();
    assert!(printed.contains("unset ALLOT_CREDENTIALS"), "{printed}");
}

#[test]
fn masters_join_by_token_and_the_ca_rotates_under_load() {
    let mut cluster = SecuredTestCluster::start();
    for at in [1, 2] {
        let token = cluster.token(&["token", "add", "master"]);
        cluster.start_master(at, &["--join", &token]);
    }
    eventually("three masters vote", || {
        let check = cluster.by_admin(&["master", "check", "--master", &cluster.url()]);
        check.stdout.contains("3 voters").then_some(())
    });
    let agent = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&["--join", &agent, "--tasks-end-with-agent"]);
    cluster.wait_for_agent();
    let works = |cluster: &SecuredTestCluster| {
        let run = ["run", "--cpus=0.1", "--mem=16", "--", "echo", "works"];
        eventually("a task runs", || {
            (cluster.by_admin(&run).stdout == "works\n").then_some(())
        });
    };
    works(&cluster);
    let authorities = |cluster: &SecuredTestCluster| {
        let shown = cluster.by_admin(&["ca", "show", "-o", "json"]).json();
        shown.as_array().unwrap().len()
    };
    cluster.by_admin(&["ca", "rotate"]).ok();
    assert_eq!(authorities(&cluster), 2);
    works(&cluster);

    // The first master is killed, and another leads with its certificate from the new CA.
    cluster.masters[0].1.take().unwrap().kill_9();
    works(&cluster);
    cluster.wait_for_agent();
    let old = cluster.by_admin(&["ca", "retire", "nobody"]);
    assert!(old.stderr.contains("allot ca show"), "{old:?}");

    // It lost its disk but not its certificate, so it still knows its cluster.
    let (data, kept) = (cluster.path("master-0"), cluster.path("kept"));
    std::fs::create_dir(&kept).unwrap();
    for file in ["credentials.pem", "secret", "admin.pem"] {
        std::fs::copy(data.join(file), kept.join(file)).unwrap();
    }
    std::fs::remove_dir_all(&data).unwrap();
    let (certificate, secret) = (kept.join("credentials.pem"), kept.join("secret"));
    let flags = [
        "--secure",
        "--credentials",
        text(&certificate),
        "--secret-file",
        text(&secret),
    ];
    cluster.start_master(0, &flags);
    eventually("three masters vote again", || {
        let check = cluster.by(
            &kept.join("admin.pem"),
            &["master", "check", "--master", &cluster.url()],
        );
        check.stdout.contains("3 voters").then_some(())
    });
}

#[test]
fn revoking_a_permission_ends_the_operations_that_use_it() {
    let mut cluster = SecuredTestCluster::start();
    let agent = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&["--join", &agent, "--tasks-end-with-agent"]);
    cluster.wait_for_agent();
    let mut run = command(&[
        "run",
        "--cpus=0.1",
        "--mem=16",
        "--",
        "sh",
        "-c",
        "echo begun; sleep 1000",
    ]);
    run.env("ALLOT_CREDENTIALS", cluster.admin());
    let mut task = ComponentProcess::start_command(run);
    task.line("begun");
    let bob = cluster.add_user("bob", &["operate", "as:*"]);
    let id = cluster.by(&bob, &["task", "list", "-o", "json"]).json()[0]["id"].clone();
    let id = id.as_str().unwrap();
    let follow = |args: &[&str]| {
        let mut follow = command(args);
        follow.env("ALLOT_CREDENTIALS", &bob);
        ComponentProcess::start_command(follow)
    };
    let mut log = follow(&["task", "logs", "-f", id]);
    log.line("begun");
    let mut events = follow(&["events", "-f"]);
    events.line("agent-registered");
    let mut shell = follow(&["task", "exec", id, "--", "sh", "-c", "echo in; sleep 1000"]);
    shell.line("in");
    cluster.by_admin(&["user", "revoke", "bob", "operate"]).ok();
    for process in [&mut log, &mut events, &mut shell] {
        assert_ne!(process.wait(), 0, "{}", process.stderr());
    }
    assert!(shell.stderr().contains("bob"), "{}", shell.stderr());
    let refused = cluster.by(&bob, &["task", "logs", id]);
    assert!(
        refused.stderr.contains("bob lacks the permission"),
        "{refused:?}"
    );
    assert_eq!(task.terminate(), 143);
}

#[test]
fn wrong_tokens_and_credentials_say_what_to_do() {
    let cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "agent", "--uses=1", "--for=1h"]);
    let other = SecuredTestCluster::start();
    let work = cluster.path("work");
    let join = |token: &str| {
        let args = [
            "agent",
            "--port=0",
            "--work-dir",
            text(&work),
            "--join",
            token,
        ];
        let ended = finish(&mut command(&args));
        assert_eq!(ended.code, 2, "{ended:?}");
        ended.stderr
    };
    assert!(join(&token[..40]).contains("HOST:PORT"));
    assert!(join(&token.replacen("ALLOT-1-", "ALLOT-1-0", 1)).contains("truncated or mistyped"));
    // The token of one cluster, used with another.
    let (word, _) = token.split_once('@').unwrap();
    let elsewhere = format!("{word}@127.0.0.1:{}", other.masters[0].0);
    assert!(join(&elsewhere).contains("not issued by this cluster"));
    let id = word.split('-').nth(3).unwrap();
    cluster.by_admin(&["token", "rm", id]).ok();
    assert!(join(&token).contains("allot token add"));

    let damaged = cluster.path("damaged.pem");
    std::fs::write(&damaged, "hello").unwrap();
    let ended = cluster.by(&damaged, &["node", "list"]);
    assert!(
        ended.code == 2 && ended.stderr.contains("allot login"),
        "{ended:?}"
    );
    let foreign = finish(
        command(&["node", "list"])
            .env("ALLOT_CREDENTIALS", other.admin())
            .env("ALLOT_MASTER", cluster.url()),
    );
    assert!(
        foreign.stderr.contains("not issued by this cluster"),
        "{foreign:?}"
    );
}

#[test]
#[ignore = "needs curl and openssl"]
fn an_external_ca_signs_the_cluster_ca() {
    let cluster = SecuredTestCluster::start();
    let run = |script: &str| {
        let mut shell = Command::new("sh");
        let ended = finish(
            shell
                .args(["-ec", script])
                .current_dir(cluster.directory.path()),
        );
        ended.ok()
    };
    let request = cluster.by_admin(&["ca", "request"]).ok();
    std::fs::write(cluster.path("request.pem"), request).unwrap();
    run(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout site.key -out site.pem -days 30 \
         -subj '/O=Site/CN=Site authority' 2>&1
         openssl x509 -req -in request.pem -CA site.pem -CAkey site.key -CAcreateserial -days 20 \
         -copy_extensions copyall -out signed.pem 2>&1
         openssl x509 -req -in request.pem -CA site.pem -CAkey site.key -days 20 -out plain.pem 2>&1
         cat signed.pem site.pem > chain.pem",
    );
    let asked = |file: &str| {
        let file = cluster.path(file);
        let url = cluster.url().replace("http:", "https:");
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--cacert", text(&file), &url]);
        finish(&mut curl)
    };
    assert_eq!(asked("site.pem").code, 60, "nobody vouches yet");
    for wrong in ["site.pem", "plain.pem", "site.key"] {
        let refused = cluster.by_admin(&["ca", "certify", text(&cluster.path(wrong))]);
        assert_ne!(refused.code, 0, "{wrong}");
        assert!(refused.stderr.contains("certificate"), "{refused:?}");
    }
    let chain = cluster.path("chain.pem");
    cluster.by_admin(&["ca", "certify", text(&chain)]).ok();
    eventually("who knows the site's authority believes the master", || {
        (asked("site.pem").code == 0).then_some(())
    });
    // Clients that trust the cluster's own CA keep working, and so does the next CA after a
    // rotation.
    cluster.by_admin(&["ca", "show"]).ok();
    cluster.by_admin(&["ca", "rotate"]).ok();
    assert_eq!(asked("site.pem").code, 0);
}

#[test]
#[ignore = "needs curl"]
fn a_standby_does_not_lend_its_permissions_to_callers() {
    let mut cluster = SecuredTestCluster::start();
    let alice = cluster.add_user("alice", &["view"]);
    let password = format!("alice:{}", cluster.token(&["user", "password", "alice"]));
    for (role, route) in [("services", "v2/apps"), ("spark", "v1/applications")] {
        let token = cluster.token(&["token", "add", "program", role]);
        for _leader_and_standby in 0..2 {
            let url = format!(
                "{}/{route}",
                cluster.start_component(role, &["--join", &token])
            );
            let https = url.replace("http:", "https:");
            let ask = |more: &[&str]| curl(&[&["--cacert", text(&alice), &https], more].concat()).0;
            eventually("alice looks", || {
                (ask(&["--user", &password]) == 200).then_some(())
            });
            assert_eq!(ask(&["--cert", text(&alice)]), 200);
            assert_eq!(ask(&["--user", "alice:wrong"]), 401);
            assert_eq!(ask(&["--header", "allot-asked-by: user/alice"]), 401);
            assert_eq!(get(&url).unwrap().0, 401);
        }
    }
}
