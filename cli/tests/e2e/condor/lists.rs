//! Item lists that are too long for one message.

use super::SeparateQueue;

#[test]
#[ignore = "slow"]
fn a_long_list_is_materialized_on_demand_across_a_crash() {
    let (mut apart, pool) = SeparateQueue::start();
    let padding = "x".repeat(1000);
    let rows: String = (0..20_000)
        .map(|n| format!("f{n} {n} {padding}\n"))
        .collect();
    pool.write("list", &rows);
    pool.write(
        "job.sub",
        "executable = /bin/echo\narguments = $(rest)\noutput = $(name).out\nlog = log\n\
         on_exit_hold = true\nmax_materialize = 2\nqueue name, rest from list\n",
    );
    let submitted = pool.run("condor_submit job.sub").ok();
    assert!(submitted.contains("20000 job(s)"), "{submitted}");
    pool.until("condor_q -af ProcId JobStatus", "0 5\n1 5\n");
    apart.restart();
    pool.until("condor_rm 1.0", "marked for removal");
    pool.until("condor_q -af ProcId JobStatus", "1 5\n2 5\n");
    assert_eq!(pool.run("cat f2.out").ok(), format!("2 {padding}\n"));
    let history = pool.run("condor_history -af Out").ok();
    assert!(history.contains("/f0.out"), "{history}");
    pool.run("condor_rm 1 && condor_wait -wait 50 log").ok();
    assert_eq!(pool.run("ls *.out").ok(), "f0.out\nf1.out\nf2.out\n");
}
