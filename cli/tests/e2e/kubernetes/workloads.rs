//! The objects of `shop.yaml`.

use allotment_benches::hosts::{NAMES, until};
use anyhow::ensure;

use super::site::{KubernetesTestCluster, UserShell};

/// Prints the node of each pod with the label `app` of this value.
fn nodes_of(app: &str) -> String {
    format!("kubectl get pods -l app={app} --no-headers -o custom-columns=:spec.nodeName | sort")
}

/// The node port of `web`, for a script.
const PORT: &str = "$(kubectl get service web -o jsonpath={..nodePort})";

/// Waits until the node port of every host leads through `web` to an `api` with this image.
pub(super) fn await_answers(member: &UserShell<'_>, image: &str) -> anyhow::Result<()> {
    for host in NAMES {
        member.until(&format!(
            "curl -fsS -m 2 {host}:{PORT} | grep '^{image} api-'"
        ))?;
    }
    Ok(())
}

pub(super) fn start_shop(member: &UserShell<'_>) -> anyhow::Result<()> {
    member.ok("kubectl apply -f shop.yaml")?;
    ["deployment/api", "deployment/web", "daemonset/tools"]
        .into_iter()
        .try_for_each(|it| member.rolls_out(it))
}

/// Pods of several sizes that all fit are created at once.
pub(super) fn burst(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    let pod = |n: u32| {
        let requests =
            serde_json::json!({"cpu": format!("{}m", 20 + n % 4 * 10), "memory": "32Mi"});
        serde_json::json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("p{n}")},
            "spec": {"containers": [{"name": "main", "image": "nginx:1.27", "resources": {"requests": requests}}]},
        })
    };
    let pods = String::from_iter((0..30).map(|n| pod(n).to_string()));
    member.ok(&format!("echo '{pods}' | kubectl create -f -"))?;
    member.until("kubectl wait pods --all --for=condition=Ready --timeout=30s")?;
    member.prints(
        "kubectl get events --field-selector reason=FailedScheduling --no-headers",
        "",
    )
}

pub(super) fn beside_batch_jobs(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    let other = site.other();
    start_shop(member)?;
    member.prints(&nodes_of("tools"), "one\nthree\ntwo")?;
    let (web, api) = (member.ok(&nodes_of("web"))?, member.ok(&nodes_of("api"))?);
    ensure!(web != api, "both tiers are on {web}");

    // Each host has four cores, and pods use a part of one.
    other.until("allot job list")?;
    other.ok("cd; allot job run --count 12 -- /bin/sleep 1000")?;
    let result = on_a_full_cluster(site, member);
    other.ok("allot job rm 1")?;
    result
}

fn on_a_full_cluster(site: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    until(|| {
        let mut tasks = site.cluster.tasks("")?;
        tasks.retain(|task| task["role"] == "beta" && task["state"] == "TASK_RUNNING");
        ensure!(tasks.len() == 9, "9 jobs should run: {tasks:?}");
        Ok(())
    })?;

    await_answers(member, "nginx:1.27")?;
    let by_name = "for pod in $(kubectl get pods -l app=tools -o name); do
            kubectl exec $pod -- curl -fsS -m 5 web api.full.svc.cluster.local
         done | grep -c '^nginx:1.27 api-'";
    member.prints(by_name, "6")?;
    let debug = "echo 'echo inside; exit' | timeout 80 kubectl debug -i --quiet --profile=baseline --image=nginx:1.27 \
         $(kubectl get pods -l app=api -o name) -- sh";
    member.prints(debug, "inside")?;
    run_job(member, "first")
}

pub(super) fn volumes_and_token(
    _: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    start_shop(member)?;
    let in_web = |command: &str| format!("kubectl exec deployment/web -c nginx -- {command}");
    // The init container wrote this into an emptyDir.
    member.ok(&in_web("grep '^nginx:1.27 api-' /work/first-answer"))?;
    let secret = in_web("sh -c 'echo $PASSWORD; cat /secret/password'");
    member.prints(&secret, "swordfish\nswordfish")?;

    let greeting = &format!("curl -fsS two:{PORT}/settings/greeting");
    member.awaits(greeting, "hello")?;
    let pod = "kubectl get pods -l app=web -o jsonpath='{..uid} {..restartCount}'";
    let before = member.ok(pod)?;
    member.ok(r#"kubectl patch configmap web -p '{"data": {"greeting": "goodbye"}}'"#)?;
    member.awaits(greeting, "goodbye")?;
    member.prints(pod, &before)?;

    let who = member.ok(r#"kubectl exec daemonset/tools -- sh -ec '
            cd /var/run/secrets/kubernetes.io/serviceaccount
            curl -fsS -m 5 --cacert ca.crt -H "Authorization: Bearer $(cat token)" --json {} \
                https://kubernetes.default/apis/authentication.k8s.io/v1/selfsubjectreviews'"#)?;
    ensure!(
        who.contains("system:serviceaccount:volumes:default"),
        "{who}"
    );
    Ok(())
}

/// Needs every program of the control plane, the framework and a leading master.
pub(super) fn run_job(member: &UserShell<'_>, name: &str) -> anyhow::Result<()> {
    member.until(&format!(
        "kubectl create job {name} --image=nginx:1.27 -- echo done {name} || kubectl get job {name}"
    ))?;
    member.ok(&format!(
        "kubectl wait job/{name} --for=condition=Complete --timeout=60s"
    ))?;
    member.prints(&format!("kubectl logs job/{name}"), &format!("done {name}"))
}

pub(super) fn rollout_and_scale(
    _: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    start_shop(member)?;
    member.ok("kubectl set image deployment/api nginx=nginx:1.28")?;
    member.rolls_out("deployment/api")?;
    await_answers(member, "nginx:1.28")?;
    let servers =
        &format!("curl -fsS -m 10 three:{PORT}'/?[1-60]' | grep ' api-' | sort -u | wc -l");
    for n in ["3", "1"] {
        member.ok(&format!("kubectl scale deployment/api --replicas={n}"))?;
        member.awaits("kubectl get pods -l app=api -o name | wc -l", n)?;
        member.awaits(servers, n)?;
    }
    Ok(())
}

pub(super) fn drain(site: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    let admin = site.admin();
    start_shop(member)?;
    let node = member.ok(&nodes_of("api"))?;
    member.exits(
        &format!("kubectl label node {node} team=alpha"),
        1,
        "forbidden",
    )?;
    admin.ok(&format!(
        "kubectl drain {node} --ignore-daemonsets --pod-selector=app=api --timeout=60s"
    ))?;
    member.rolls_out("deployment/api")?;
    let moved = member.ok(&nodes_of("api"))?;
    ensure!(
        moved != node && NAMES.contains(&moved.as_str()),
        "api moved from {node} to {moved}"
    );
    await_answers(member, "nginx:1.27")?;
    admin.ok(&format!("kubectl uncordon {node}")).map(drop)
}
