//! GPUs that fail, RDMA devices and Apptainer, on one agent.

use std::path::Path;

use allotment_benches::sites::{LoginHost, ROOT, cached, twins};

use super::ALLOT;

fn boot() -> LoginHost {
    crate::common::require_root();
    LoginHost::boot().unwrap()
}

fn with_agent(host: LoginHost, resources: &str, flags: &str) -> LoginHost {
    let agent = (format!("cpus:8;mem:8192;{resources}"), flags.to_owned());
    twins::with_agents(host, Path::new(ALLOT), &[agent]).unwrap()
}

#[test]
#[ignore = "needs root"]
fn a_gpu_on_which_jobs_keep_failing_is_withdrawn() {
    let host = with_agent(boot(), "gpus:2", "");
    let failed = host.user(
        "sbatch -WQ -a 1-20 --gpus=1 -o /dev/null --wrap '[ $CUDA_VISIBLE_DEVICES = 1 ] && sleep 0.3' || true
        sacct -n -X -o State | grep -c FAILED",
    );
    let n_failed: u32 = failed.unwrap().trim().parse().unwrap();
    assert!((1..=10).contains(&n_failed), "{n_failed}");
    host.until("allot node gpu list n1 | grep '^ *0 .*deactivated.*failures'")
        .unwrap();
    host.user("sbatch -Q -H --gpus=2 --wrap true; scontrol release $(squeue -h -o %i)")
        .unwrap();
    host.until("allot why $(squeue -h -o %i) | grep 'n1 has deactivated GPUs'")
        .unwrap();
    host.root("allot node gpu activate n1 0").unwrap();
    host.until("[ -z \"$(squeue -h)\" ]").unwrap();
}

#[test]
#[ignore = "needs root"]
fn an_operator_or_a_check_takes_one_gpu_out_across_a_restart() {
    let host = boot();
    host.write(
        "check",
        "#!/bin/sh\n[ $1 != 1 ] || { echo Xid 79; exit 1; }\n",
    )
    .unwrap();
    let host = with_agent(host, "gpus:3", &format!("--gpu-check {ROOT}/check"));
    host.until("allot node gpu list n1 | grep '^ *1 .*check.*Xid 79'")
        .unwrap();
    assert!(host.root("allot node gpu deactivate n1 3").is_err());
    host.root("allot node gpu deactivate n1 0 --reason fan")
        .unwrap();
    host.until("sinfo -h -o %G | grep -x gpu:1").unwrap();
    let own = "srun --gpus=1 printenv CUDA_VISIBLE_DEVICES";
    assert_eq!(host.user(own).unwrap().trim(), "2");
    let findings = host.root("allot doctor || true").unwrap();
    assert!(findings.contains("has deactivated GPU 0, 1"), "{findings}");

    // Without the check, only the operator's verdict remains.
    host.root("pkill -9 -f '^allot agent --port'").unwrap();
    let agent = "allot agent --port 17001 --work-dir n1 --resources \"cpus:8;mem:8192;gpus:3;ports:[21000-21499]\"";
    host.root(&format!(
        "setsid --fork unshare --uts sh -c 'hostname n1; exec {agent}' >> logs/n1 2>&1"
    ))
    .unwrap();
    host.until("sinfo -h -o %G | grep -x gpu:2").unwrap();
    host.until("allot node gpu list n1 -o json | grep fan")
        .unwrap();
    let shares = host.user("for gres in shard:2 mps:50; do srun --gres=$gres printenv CUDA_VISIBLE_DEVICES ALLOT_GPU_SHARE; done");
    assert_eq!(shares.unwrap(), "1\n0.25\n1\n0.5\n");
    assert!(host.user("sbatch --gres=shard:9 --wrap true").is_err());
}

/// libibverbs opens `uverbsN` and pins memory (rdma-core, `libibverbs/open_cdev.c` and `init.c`), and
/// librdmacm opens `rdma_cm`. `umad0` is for root's fabric tools.
#[test]
#[ignore = "needs root"]
fn jobs_get_rdma_devices_and_those_that_the_operator_allows() {
    let host = boot();
    host.root(
        "mkdir dev; mount -t tmpfs -o mode=755 dev dev; cp -ax /dev/. dev
        for own in pts shm; do mount --rbind /dev/$own dev/$own; done
        mkdir dev/infiniband
        for name in infiniband/uverbs0 infiniband/rdma_cm open hidden; do mknod -m 666 dev/$name c 1 5; done
        for name in infiniband/umad0 private; do mknod -m 600 dev/$name c 1 5; done
        mount --rbind dev /dev",
    )
    .unwrap();
    let host = with_agent(host, "gpus:0", "--allowed-devices /dev/open,/dev/private");
    let printed = host.user(
        "srun bash -c 'for name in infiniband/{uverbs0,rdma_cm,umad0} open private hidden; do
            head -c1 /dev/$name &> /dev/null && echo $name; done; ulimit -l'",
    );
    // The agent lifts the limit if it may.
    let limit = host
        .root("bash -c 'ulimit -l unlimited 2> /dev/null; ulimit -l'")
        .unwrap();
    assert_eq!(
        printed.unwrap(),
        format!("infiniband/uverbs0\ninfiniband/rdma_cm\nopen\n{limit}")
    );
}

#[test]
#[ignore = "needs root and Apptainer"]
fn apptainer_starts_if_the_agent_allows_user_namespaces() {
    let (host, prefix) = (boot(), cached("apptainer").unwrap());
    host.mount(&prefix, "apptainer").unwrap();
    let path = format!("PATH={ROOT}/apptainer/bin:$PATH");
    host.root(&format!(
        "mkdir -p image/bin image/etc; cp /bin/busybox image/bin; ln -s busybox image/bin/sh; echo inside > image/mark
        HOME=$PWD/tmp {path} apptainer -q build image.sif image; chmod 644 image.sif"
    ))
    .unwrap();
    let resources = "cpus:2;mem:2048".to_owned();
    let agents = [
        (resources.clone(), "--allow-user-namespaces".to_owned()),
        (resources, String::new()),
    ];
    let host = twins::with_agents(host, Path::new(ALLOT), &agents).unwrap();
    let run = |node: &str| {
        host.user(&format!(
            "{path} srun -w {node} apptainer -q exec {ROOT}/image.sif sh -c 'busybox cat /mark; ls /dev/kmsg 2>&- || echo hidden'"
        ))
    };
    assert_eq!(run("n1").unwrap(), "inside\nhidden\n");
    assert!(run("n2").is_err());
}
