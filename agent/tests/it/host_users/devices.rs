//! GPUs and other devices. `/dev/zero` and `/dev/null` stand in for GPUs, and a script for the
//! driver's hook.

use super::*;

/// It demands what `nvidia-cdi-hook update-ldcache` does. That creates these namespaces and mounts
/// `proc` (nvidia-container-toolkit 1.18, `internal/ldconfig/ldconfig_linux.go`), and its library
/// filepath-securejoin rejects a root with `..`.
const HOOK: &str = r#"#!/bin/sh
bundle=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')
root=$(sed 's/.*"path":"\([^"]*\)".*/\1/' "$bundle/config.json")
case $root in */../* | */..) exit 1;; esac
unshare --mount --uts --ipc --net --pid --fork mount -t proc proc "$root/proc" &&
    test -e "$root/usr/lib/libgpu.so.7" && ln -s libgpu.so.7 "$root/usr/lib/$1"
"#;

const SPECIFICATION: &str = r#"
cdiVersion: 0.5.0
kind: example.com/gpu
containerEdits:
  env: [GPU_DRIVER=7]
  deviceNodes: [{path: /dev/gpu/ctl, type: c, major: 1, minor: 7}]
  mounts: [{hostPath: DIR/driver, containerPath: /usr/lib/libgpu.so.7, options: [ro, bind]}]
  hooks: [{hookName: createContainer, path: DIR/hook, args: [hook, libgpu.so]}]
devices:
- {name: "0", containerEdits: {deviceNodes: [{path: /dev/gpu/0, hostPath: /dev/zero}]}}
- {name: "1", containerEdits: {deviceNodes: [{path: /dev/gpu/1, hostPath: /dev/null}]}}
- {name: all, containerEdits: {deviceNodes: [{path: /dev/gpu/all, hostPath: /dev/null}]}}
"#;

async fn gpu_cluster() -> AgentTestCluster {
    AgentTestCluster::with(TestIsolation::Isolated, |config| {
        let directory = config.work_dir.parent().unwrap().to_owned();
        chmod(&directory, 0o755);
        let specification = SPECIFICATION.replace("DIR", directory.to_str().unwrap());
        fs::write(directory.join("gpu.yaml"), specification).unwrap();
        fs::write(directory.join("other-vendor.json"), "{").unwrap();
        fs::write(directory.join("driver"), "driver\n").unwrap();
        fs::write(directory.join("hook"), HOOK).unwrap();
        chmod(&directory.join("hook"), 0o755);
        config.isolators.cdi_spec_dirs = vec![directory];
        config.isolators.allowed_devices = vec!["/dev/zero".into()];
        let resources = "cpus:8; mem:4096; gpus:3".parse().unwrap();
        config.resources = allotment_agent::DeclaredResources::exactly(resources);
    })
    .await
}

fn with_gpus(n: u32, task: TaskInfo) -> TaskInfo {
    let gpus = format!("gpus:{n}").parse().unwrap();
    with(&resources_to_wire(&gpus, Some("web")), task)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_task_gets_its_own_gpus_and_their_driver() {
    needs_root();
    let (image, mut c) = (image().await, gpu_cluster().await);
    let holder = with_gpus(1, shell("holder", "ls /dev/gpu; sleep 1000"));
    c.master.launch(vec![of(A, holder)]).await;
    c.master.running("holder").await;
    until("it lists them", || c.stdout("holder") == "0\nctl\n").await;
    let line = "ls /dev/gpu; stat -c %t:%T /dev/gpu/1; echo > /dev/gpu/1; cat /usr/lib/libgpu.so; \
                echo $GPU_DRIVER $CUDA_VISIBLE_DEVICES $NVIDIA_VISIBLE_DEVICES > /proc/1/fd/1";
    // A task cannot choose the other's GPU.
    let chooses = [("env", "CUDA_VISIBLE_DEVICES=0")];
    for user in ["root", A] {
        let task = in_image(&image, &chooses, of(user, shell(user, line)));
        let seen = output(&mut c, with_gpus(1, task)).await;
        assert_eq!(seen, "1\nctl\n1:3\ndriver\n7 0 1\n", "{user}");
    }
    // The hook's privileges are not the task's, whose shared memory is as large as its limit.
    let line = "while read -r name bits; do [ $name != CapBnd: ] || echo $((0x$bits >> 21 & 1)); done \
                < /proc/self/status; echo $(($(stat -f -c '%b * %S' /dev/shm) >> 20))";
    let mut large = with_gpus(1, in_image(&image, &[], shell("large", line)));
    large.resources.retain(|it| it.name != "mem");
    let memory = resources_to_wire(&"mem:300".parse().unwrap(), Some("web"));
    assert_eq!(output(&mut c, with(&memory, large)).await, "0\n300\n");
    let looks = "ls /dev/gpu /usr/lib/libgpu.so.7 || echo none";
    let without = in_image(&image, &chooses, shell("without", looks));
    assert_eq!(output(&mut c, without).await, "none\n");
    assert_eq!(output(&mut c, shell("plain", looks)).await, "none\n");
    let too_many = end(&mut c.master, with_gpus(2, shell("many", "true"))).await;
    assert!(too_many.message().contains("has only 2"), "{too_many:?}");
    let asks = |id| with_gpus(1, in_image(&image, &[], shell(id, "true")));
    fs::write(c.directory.path().join("hook"), "#!/bin/sh\nexit 1\n").unwrap();
    let failed = end(&mut c.master, asks("hook")).await;
    assert!(failed.message().contains("a hook of"), "{failed:?}");
    fs::remove_file(c.directory.path().join("other-vendor.json")).unwrap();
    fs::write(c.directory.path().join("gpu.yaml"), "kind: [").unwrap();
    let failed = end(&mut c.master, asks("broken")).await;
    assert!(failed.message().contains("gpu.yaml"), "{failed:?}");
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn fractions_see_only_their_shared_device() {
    needs_root();
    let mut c = gpu_cluster().await;
    let line = "echo $(ls /dev/gpu) $ALLOT_GPU_SHARE; sleep 1000";
    for (id, device, seen) in [("a", 7, "0"), ("b", 3, "1"), ("c", 7, "0")] {
        let mut task = with(
            &resources_to_wire(&"gpus:0.25".parse().unwrap(), Some("web")),
            shell(id, line),
        );
        task.labels
            .get_or_insert_default()
            .labels
            .push(allotment_proto::mesos::Label {
                key: allotment_proto::gpus::DEVICE_LABEL.to_owned(),
                value: Some(device.to_string()),
            });
        c.master.launch(vec![of(A, task)]).await;
        c.master.running(id).await;
        until("it lists them", || {
            c.stdout(id) == format!("{seen} ctl 0.25\n")
        })
        .await;
    }
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn devices_and_the_hosts_processes_need_the_operators_permission() {
    needs_root();
    let (image, mut c) = (image().await, gpu_cluster().await);
    let asks = |id, option| in_image(&image, &[option], of(A, shell(id, "stat -c %t:%T /dev/z")));
    let allowed = asks("allowed", ("device", "/dev/zero:/dev/z"));
    assert_eq!(output(&mut c, allowed).await, "1:5\n");
    for (task, flag) in [
        (asks("other", ("device", "/dev/full")), "--allowed-devices"),
        (asks("pid", ("pid", "host")), "--allow-host-pid"),
    ] {
        let failed = end(&mut c.master, task).await;
        assert!(failed.message().contains(flag), "{failed:?}");
    }
    c.agent.stop().await;
}
