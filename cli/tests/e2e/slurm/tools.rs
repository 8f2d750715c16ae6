//! Workflow tools that were written for Slurm, unmodified.

use allotment_benches::sites::{ROOT, cached};

const SNAKEFILE: &str = r#"
rule all:
    input: "sum.txt"
rule part:
    output: "part.{n}.txt"
    resources: mem_mb=600, runtime=5
    shell: "echo {wildcards.n} $SLURM_JOB_PARTITION > {output}"
rule sum:
    input: expand("part.{n}.txt", n=[1, 2])
    output: "sum.txt"
    threads: 2
    resources: mem_mb=600, runtime=5, slurm_partition="big"
    shell: "cat {input} > {output}; echo $SLURM_CPUS_PER_TASK $SLURM_JOB_PARTITION >> {output}"
"#;

const SUBMITIT: &str = r#"
import submitit

def rank():
    job = submitit.JobEnvironment()
    return job.global_rank, job.num_nodes, job.hostname

executor = submitit.AutoExecutor(folder="submitit", cluster="slurm")
executor.update_parameters(timeout_min=5, mem_gb=1, slurm_array_parallelism=2)
squares = executor.map_array(pow, [2, 3, 4], [2, 2, 2])
failing = executor.submit(divmod, 1, 0)
executor.update_parameters(nodes=2, tasks_per_node=1, slurm_partition="big")
ranks = executor.submit(rank)
print([job.result() for job in squares], ranks.results())
print("ZeroDivisionError" in str(failing.exception()))
executor.update_parameters(slurm_additional_parameters={"hold": True})
held = executor.submit(rank)
print(held.get_info(mode="force")["State"])
held.cancel()
print(held.get_info(mode="force")["State"].split()[0])
"#;

const DASK: &str = r#"
import os
from dask.distributed import Client
from dask_jobqueue import SLURMCluster

if __name__ == "__main__":
    options = {"host": "127.0.0.1", "dashboard_address": None}
    with SLURMCluster(cores=1, memory="1GB", queue="big", nanny=False, scheduler_options=options) as cluster:
        cluster.scale(jobs=2)
        with Client(cluster) as client:
            client.wait_for_workers(2)
            print(client.submit(sum, client.map(abs, range(-9, 0))).result())
            print(sorted(client.run(lambda: os.environ["SLURM_JOB_PARTITION"]).values()))
"#;

#[test]
#[ignore = "needs root, and the tools that .ci/install.sh puts in the cache"]
fn snakemake_submitit_and_dask_run_unmodified() {
    let host = super::site(&[(&cached("workflows").unwrap(), "tools")]);
    let snakemake = "-m snakemake --executor slurm --jobs 2 --slurm-init-seconds-before-status-checks 1 \
                     --seconds-between-status-checks 1 --snakefile";
    let cases = [
        (
            "Snakefile",
            SNAKEFILE,
            snakemake,
            "sum.txt",
            "1 batch\n2 batch\n2 big\n",
        ),
        (
            "squares.py",
            SUBMITIT,
            "",
            "squares.py.out",
            "[4, 9, 16] [(0, 2, 'n2'), (1, 2, 'n3')]\nTrue\nPENDING\nCANCELLED\n",
        ),
        (
            "workers.py",
            DASK,
            "",
            "workers.py.out",
            "45\n['big', 'big']\n",
        ),
    ];
    for (file, text, arguments, ..) in cases {
        host.write(&format!("home/{file}"), text).unwrap();
        let run = format!("{ROOT}/tools/bin/python {arguments} {file} > {file}.out");
        host.user(&format!(
            "setsid -f sh -c '{run}; echo $? > {file}.code' > {file}.log 2>&1"
        ))
        .unwrap();
    }
    for (file, _, _, result, expected) in cases {
        let code = (0..5).find_map(|_| {
            host.until(&format!("test -s {file}.code; cat {file}.code"))
                .ok()
        });
        let log = host
            .user(&format!(
                "tail -n 60 {file}.log; sacct; grep -rih -A3 error .snakemake/slurm_logs || true"
            ))
            .unwrap();
        assert_eq!(code.as_deref(), Some("0\n"), "{file}: {log}");
        assert_eq!(
            host.user(&format!("cat {result}")).unwrap(),
            expected,
            "{log}"
        );
    }
    host.until("[ -z \"$(squeue -h)\" ]").unwrap();
}
