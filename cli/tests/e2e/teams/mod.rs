//! Two teams on a secured cluster. Their members are ordinary Unix users.

mod as_root {
    mod isolation;
    mod matrix;
    mod pools;
}

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::{self, FinishedCommand, eventually, finish, text};
use crate::secured::SecuredTestCluster;

/// Accounts that every Debian has: a member of team `alpha`, and one of team `beta`.
const OWNER: &str = "daemon";
const OTHER: &str = "nobody";

struct TeamsTestCluster {
    cluster: SecuredTestCluster,
    services: String,
    batch: String,
}

impl Drop for TeamsTestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let tasks = self.cluster.by_admin(&["task", "list", "--all", "--wide"]);
            let _ = writeln!(std::io::stderr(), "{}", tasks.stdout);
        }
    }
}

impl TeamsTestCluster {
    fn start() -> Self {
        common::require_root();
        let mut cluster = SecuredTestCluster::start();
        fs::set_permissions(cluster.path(""), Permissions::from_mode(0o755)).unwrap();
        // Other users may be unable to reach the build directory.
        let built = common::command(&[]).get_program().to_owned();
        fs::hard_link(&built, cluster.path("allot"))
            .or_else(|_| fs::copy(&built, cluster.path("allot")).map(drop))
            .unwrap();
        let token = cluster.token(&["token", "add", "agent"]);
        cluster.start_agent(&["--join", &token, "--tasks-end-with-agent"]);
        let secrets = cluster.path("secrets");
        fs::create_dir_all(secrets.join("alpha")).unwrap();
        fs::write(secrets.join("alpha/file"), "from-the-directory\n").unwrap();
        let mut start = |name: &str, flags: &[&str]| {
            let token = cluster.token(&["token", "add", "program", name]);
            cluster.start_component(name, &[&["--join", &token], flags].concat())
        };
        let services = start("services", &["--secrets-dir", text(&secrets)]);
        let batch = start("batch", &["--multi-user", "--user", "sys"]);
        cluster.wait_for_agent();
        for list in [["app", "list"], ["job", "list"]] {
            eventually("the frameworks serve", || {
                (cluster.by_admin(&list).code == 0).then_some(())
            });
        }
        let site = Self {
            cluster,
            services,
            batch,
        };
        site.add_member("alpha", OWNER);
        site.add_member("beta", OTHER);
        site
    }

    fn add_member(&self, team: &str, user: &str) {
        let account = allotment_security::accounts::by_name(user)
            .unwrap()
            .unwrap();
        fs::create_dir_all(self.home(user)).unwrap();
        chown(self.home(user), Some(account.uid), Some(account.gid)).unwrap();
        let added = self.cluster.by_admin(&["team", "add", team, user]);
        assert!(!added.stderr.contains("not created"), "{added:?}");
        let printed = added.ok();
        let (_, token) = printed.trim().split_once(' ').unwrap();
        self.by(user, &["login", token]).ok();
    }

    fn home(&self, user: &str) -> PathBuf {
        self.cluster.path(&format!("home-{user}"))
    }

    fn credentials(&self, user: &str) -> PathBuf {
        self.home(user).join(".config/allot/credentials.pem")
    }

    /// `allot ARGS` as this Unix user.
    fn command(&self, user: &str, args: &[&str]) -> Command {
        let account = allotment_security::accounts::by_name(user)
            .unwrap()
            .unwrap();
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid", user, "--regid", &account.gid.to_string()])
            .args(["--clear-groups", "--", text(&self.cluster.path("allot"))])
            .args(args)
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("HOME", self.home(user))
            .current_dir(self.home(user));
        command
    }

    #[track_caller]
    fn by(&self, user: &str, args: &[&str]) -> FinishedCommand {
        finish(&mut self.command(user, args))
    }

    /// Adds a small app with these fields.
    fn add_app(&self, user: &str, mut app: Value) -> FinishedCommand {
        (app["cpus"], app["mem"]) = (json!(0.1), json!(32));
        let file = self.home(user).join("app.json");
        fs::write(&file, app.to_string()).unwrap();
        self.by(user, &["app", "add", text(&file)])
    }

    fn set_secret(&self, user: &str, path: &str, value: &str) -> FinishedCommand {
        let file = self.home(user).join("value");
        fs::write(&file, value).unwrap();
        self.by(user, &["secret", "set", path, "--file", text(&file)])
    }

    /// An HTTPS request to services with a user's certificate.
    fn request(&self, user: &str, method: &str, path: &str, body: &Value) -> (u16, String) {
        let (file, body) = (self.credentials(user), body.to_string());
        let url = self.services.replace("http:", "https:") + path;
        let file = text(&file);
        common::curl(&[
            "--cacert", file, "--cert", file, "-X", method, "--data", &body, &url,
        ])
    }

    /// The running task whose id starts like this, as `user` sees it.
    #[track_caller]
    fn running(&self, user: &str, start: &str) -> Value {
        eventually("the task runs", || {
            let tasks = self.by(user, &["task", "list", "-o", "json"]).json();
            let mut tasks = tasks.as_array().unwrap().iter();
            let found = tasks.find(|task| task["id"].as_str().unwrap().starts_with(start));
            found
                .filter(|task| task["state"] == "TASK_RUNNING")
                .cloned()
        })
    }
}
