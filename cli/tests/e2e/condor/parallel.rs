//! Jobs of several nodes.

use super::CondorTestPool;

#[test]
fn all_nodes_start_together_when_there_is_room_for_all() {
    let pool = CondorTestPool::of(2, "cpus:2;mem:512");
    pool.script("wait.sh", "until [ -e go ]; do sleep 0.05; done");
    pool.script(
        "node.sh",
        "echo $1 $2 $_CONDOR_PROCNO of $_CONDOR_NPROCS on $_CONDOR_PARALLEL_HOSTS; touch up.$2
         until [ $(ls up.* | wc -l) = 4 ]; do sleep 0.05; done
         [ $2 != 3 ] || sleep 1000",
    );
    pool.write(
        "wait.sub",
        "executable = wait.sh\nshould_transfer_files = NO\nqueue\n",
    );
    pool.write(
        "job.sub",
        "universe = parallel\nexecutable = node.sh\nshould_transfer_files = NO\nlog = log\n\
         output = out.$(Node)\narguments = head $(Node)\nmachine_count = 1\nqueue\n\
         arguments = worker $(Node)\nmachine_count = $(workers)\nqueue\n",
    );
    // A job that can never run blocks no other.
    pool.run("condor_submit workers=9 job.sub && condor_submit wait.sub")
        .ok();
    pool.until("condor_q -af JobStatus", "1\n2\n");
    pool.until(
        "condor_q -analyze 1",
        "for 4 when empty; request fewer nodes",
    );
    pool.run("condor_rm 1 && condor_submit workers=3 job.sub")
        .ok();
    // A later job must not take the free cores.
    pool.run("condor_submit wait.sub").ok();
    pool.until("condor_q -analyze 3", "room is reserved for it");
    pool.until("condor_q -af JobStatus", "2\n1\n1\n");
    assert_ne!(pool.run("ls up.*").code, 0);
    pool.run("touch go; condor_wait log 3").ok();
    let said = pool.run("cut -d' ' -f1-5 out.*; tr -cd , < out.3").ok();
    assert_eq!(
        said,
        "head 0 0 of 4\nworker 1 1 of 4\nworker 2 2 of 4\nworker 3 3 of 4\n,,,"
    );
    let ended = pool.run("condor_history 3 -af JobUniverse MaxHosts ExitCode; grep -c ^015 log");
    assert_eq!(ended.ok(), "11 4 0\n4\n");
}
