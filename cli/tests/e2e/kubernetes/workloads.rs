//! The objects of `shop.yaml`, and everyday kubectl commands.

use allotment_benches::hosts::{NAMES, until};
use anyhow::ensure;

use super::site::KubernetesTestCluster;

/// Prints the node of each pod with the label `app` of this value.
fn nodes_of(app: &str) -> String {
    format!("kubectl get pods -l app={app} --no-headers -o custom-columns=:spec.nodeName | sort")
}

/// Waits until the node port of every host leads through `web` to an `api` with this image.
pub(super) fn await_answers(site: &KubernetesTestCluster, image: &str) -> anyhow::Result<()> {
    for host in NAMES {
        let request = format!("curl -fsS -m 2 {host}:30080 | grep '^{image} api-'");
        site.cluster.outside.until(&request)?;
    }
    Ok(())
}

pub(super) fn two_tiers(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (member, other) = (site.member(), site.other());
    member.ok("kubectl apply -f shop.yaml")?;
    for object in ["deployment/api", "deployment/web", "daemonset/tools"] {
        member.rolls_out(object)?;
    }
    member.prints(&nodes_of("tools"), "one\nthree\ntwo")?;
    let (web, api) = (member.ok(&nodes_of("web"))?, member.ok(&nodes_of("api"))?);
    ensure!(web != api, "both tiers are on {web}");

    // Each host has four cores, and pods use a part of one.
    other.until("allot job list")?;
    other.ok("cd; allot job run --count 12 -- /bin/sleep 1000")?;
    until(|| {
        let mut tasks = site.cluster.tasks("")?;
        tasks.retain(|task| task["role"] == "beta" && task["state"] == "TASK_RUNNING");
        ensure!(tasks.len() == 9, "9 jobs should run: {tasks:?}");
        Ok(())
    })?;
    await_answers(site, "nginx:1.27")?;
    let by_name = "for pod in $(kubectl get pods -l app=tools -o name); do
            kubectl exec $pod -- curl -fsS -m 5 web api.alpha.svc.cluster.local
        done | grep -c '^nginx:1.27 api-'";
    member.prints(by_name, "6")
}

pub(super) fn volumes_and_token(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let member = site.member();
    let in_web = |command: &str| format!("kubectl exec deployment/web -c nginx -- {command}");
    // The init container wrote this into an emptyDir.
    member.ok(&in_web("grep '^nginx:1.27 api-' /work/first-answer"))?;
    let secret = in_web("sh -c 'echo $PASSWORD; cat /secret/password'");
    member.prints(&secret, "swordfish\nswordfish")?;

    let greeting = "curl -fsS two:30080/settings/greeting";
    member.prints(greeting, "hello")?;
    let pod = "kubectl get pods -l app=web -o jsonpath='{..uid} {..restartCount}'";
    let before = member.ok(pod)?;
    member.ok(r#"kubectl patch configmap web -p '{"data": {"greeting": "goodbye"}}'"#)?;
    member.awaits(greeting, "goodbye")?;
    member.prints(pod, &before)?;

    let who = member.ok(r#"kubectl exec daemonset/tools -- sh -ec '
            cd /var/run/secrets/kubernetes.io/serviceaccount
            curl -fsS -m 5 --cacert ca.crt -H "Authorization: Bearer $(cat token)" --json {} \
                https://kubernetes.default/apis/authentication.k8s.io/v1/selfsubjectreviews'"#)?;
    ensure!(who.contains("system:serviceaccount:alpha:default"), "{who}");
    Ok(())
}

pub(super) fn logs_and_exec(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let member = site.member();
    member.ok(
        "kubectl run talker --image=nginx:1.27 --restart=Never --command -- \
             sh -c 'echo first; until [ -s /tmp/line ]; do sleep 0.1; done; cat /tmp/line'
         kubectl wait pod/talker --for=condition=Ready --timeout=60s",
    )?;
    member.exits(
        "kubectl exec talker -- sh -c 'echo oops >&2; exit 7'",
        7,
        "oops",
    )?;
    member.prints("echo piped | kubectl exec -i talker -- cat", "piped")?;
    // The second line exists only after the first has arrived. The stream ends with the pod, which
    // may also end the command that writes the line.
    let follow = "timeout 60 kubectl logs -f talker > ~/lines & follower=$!
        until grep -q first ~/lines; do kill -0 $follower; sleep 0.1; done
        kubectl exec talker -- sh -c 'echo second > /tmp/line' || true
        wait $follower
        cat ~/lines";
    member.prints(follow, "first\nsecond")?;
    member
        .ok("kubectl delete pod talker --timeout=60s")
        .map(drop)
}

pub(super) fn job(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    run_job(site, "first")
}

/// Needs every program of the control plane, the framework and a leading master.
pub(super) fn run_job(site: &KubernetesTestCluster, name: &str) -> anyhow::Result<()> {
    let member = site.member();
    member.until(&format!(
        "kubectl create job {name} --image=nginx:1.27 -- echo done {name} || kubectl get job {name}"
    ))?;
    member.ok(&format!(
        "kubectl wait job/{name} --for=condition=Complete --timeout=60s"
    ))?;
    member.prints(&format!("kubectl logs job/{name}"), &format!("done {name}"))
}

pub(super) fn rollout_and_scale(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let member = site.member();
    member.ok("kubectl set image deployment/api nginx=nginx:1.28")?;
    member.rolls_out("deployment/api")?;
    await_answers(site, "nginx:1.28")?;
    let servers = "curl -fsS -m 10 'three:30080/?[1-60]' | grep ' api-' | sort -u | wc -l";
    for n in ["3", "1"] {
        member.ok(&format!("kubectl scale deployment/api --replicas={n}"))?;
        member.awaits("kubectl get pods -l app=api -o name | wc -l", n)?;
        member.awaits(servers, n)?;
    }
    Ok(())
}

pub(super) fn drain(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (admin, member) = (site.admin(), site.member());
    let node = member.ok(&nodes_of("api"))?;
    member.exits(
        &format!("kubectl label node {node} team=alpha"),
        1,
        "forbidden",
    )?;
    admin.ok(&format!(
        "kubectl drain {node} --ignore-daemonsets --timeout=60s"
    ))?;
    member.rolls_out("deployment/api")?;
    let moved = member.ok(&nodes_of("api"))?;
    ensure!(
        moved != node && NAMES.contains(&moved.as_str()),
        "api moved from {node} to {moved}"
    );
    await_answers(site, "nginx:1.28")?;
    admin.ok(&format!("kubectl uncordon {node}")).map(drop)
}
