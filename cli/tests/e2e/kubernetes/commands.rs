//! kubectl's commands that need the node.

use anyhow::ensure;

use super::site::{KubernetesTestCluster, UserShell};

/// Makes kubectl connect as Go clients do.
const SPDY: &str =
    "export KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false KUBECTL_PORT_FORWARD_WEBSOCKETS=false;";
const TRANSPORTS: [&str; 2] = ["", SPDY];

pub(super) fn logs(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    member.starts(
        "talker",
        "echo first; until [ -s /tmp/line ]; do sleep 0.1; done; cat /tmp/line",
    )?;
    // The second line exists only after the first has arrived. The stream ends with the container,
    // which may also end the command that writes the line.
    let follow = "timeout 60 kubectl logs -f talker > $SCRATCH/lines & follower=$!
         until grep -q first $SCRATCH/lines; do kill -0 $follower; sleep 0.1; done
         sleep 2; date -u +%FT%TZ > $SCRATCH/between
         kubectl exec talker -- sh -c 'echo second > /tmp/line' || true
         wait $follower
         cat $SCRATCH/lines";
    member.prints(follow, "first\nsecond")?;
    member.prints(
        "kubectl logs talker --since-time $(cat $SCRATCH/between)",
        "second",
    )?;
    member.prints("kubectl logs talker --since 1h", "first\nsecond")?;
    member.awaits("kubectl logs talker --since 1s", "")?;
    member.prints("kubectl logs talker --tail 1", "second")?;
    member.prints("allot logs pod logs/talker --tail 1", "second")?;
    member.prints("kubectl logs talker --limit-bytes 3", "fir")?;
    let stamped =
        "kubectl logs talker --timestamps | sed -E 's/^[0-9-]{10}T[0-9:]{8}[.][0-9]{9}Z /T /'";
    member.prints(stamped, "T first\nT second")?;
    member.exits("kubectl logs talker --previous", 1, "not found")?;

    member.ok("kubectl apply -f restarting.yaml")?;
    member.awaits("kubectl logs again", "1")?;
    member.ok(
        "timeout 60 kubectl logs -f again > $SCRATCH/run & follower=$!
         until grep -q 1 $SCRATCH/run; do kill -0 $follower; sleep 0.1; done
         kubectl exec again -- sh -c ': > /tmp/stop' || true
         wait $follower",
    )?;
    member.awaits("kubectl logs again", "2")?;
    member.awaits(
        "kubectl logs again --previous --timestamps | cut -d ' ' -f 2",
        "1",
    )
}

pub(super) fn exec(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    member.starts("box", "sleep 1000")?;
    for transport in TRANSPORTS {
        member.exits(
            &format!("{transport} kubectl exec box -- sh -c 'echo oops >&2; exit 7'"),
            7,
            "oops",
        )?;
        member.ok(&format!("{transport} seq 200000 > $SCRATCH/in; kubectl exec -i box -- cat < $SCRATCH/in | cmp - $SCRATCH/in"))?;
        member.exits(
            &format!("{transport} kubectl exec box -- missing"),
            1,
            "missing",
        )?;
        let terminal = "script -qec \"stty rows 31 cols 97; kubectl exec -it box -- sh -c 'until busybox stty size | grep 97; do sleep 0.1; done'\" /dev/null";
        member.ok(&format!("{transport} timeout 60 {terminal} | grep '31 97'"))?;
    }
    Ok(())
}

pub(super) fn run(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    for (n, transport) in TRANSPORTS.iter().enumerate() {
        let run = "timeout 80 kubectl run --quiet --image=nginx:1.27";
        member.prints(
            &format!("{transport} echo hi | {run} cat{n} -i --rm -- cat"),
            "hi",
        )?;
        let talk = format!(
            "{transport} {run} talk{n} --attach --restart=Never -- sh -c 'sleep 5; echo late; exit 3' >&2"
        );
        member.exits(&talk, 3, "late")?;
    }
    member.awaits("kubectl get pods -o name", "pod/talk0\npod/talk1")
}

pub(super) fn port_forward(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    // Only the pod itself can reach this address.
    member.starts(
        "files",
        "busybox seq 300000 > /tmp/index.html; exec busybox httpd -f -p 127.0.0.1:81 -h /tmp",
    )?;
    member.until("kubectl exec files -- wget -q -O /dev/null 127.0.0.1:81")?;
    for transport in TRANSPORTS {
        member.ok(&format!(
            r#"{transport} cd $SCRATCH; seq 300000 > expected; : > log
            timeout 80 kubectl port-forward pod/files :81 :82 > log 2>&1 & forwarder=$!
            port() {{ sed -n "s/.*127.0.0.1:\(.*\) -> $1/\1/p" log; }}
            until [ -n "$(port 82)" ]; do kill -0 $forwarder; sleep 0.1; done
            curl -fsS -m 60 --parallel -o 'got#1' "127.0.0.1:$(port 81)/?[1-4]"
            for n in 1 2 3 4; do cmp expected got$n; done
            if curl -s -m 60 127.0.0.1:$(port 82); then exit 1; fi
            wait $forwarder || true
            grep 'port 82.*refused' log"#
        ))?;
    }
    member.prints(
        "/usr/bin/python3 port_forward.py port-forward files 81",
        "300000",
    )?;
    site.other().exits(
        "kubectl port-forward --namespace port-forward pod/files :81",
        1,
        "forbidden",
    )
}

pub(super) fn debug(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    member.ok("kubectl run web --image=nginx:1.27; kubectl wait pod/web --for=condition=Ready --timeout=80s")?;
    let debug =
        "timeout 80 kubectl debug web --quiet --profile=general --image=nicolaka/netshoot:latest";
    let script = "curl -fsS localhost | grep -c nginx:1.27; busybox ps | grep -c 'nginx: [m]aster'";
    member.prints(
        &format!("echo \"{script}; exit\" | {debug} -i --target=web --container=first -- sh"),
        "1\n1",
    )?;
    member.ok(&format!("{debug} --container=second -- sh -c 'busybox ps | grep -c \"nginx: [m]aster\"; exec sleep 1000'"))?;
    member.awaits("kubectl logs web -c second", "0")?;
    member.prints("kubectl exec web -c second -- hostname", "web")?;
    let states = "{.status.ephemeralContainerStatuses[0].state.terminated.exitCode} {.status.containerStatuses[0].ready}";
    member.awaits(
        &format!("kubectl get pod web -o jsonpath='{states}'"),
        "0 true",
    )?;
    member.ok("kubectl delete pod web --grace-period=1 --timeout=60s")?;
    member.awaits("allot task list | grep -c web_debug_ || true", "0")
}

pub(super) fn top_and_autoscaler(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    member.ok("kubectl apply -f busy.yaml")?;
    member.rolls_out("deployment/busy")?;
    member.starts("idle", "sleep 1000")?;
    member.until("kubectl top pod -l app=busy --containers --no-headers | grep -E '^busy-.* main +[1-9][0-9]*m '")?;
    member.prints("kubectl top pod -l app=busy | grep -c idle || true", "0")?;
    member.until("kubectl top pod idle --no-headers | grep -E '^idle +[01]m +[0-9]+Mi'")?;
    member.exits("kubectl top pod nobody", 1, "not found")?;
    member.awaits(
        "kubectl top node --no-headers | grep -cE ' [1-9][0-9]*Mi '",
        "3",
    )?;
    site.other()
        .exits("kubectl top pod --namespace metrics", 1, "forbidden")?;
    member.awaits(
        "kubectl get deployment busy -o jsonpath={.status.readyReplicas}",
        "2",
    )?;
    let trust = site.admin().ok(
        "kubectl get configmap extension-apiserver-authentication --namespace kube-system -o yaml",
    )?;
    ensure!(trust.contains("requestheader-client-ca-file"), "{trust}");
    Ok(())
}
