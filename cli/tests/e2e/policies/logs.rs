//! Merged logs, and forwarding to rsyslog and to an OpenTelemetry collector.

use allotment_benches::hosts::ThreeHostCluster;

use super::{ALPHA, BETA};

/// No collector listens until a test starts one.
pub(super) const AGENT_FLAGS: [&str; 3] = [
    "--log-forward syslog+tcp://10.78.0.254:514",
    "--log-forward http://10.78.0.254:4318",
    "--log-forward syslog+tcp://10.78.0.254:515 --log-size-max 1m --log-files-max 1",
];
const RSYSLOG: &str = r#"
module(load="imtcp")
input(type="imtcp" port="514")
template(name="line" type="string" string="%hostname% %app-name% %structured-data% %msg%\n")
action(type="omfile" file="DIRECTORY/syslog" template="line")
"#;

pub(super) fn forwarded(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let host = &cluster.outside;
    host.ok(&format!("{ALPHA} allot app run --name alpha/greeter --global --step nginx:1.27 sh -c 'echo hello; echo ünï'"))?;
    // The lines were written, and their tasks have ended, before the collectors start.
    let directory = cluster.path("").display().to_string();
    std::fs::write(
        cluster.path("rsyslog.conf"),
        RSYSLOG.replace("DIRECTORY/", &directory),
    )?;
    host.start_unit("rsyslog", "rsyslogd -n -i NONE -f $PWD/rsyslog.conf")?;
    let rotel = allotment_benches::sites::cached("rotel")?.join("rotel/rotel-agent");
    let flags = "--otlp-http-endpoint 10.78.0.254:4318 --exporter blackhole --debug-log logs --debug-log-verbosity detailed";
    host.start_unit("rotel", &format!("{} start {flags}", rotel.display()))?;
    host.awaits(
        "grep ünï syslog",
        r#"one alpha_greeter [allot@32473 team="alpha""#,
    )?;
    for part in [
        "ünï",
        "allot.team",
        "/alpha/greeter",
        "alpha_greeter.instance-",
    ] {
        host.awaits("cat $HOME/rotel.log", part)?;
    }
    host.says("grep -c hello syslog", "1")?;

    let flood = r#"{"id": "/alpha/flood", "cmd": "yes a line of output | head -n 400000", "labels": {"ALLOT_STEP": "true"}, "constraints": [["hostname", "IS", "three"]]}"#;
    host.ok(&format!("{ALPHA} echo '{flood}' | allot app add - --wait"))?;
    let metrics = "sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' admin.pem > ca.pem
        curl -sS --cacert ca.pem --cert admin.pem https://three:5051/metrics";
    host.awaits(metrics, "log_collector_failing 1")?;
    // Rotation has deleted most lines. Each of the 400,002 is either forwarded or counted.
    host.start_unit("sink", "busybox nc -l -p 515 -e sh -c 'cat > /dev/null'")?;
    let sum = "awk '/^[a-z_]*log_lines_/ { sum += $2; if (!$2) exit 1 } END { print sum }'";
    host.awaits(&format!("{metrics} | {sum}"), "400002")
}

pub(super) fn merged(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let host = &cluster.outside;
    let logs = format!("{ALPHA} allot app logs alpha/greeter");
    host.says(&format!("{logs} | grep -c '^[0-2]| hello$'"), "3")?;
    host.ok(&format!("{logs} --timestamps > timed; cut -d ' ' -f 1 timed | sort -c; grep -q '^20.*Z 2| ünï$' timed"))?;
    host.says(
        &format!(
            "{logs} --tail 1 -o json | grep -c '\"text\":\"ünï\"'; {logs} --tail 1 > last; ! grep hello last"
        ),
        "3",
    )?;
    host.ok(&format!(
        "{logs} --since 2999-01-01 > later; [ ! -s later ]"
    ))?;
    host.fails(&format!("{logs} --since yesterday"), "--since")?;
    host.fails(&format!("{BETA} allot app logs alpha/greeter"), "alpha")?;

    host.ok(&format!("{ALPHA} allot app run --name alpha/follow -e V=first nginx:1.27 sh -c 'echo $V; exec sleep 999'"))?;
    host.start_unit(
        "follower",
        "allot app logs alpha/follow --follow --credentials alpha.pem",
    )?;
    host.awaits("cat $HOME/follower.log", "first")?;
    host.ok(&format!(
        "{ALPHA} allot app update alpha/follow -e V=second"
    ))?;
    host.awaits("cat $HOME/follower.log", "1| second")?;

    let counter = r#"{"id": "/alpha/count", "cmd": "for n in $(seq 9999); do echo $n; sleep 0.1; done", "constraints": [["hostname", "IS", "two"]]}"#;
    host.ok(&format!(
        "{ALPHA} echo '{counter}' | allot app add - --wait"
    ))?;
    host.start_unit(
        "counter",
        "allot app logs alpha/count --follow --credentials alpha.pem",
    )?;
    host.awaits("cat $HOME/counter.log", "5")?;
    cluster
        .host("two")
        .ok("systemctl kill --signal=KILL allot-agent")?;
    let n_before: usize = host.ok("wc -l < $HOME/counter.log")?.trim().parse()?;
    cluster.host("two").start_all_units()?;
    host.awaits("cat $HOME/counter.log", &format!("\n{}\n", n_before + 20))?;
    host.ok("awk '$0 != NR { exit 1 }' $HOME/counter.log; allot app rm alpha/count")
        .map(drop)
}
