//! The options of pyxis with images at a path, and `allot doctor --test-nodes`, which uses them.

use std::path::Path;

use allotment_benches::sites::{LoginHost, ROOT, twins};
use serde_json::Value;

/// An image with the host's programs, once they are mounted.
const HOST_MOUNTS: &str = "--container-mounts=/usr:/usr:ro,/etc/alternatives:/etc/alternatives:ro";

/// Two agents, the first with two GPUs, and these images: `enroot.sqsh` as `enroot import` writes one
/// (`docker::configure` in its `src/docker.sh`), and the directory `bare`.
fn site() -> LoginHost {
    crate::common::require_root();
    let host = LoginHost::boot().unwrap();
    host.root(
        "mkdir -p image/bin image/etc image/workspace image/root; mkdir -m 1777 image/tmp
        cp /bin/busybox image/bin; for name in $(busybox --list); do [ -e image/bin/$name ] || ln -s busybox image/bin/$name; done
        echo root:x:0:0::/root:/bin/sh > image/etc/passwd
        printf 'PATH=/bin\\nCOLOUR=of the image\\n' > image/etc/environment
        printf 'cd \"/workspace\" && unset OLDPWD || exit 1\\nexec env ENTERED=yes \"$@\"\\n' > image/etc/rc
        mksquashfs image enroot.sqsh -quiet -no-progress
        mkdir -p bare/usr bare/etc; mkdir -m 1777 bare/tmp; for name in bin lib lib64; do ln -s usr/$name bare/$name; done
        cp /etc/ld.so.cache bare/etc; mkdir -m 700 private",
    )
    .unwrap();
    let agents = ["cpus:4;mem:4096;gpus:2", "cpus:2;mem:1024"];
    let agents = agents.map(|it| (it.to_owned(), String::new()));
    twins::with_agents(host, Path::new(super::ALLOT), &agents).unwrap()
}

/// The output of a script in a job on both nodes. `$IN` is the option for the image.
fn in_job(host: &LoginHost, options: &str, script: &str) -> String {
    let text = format!("#!/bin/bash\nIN=--container-image=../enroot.sqsh\n{script}\n");
    host.write("home/job.sh", &text).unwrap();
    let run = format!("sbatch -WQ -N2 -n4 -o out {options} job.sh || echo failed; cat out");
    host.user(&run).unwrap()
}

#[test]
#[ignore = "needs root and squashfs-tools"]
fn steps_and_scripts_run_in_images() {
    let host = site();
    let printed = in_job(
        &host,
        "",
        "export COLOUR=mine OWN=mine; ulimit -S -n 500; umask 027
        srun $IN sh -c 'echo $SLURM_PROCID $(id -un) $PWD $COLOUR $OWN $(ulimit -n) $(umask)' | sort
        one='srun -N1 -n1'
        $one $IN --container-env=COLOUR --container-entrypoint --container-workdir=/tmp sh -c 'echo $COLOUR $ENTERED $PWD'
        echo piped | $one $IN --container-remap-root --container-mounts=.:/work,/etc/hosts:/hosts:ro \
            sh -c 'id -u; cat > /work/written; echo >> /hosts || echo read-only' 2> /dev/null
        stat -c %U written; cat written
        $one $IN --container-name=kept --container-writable sh -c 'echo kept > /file'
        $one --container-name=kept cat /file
        $one --container-name=kept --container-mounts=.:/work cat /work/written 2>&1 | cut -c 1-13 | sort -r
        $one $IN --container-readonly --container-remap-root sh -c 'touch /file 2>&- || echo no file'
        $one $IN sh -c 'exit 7' 2> /dev/null; echo $?
        $one $IN sh -c 'kill -9 $$' 2> /dev/null; echo $?
        $one $IN --container-mount-home sh -c 'trap \"echo got it; exit 0\" USR1; touch ~/ready; sleep 99 & wait' &
        until [ -e ready ]; do sleep 0.1; done; kill -USR1 $!; wait",
    );
    let ranks = (0..4).map(|rank| format!("{rank} tester /workspace of the image mine 500 0027\n"));
    let others = "mine yes /tmp\n0\nread-only\ntester\npiped\nkept\nsrun: warning\npiped\nno file\n7\n137\ngot it\n";
    assert_eq!(printed, String::from_iter(ranks) + others);

    let whole = in_job(&host, "--container-image ../enroot.sqsh", "");
    assert!(
        whole.contains("failed\n") && whole.contains("execve()"),
        "{whole}"
    );
    let script =
        "sbatch -WQ -o out --container-image ../enroot.sqsh --wrap 'echo $COLOUR'; cat out";
    assert_eq!(host.user(script).unwrap(), "of the image\n");
    let gpus = "srun -n2 --gpus-per-task=1 --container-image ../enroot.sqsh \
        sh -c 'echo $CUDA_VISIBLE_DEVICES' | sort";
    assert_eq!(host.user(gpus).unwrap(), "0\n1\n");
    let keys = "mkfifo keys; exec 3<> keys; echo 'test -t 0 && echo $COLOUR $-; exit' >&3
        script -qec 'srun --pty --container-image ../enroot.sqsh sh' /dev/null < keys";
    let screen = host.user(keys).unwrap();
    assert!(
        screen.contains("of the image") && !screen.contains("job control"),
        "{screen}"
    );
    host.until("! pgrep -f '[j]ob-node'").unwrap();
}

#[test]
#[ignore = "needs root and squashfs-tools"]
fn a_container_gets_no_more_than_its_job() {
    let host = site();
    for (options, cause) in [
        ("--container-mounts=../private/x", "Permission denied"),
        ("--container-mounts=/missing", "/missing"),
        ("--container-mounts=/:/host", "its own files"),
        ("--container-mounts=/proc/sys:/host:ro", "its own files"),
        ("--container-mounts=/sys/fs/cgroup/..:/host", "read-only"),
        ("--container-workdir=/missing", "cannot enter /missing"),
        ("--container-image=./missing.sqsh", "missing.sqsh"),
        ("--container-image=/etc/passwd", "not a SIF or SquashFS"),
        ("--container-save=x", "not supported"),
    ] {
        let run =
            format!("srun --container-image ../enroot.sqsh {options} true 2>&1 || echo failed");
        let printed = host.user(&run).unwrap();
        assert!(
            printed.contains(cause) && printed.ends_with("failed\n"),
            "{options}: {printed}"
        );
    }
    let script = "srun --container-image=../enroot.sqsh tail /dev/zero";
    host.user(&format!(
        "sbatch -WQ -J large --mem 200 --wrap '{script}' || true"
    ))
    .unwrap();
    let state = host.user("sacct -nXP --name large -o State").unwrap();
    assert_eq!(state, "OUT_OF_MEMORY\n");

    // A running container and the job's token outlast the agent.
    let script = "export PYXIS_CONTAINER_IMAGE=../enroot.sqsh PYXIS_CONTAINER_MOUNTS=.:/work
        srun sh -c \"touch /work/first; until [ -e /work/go ]; do sleep 0.1; done\"
        srun sh -c \"trap : TERM; touch /work/second; setsid sleep 9876\"";
    host.user(&format!("sbatch -Q -w n2 --wrap '{script}'"))
        .unwrap();
    host.until("test -e first").unwrap();
    let agent = "allot agent --port 17002 --work-dir n2 --resources \"cpus:2;mem:1024;ports:[22000-22499]\"";
    host.root(&format!(
        "pkill -9 -f '^allot agent --port 17002'; while pgrep -f '^allot agent --port 17002'; do sleep 0.1; done
        setsid --fork unshare --uts sh -c 'hostname n2; exec {agent}' >> logs/n2 2>&1"
    ))
    .unwrap();
    host.until("curl -fs 127.0.0.1:17002/health | grep '\"registered\":true'; touch go")
        .unwrap();
    host.until("test -e second").unwrap();
    let forged = host.user(
        "task=$(allot task list -o json | grep -o '\"id\": *\"[0-9][^\"]*' | tail -n 1 | cut -d '\"' -f 4)
        curl -s -o /dev/null -w '%{http_code}' 127.0.0.1:17002/step-containers -d '{\"framework_id\":\"f\",
            \"task_id\":\"'$task'\",\"token\":\"0\",\"name\":\"a\",\"image\":\"/\",\"mounts\":[],\"is_root\":true,
            \"is_read_only\":true,\"has_entrypoint\":false,\"argument\":\"a\"}'",
    );
    assert_eq!(forged.unwrap(), "401");
    host.user("scancel --me").unwrap();
    host.until("! pgrep -f '[s]leep 9876|[j]ob-node'").unwrap();
}

#[test]
#[ignore = "needs root, squashfs-tools, Open MPI and MPICH"]
fn ranks_in_images_find_each_other() {
    let host = site();
    let cases = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/slurm");
    host.mount(Path::new(cases), "cases").unwrap();
    host.user("for kind in mpich openmpi; do mpicc.$kind -o $kind ../cases/allreduce.c; done")
        .unwrap();
    for command in ["./mpich", "--mpi=pmix ./openmpi"] {
        let script = format!(
            "export OMPI_MCA_btl_tcp_if_include=lo OMPI_MCA_oob_tcp_if_include=lo OMPI_MCA_btl=self,tcp UCX_TLS=tcp
            srun --container-image={ROOT}/bare {HOST_MOUNTS} --container-mount-home {command} | sort"
        );
        let ranks = (0..4).map(|rank| format!("rank {rank} of 4 on n{}: 10\n", 1 + rank / 2));
        assert_eq!(
            in_job(&host, "", &script),
            String::from_iter(ranks),
            "{command}"
        );
    }
}

/// As CUDA's driver API requires (`cuda.h`), every call needs `cuInit` first, and memory needs a
/// current context. GPU 1 has an uncorrectable ECC error.
const LIBCUDA: &str = r#"
#include <stdlib.h>
#include <string.h>
static int is_ready, has_context;
int cuInit(unsigned flags) { is_ready = !flags; return 0; }
int cuDeviceGet(int *device, int ordinal) { *device = 0; return !is_ready ? 3 : ordinal ? 101 : 0; }
int cuDevicePrimaryCtxRetain(void **context, int device) {
    *context = &is_ready;
    return !is_ready ? 3 : strcmp(getenv("CUDA_VISIBLE_DEVICES"), "0") ? 214 : 0;
}
int cuCtxSetCurrent(void *context) { has_context = context == &is_ready; return has_context ? 0 : 201; }
int cuMemAlloc_v2(void **memory, size_t size) { *memory = malloc(size); return has_context ? 0 : 201; }
int cuMemsetD8_v2(void *memory, unsigned char byte, size_t size) { memset(memory, byte, size); return 0; }
int cuMemcpyDtoH_v2(void *copy, void *memory, size_t size) { memcpy(copy, memory, size); return 0; }
"#;

#[test]
#[ignore = "needs root, squashfs-tools and a C compiler"]
fn the_doctor_finds_a_broken_gpu_and_passes_nothing_that_it_has_not_tested() {
    let host = site();
    host.write("cuda.c", LIBCUDA).unwrap();
    host.root("cc -shared -fPIC -o libcuda.so.1 cuda.c")
        .unwrap();
    let doctor = |arguments: &str| {
        let run = format!("LD_LIBRARY_PATH={ROOT} allot doctor -o json {arguments} || true");
        let findings: Vec<Value> = serde_json::from_str(&host.user(&run).unwrap()).unwrap();
        let lines = findings
            .iter()
            .filter(|it| it["check"] != "RDMA")
            .map(|it| {
                assert_eq!(it["fix"].is_string(), it["status"] != "ok", "{it}");
                let fields = ["status", "check", "subject"].map(|name| it[name].as_str().unwrap());
                fields.join(": ")
            });
        Vec::from_iter(lines)
    };
    let expected = [
        "ok: job: n1",
        "ok: GPU: n1, GPU 0",
        "error: GPU: n1, GPU 1",
        "ok: shared memory: n1",
        "ok: home: n1",
        "ok: image: n1",
        "skipped: GPU: n1, GPU 0, in an image",
        "skipped: GPU: n1, GPU 1, in an image",
        "ok: shared memory: n1, in an image",
        "ok: job: n2",
        "ok: shared memory: n2",
        "ok: home: n2",
        "skipped: GPU: n2",
        "ok: image: n2",
        "ok: shared memory: n2, in an image",
        "ok: connection: n1 and n2",
    ];
    assert_eq!(
        doctor(&format!("--test-nodes --test-image {ROOT}/enroot.sqsh")),
        expected
    );
    assert_eq!(host.user("ls -A | grep -c doctor || true").unwrap(), "0\n");

    host.user("sbatch -Q -w n1 -c4 --wrap 'sleep 999'").unwrap();
    host.until("squeue -h -t R | grep n1").unwrap();
    let found = doctor("--test-nodes n1,n2 --test-image /missing.sqsh");
    for line in [
        "skipped: job: n1",
        "error: image: n2",
        "skipped: connection: n2",
    ] {
        assert!(found.contains(&line.to_owned()), "{found:#?}");
    }
    assert!(host.user("allot doctor --test-nodes n9").is_err());
}
