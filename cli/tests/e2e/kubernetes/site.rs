//! The cluster, and the shells of its users.

use std::path::Path;
use std::sync::OnceLock;

use allotment_benches::hosts::{NAMES, TOOLS, TestHost, ThreeHostCluster};
use anyhow::{Context as _, ensure};
use serde_json::json;

use super::{KubernetesCase, chart, workloads};
use crate::common::require_root;

/// The flags with which an operator allows node-exporter.
const HOST_ACCESS: &str = "--allow-host-pid --host-path-volumes /";

pub(super) struct KubernetesTestCluster {
    pub(super) cluster: ThreeHostCluster,
    /// The result of filling the namespace `steady`.
    steady: OnceLock<Result<(), String>>,
}

/// Runs scripts on the host `outside` as one Unix user, with a kubeconfig in that user's home.
pub(super) struct UserShell<'a> {
    host: &'a TestHost,
    user: &'static str,
    /// Replaces the team's own namespace.
    namespace: Option<&'static str>,
}

impl KubernetesTestCluster {
    /// Starts everything.
    pub(super) fn start() -> anyhow::Result<Self> {
        let site = Self::start_with(&["nginx:1.27", "nginx:1.28", "postgres:16", TOOLS])?;
        let outside = &site.cluster.outside;
        outside.ok("allot token add program batch > batch.token")?;
        let batch = "allot batch --ip 0.0.0.0 --advertise http://outside:9618 --join batch.token";
        outside.start_unit("allot-batch", batch)?;
        site.start_kubernetes().with_context(|| site.state())?;
        Ok(site)
    }

    /// Starts the masters, the agents and *services*, and adds the teams.
    pub(super) fn start_with(images: &[&str]) -> anyhow::Result<Self> {
        require_root();
        let allot = Path::new(env!("CARGO_BIN_EXE_allot"));
        let cluster = ThreeHostCluster::boot(allot, images)?;
        cluster.start_masters(3).with_context(|| cluster.logs())?;
        for name in NAMES {
            cluster.start_agent(name, if name == "three" { HOST_ACCESS } else { "" })?;
        }
        cluster.start_services("")?;
        cluster.add_kubernetes_programs()?;
        // Other accounts may be unable to reach the sources.
        let files = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/kubernetes/files");
        let outside = &cluster.outside;
        outside.ok(&format!(
            "cp -R '{files}'/* .; chmod -R a+rX *.yaml *.py chart"
        ))?;
        outside.ok("mkdir home-root")?;
        let site = Self {
            cluster,
            steady: OnceLock::new(),
        };
        for (team, shell) in [("alpha", site.member()), ("beta", site.other())] {
            let user = shell.user;
            let add = format!("install -d -o {user} home-{user}; allot team add {team} {user}");
            let printed = shell.host.ok(&add)?;
            let (_, token) = printed.trim().split_once(' ').context("no token")?;
            shell.ok(&format!("allot login {token}"))?;
        }
        Ok(site)
    }

    fn start_kubernetes(&self) -> anyhow::Result<()> {
        self.up("one")?;
        let nodes = "kubectl get nodes --no-headers | grep -w Ready | cut -d ' ' -f 1";
        self.admin().awaits(nodes, "one\nthree\ntwo")?;
        self.configure_teams()
    }

    pub(super) fn configure_teams(&self) -> anyhow::Result<()> {
        for (team, shell) in [("alpha", self.member()), ("beta", self.other())] {
            let printed = shell.ok("allot kubernetes config --kubeconfig $KUBECONFIG")?;
            ensure!(printed.contains(&format!("namespace {team}")), "{printed}");
        }
        Ok(())
    }

    /// Creates a namespace for the team `alpha`, and returns a member's shell in it.
    pub(super) fn namespace(&self, name: &'static str) -> anyhow::Result<UserShell<'_>> {
        let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name, "annotations": { "allot/role": "alpha" } } });
        self.admin()
            .until(&format!("echo '{namespace}' | kubectl apply -f -"))?;
        let context = json!({ "cluster": "allot", "user": "allot", "namespace": name });
        let config =
            json!({ "current-context": name, "contexts": [{ "name": name, "context": context }] });
        self.member().ok(&format!(
            "mkdir ~/{name}; echo '{config}' > ~/{name}/kubeconfig"
        ))?;
        let member = self.member_in(name);
        member.until("kubectl get serviceaccount/default configmap/kube-root-ca.crt")?;
        Ok(member)
    }

    /// Runs a case in a new namespace. An error describes what was in it.
    pub(super) fn in_namespace(
        &self,
        name: &'static str,
        case: KubernetesCase,
    ) -> anyhow::Result<()> {
        let member = self.namespace(name)?;
        let result = case(self, &member).map_err(|error| {
            let objects = member.ok("exec 2>&1; kubectl get pods,pvc -o wide --request-timeout=5s; kubectl events --types Warning
                 for pod in $(kubectl get pods -o name); do
                     kubectl get $pod -o jsonpath='{..lastState..message}'
                     kubectl logs $pod --all-containers --prefix --tail 5 || true
                 done");
            anyhow::anyhow!("{error:#}\n{}", objects.unwrap_or_default())
        });
        let deleted = self
            .admin()
            .until(&format!("kubectl delete namespace {name} --wait=false"));
        result?;
        deleted.map(drop)
    }

    /// A shell in the namespace with the shop and the database, which cases only observe. The first
    /// call starts them.
    pub(super) fn steady(&self) -> anyhow::Result<UserShell<'_>> {
        let start = || {
            let member = self.namespace("steady")?;
            workloads::start_shop(&member)?;
            chart::install(&member)
        };
        let started = self
            .steady
            .get_or_init(|| start().map_err(|error| format!("{error:#}")));
        started.clone().map_err(anyhow::Error::msg)?;
        Ok(self.member_in("steady"))
    }

    pub(super) const fn member_in(&self, namespace: &'static str) -> UserShell<'_> {
        UserShell {
            namespace: Some(namespace),
            ..self.member()
        }
    }

    pub(super) fn up(&self, node: &str) -> anyhow::Result<()> {
        let up = "allot kubernetes add --binaries $PWD/bin --allot $PWD/bin/allot \
                  --kubeconfig $KUBECONFIG --timeout 80s";
        self.admin().ok(&format!("{up} --node {node}")).map(drop)
    }

    pub(super) const fn admin(&self) -> UserShell<'_> {
        self.shell("root")
    }

    /// A member of the team `alpha`, which owns all pods.
    pub(super) const fn member(&self) -> UserShell<'_> {
        self.shell("daemon")
    }

    /// A member of the team `beta`, which owns the batch jobs.
    pub(super) const fn other(&self) -> UserShell<'_> {
        self.shell("nobody")
    }

    const fn shell(&self, user: &'static str) -> UserShell<'_> {
        let host = &self.cluster.outside;
        UserShell {
            host,
            user,
            namespace: None,
        }
    }

    /// The pods, the events and the control plane's logs.
    pub(super) fn state(&self) -> String {
        let script = "exec 2>&1
            kubectl get pods,pvc -A -o wide --request-timeout=5s || true
            for app in $(allot app list | grep -o '^/kubernetes/[^ ]*'); do
                echo \"--- $app\"
                timeout 5 allot app logs $app --stderr | tail -n 30
            done";
        let printed = self.admin().ok(script);
        printed.unwrap_or_else(|error| format!("{error:#}"))
    }
}

impl UserShell<'_> {
    fn wrap(&self, script: &str) -> String {
        let (user, script) = (self.user, script.replace('\'', r"'\''"));
        let own_login = if user == "root" {
            ""
        } else {
            "-u ALLOT_CREDENTIALS"
        };
        let home = format!("$PWD/home-{user}");
        let files = match self.namespace {
            Some(name) => format!("SCRATCH={home}/{name} KUBECONFIG={home}/{name}/kubeconfig:"),
            None => "KUBECONFIG=".to_owned(),
        };
        format!(
            "setpriv --reuid {user} --regid $(id -g {user}) --clear-groups env {own_login} \
             HOME={home} {files}{home}/kubeconfig \
             ALLOT_MASTER=one:5050,two:5050,three:5050 sh -ec '\n{script}'"
        )
    }

    /// The trimmed output of a script that must succeed.
    pub(super) fn ok(&self, script: &str) -> anyhow::Result<String> {
        Ok(self.host.ok(&self.wrap(script))?.trim().to_owned())
    }

    /// Repeats a script until it succeeds.
    pub(super) fn until(&self, script: &str) -> anyhow::Result<String> {
        allotment_benches::hosts::until(|| self.ok(script))
    }

    /// The script must succeed and print exactly this.
    pub(super) fn prints(&self, script: &str, expected: &str) -> anyhow::Result<()> {
        let printed = self.ok(script)?;
        ensure!(
            printed == expected,
            "`{script}` printed {printed:?}, not {expected:?}"
        );
        Ok(())
    }

    /// Repeats a script until it prints exactly this.
    pub(super) fn awaits(&self, script: &str, expected: &str) -> anyhow::Result<()> {
        allotment_benches::hosts::until(|| self.prints(script, expected))
    }

    /// The script must exit with `code`, and its error output must contain `message`.
    pub(super) fn exits(&self, script: &str, code: i32, message: &str) -> anyhow::Result<()> {
        let printed = self.host.run(&self.wrap(script))?;
        ensure!(
            printed.code == code && printed.stderr.contains(message),
            "`{script}` should exit with {code} and {message:?}: {printed:?}"
        );
        Ok(())
    }

    /// Starts a pod that runs a script once, and waits until it runs.
    pub(super) fn starts(&self, name: &str, script: &str) -> anyhow::Result<()> {
        self.ok(&format!(
            "kubectl run {name} --image=nginx:1.27 --restart=Never --overrides '{{\"spec\": {{\"terminationGracePeriodSeconds\": 1}}}}' --command -- sh -c '{script}'
             kubectl wait pod/{name} --for=condition=Ready --timeout=80s"
        )).map(drop)
    }

    /// Waits until a Deployment, DaemonSet or StatefulSet is up to date and ready.
    pub(super) fn rolls_out(&self, object: &str) -> anyhow::Result<()> {
        self.ok(&format!("kubectl rollout status {object} --timeout=60s"))
            .map(drop)
    }
}
