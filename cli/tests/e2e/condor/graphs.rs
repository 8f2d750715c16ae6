//! DAGs with all their keywords, across a crash of their queue.

use allotment_proto::allot::ShowDagRequest;
use allotment_proto::allot::batch_client::BatchClient;

use super::{CondorTestPool, SeparateQueue};

#[tokio::test]
async fn a_dag_with_special_nodes_outlives_its_queue_and_is_shown() {
    let (mut apart, pool) = SeparateQueue::start();
    pool.script(
        "node.sh",
        "echo $1$WORD >> ran
         [ $1 != p ] || condor_qedit $2 ProvisionerState 2
         case $1 in s) sleep 1000 ;; p | a) until [ -e go ]; do sleep 0.05; done ;; esac",
    );
    pool.script("free.sh", "condor_release $1");
    pool.write(
        "node.sub",
        "executable = node.sh\narguments = $(JOB) $(Cluster)\nshould_transfer_files = NO\n\
         getenv = true\nrequest_cpus = 0.1\nlog = own.log\nqueue\n",
    );
    pool.write(
        "settings",
        "DAGMAN_ALWAYS_RUN_POST = True\ndagman_max_jobs_idle = 1\n",
    );
    pool.write(
        "all.dag",
        "PROVISIONER p node.sub\nSERVICE s node.sub\nJOB a node.sub\nJOB b node.sub\n\
         JOB c node.sub\nPARENT a CHILD b c\nCONFIG settings\nENV SET WORD=!\nJOBSTATE_LOG states\n\
         VARS b hold=\"true\"\nSCRIPT HOLD b free.sh $JOBID\nSAVE_POINT_FILE b\n\
         SCRIPT PRE c /bin/false\nSCRIPT DEBUG said ALL POST c /bin/echo $RETURN\n",
    );
    pool.run("condor_submit_dag all.dag").ok();
    pool.until("sort ran", "a!\np!\ns!\n");
    apart.restart();
    pool.run("touch go; condor_wait all.dag.dagman.log").ok();
    let left = pool.run(
        "head -1 ran; sort ran; cat said; grep ^DONE save_files/b-all.dag.save; condor_q -af Cmd",
    );
    assert_eq!(left.ok(), "p!\na!\nb!\np!\ns!\n-1004\nDONE a\n");
    let states =
        pool.run("grep ' a ' states | cut -d' ' -f3; grep -c 'DAG Node: ' all.dag.nodes.log");
    assert_eq!(
        states.ok(),
        "SUBMIT\nEXECUTE\nJOB_TERMINATED\nJOB_SUCCESS\n4\n"
    );

    let channel = tonic::transport::Endpoint::from_shared(pool.batch.clone()).unwrap();
    let mut client = BatchClient::new(channel.connect().await.unwrap());
    // Look the DAG up by the cluster number of its first node.
    let dag = client
        .show_dag(ShowDagRequest { cluster: 2 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((dag.cluster, dag.exit_code), (1, Some(0)));
    let b = &dag.nodes[3];
    assert_eq!((&*b.name, &*b.state, &*b.parents), ("b", "done", &[2][..]));
    assert!(
        client
            .show_dag(ShowDagRequest { cluster: 99 })
            .await
            .is_err()
    );
}

#[test]
fn a_halted_dag_is_listed_then_rescued_and_not_run_twice() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    pool.script(
        "node.sh",
        "echo $1 >> ran; [ $1 != b ] || until [ -e go ]; do sleep 0.05; done",
    );
    pool.write(
        "node.sub",
        "executable = node.sh\narguments = $(JOB)\nshould_transfer_files = NO\nqueue\n",
    );
    pool.write(
        "x.dag",
        "JOB a node.sub\nJOB b node.sub\nJOB c node.sub\nFINAL z node.sub\n\
         PARENT a CHILD b\nPARENT b CHILD c\nSCRIPT PRE z /bin/cp x.dag.rescue001 seen\n",
    );
    pool.run("condor_submit_dag x.dag").ok();
    let progress = "condor_q 1 | awk '/x.dag/ { print $2, $5, $6, $8, $9 }'";
    pool.until(progress, "x.dag+1 1 1 4 3.0\n");
    pool.until("condor_q -dag -nobatch 1", "   3.0    |-b ");
    pool.run("touch x.dag.halt go; condor_wait x.dag.dagman.log")
        .ok();
    let first = pool.run("cat ran; grep ^DONE seen; condor_history 1 -af ExitCode DAG_Status");
    assert_eq!(first.ok(), "a\nb\nz\nDONE a\nDONE b\n0 6\n");

    pool.run("rm ran; condor_submit_dag x.dag; condor_wait x.dag.dagman.log")
        .ok();
    assert_eq!(pool.run("cat ran").ok(), "c\nz\n");
    let again = pool.run("rm x.dag.rescue001; condor_submit_dag x.dag");
    assert!(again.stderr.contains("already exists"), "{again:?}");
}

#[test]
fn a_node_with_late_materialization_ends_with_its_cluster() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let node = "executable = /bin/true\nlog = $(JOB).log\nmax_materialize = 1\nqueue 3\n";
    pool.write("node.sub", node);
    pool.write(
        "x.dag",
        "JOB a node.sub\nJOB b node.sub\nPARENT a CHILD b\nVARS b hold=\"true\"\n\
         SCRIPT DEBUG said STDOUT POST ALL_NODES /bin/echo $JOB $RETURN $JOB_ABORT_COUNT\n",
    );
    pool.run("condor_submit_dag x.dag").ok();
    pool.until("condor_q -hold -af DAGNodeName ProcId", "b 0\n");
    let ended = pool.run("condor_wait a.log && condor_history -userlog a.log -af ExitCode");
    assert_eq!(ended.ok(), "All jobs done.\n0\n0\n0\n");
    pool.run("condor_rm 3; condor_watch_q -files b.log x.dag.dagman.log -exit none,active")
        .ok();
    assert_eq!(pool.run("cat said").ok(), "a 0 0\nb -1002 3\n");
}
