//! Compiles the .proto files without a system `protoc`.

#[path = "shared/generate.rs"]
mod generate;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "mesos/v1/mesos.proto",
        "mesos/v1/scheduler.proto",
        "mesos/v1/executor.proto",
        "mesos/v1/agent.proto",
        "mesos/v1/maintenance.proto",
        "mesos/v1/quota.proto",
        "mesos/v1/master.proto",
        "allot/v1/declared.proto",
        "allot/v1/demand.proto",
        "allot/v1/group_control.proto",
        "allot/v1/groups.proto",
        "allot/v1/host.proto",
        "allot/v1/limits.proto",
        "allot/v1/network.proto",
        "allot/v1/plan.proto",
        "allot/v1/subscription.proto",
        "allot/v1/task.proto",
        "allot/v1/usage.proto",
        "allot/v1/scheduler.proto",
        "allot/v1/agent.proto",
        "allot/v1/executor.proto",
        "allot/v1/checkpoint.proto",
        "allot/v1/sandbox.proto",
        "allot/v1/containers.proto",
        "allot/v1/images.proto",
        "allot/v1/job_options.proto",
        "allot/v1/batch.proto",
        "allot/v1/store.proto",
        "allot/v1/operator.proto",
        "allot/v1/masters.proto",
        "allot/v1/access.proto",
        "allot/v1/secrets.proto",
        "allot/v1/relay.proto",
        "allot/v1/replication.proto",
        "allot/v1/provisioning.proto",
        "allot/v1/volumes.proto",
        "allot/v2/plan.proto",
        "allot/v2/task_options.proto",
    ];
    for file in files {
        println!("cargo::rerun-if-changed=proto/{file}");
    }
    let mut all = protox::compile(files, ["proto"])?;
    let released = generate::released(&all)?;
    embed(&released)?;
    // The queue generates its own client and server, which translate for older peers.
    for file in &mut all.file {
        file.service.retain(|service| service.name() != "Batch");
    }
    let modules = [
        ("allot.v1", "crate::allot"),
        ("allot.v2", "crate::generated::allot::v2"),
        ("mesos.v1", "crate::mesos"),
    ];
    generate::internal(all, &released, &modules, builder(), with_type_names())?;
    Ok(non_exhaustive(builder()).compile_fds_with_config(released, with_type_names())?)
}

fn with_type_names() -> prost_build::Config {
    let mut config = prost_build::Config::new();
    config.enable_type_names();
    config
}

fn builder() -> tonic_prost_build::Builder {
    // Views that the command line prints as JSON and YAML.
    let printed = [
        "AccountView",
        "AccessKeyView",
        "AccessView",
        "AgentView",
        "AuditRecord",
        "AuthorityView",
        "CallerView",
        "ClearView",
        "ClusterEvent",
        "ClusterView",
        "CreatedAccessKey",
        "DagNodeView",
        "DagView",
        "ExecutorView",
        "FrameworkView",
        "HolderView",
        "HostReport",
        "ImageView",
        "IssuerView",
        "InverseAnswer",
        "JobClusterView",
        "JobVariable",
        "JobView",
        "MasterStatus",
        "MasterView",
        "NetworkAgentView",
        "NetworkEndpointView",
        "NetworkProblem",
        "NetworkServiceView",
        "NetworkView",
        "PrincipalView",
        "RangesView",
        "ResourcesView",
        "RoleView",
        "SandboxEntry",
        "ScalarView",
        "TaskView",
        "TokenView",
        "UsageRow",
        "UsageView",
        "SecretView",
        "WaitingView",
        "WhyJobResponse",
        "WhyResponse",
    ];
    let mut config = tonic_prost_build::configure()
        .build_transport(false)
        .bytes(".")
        // Maps have a fixed order, like every collection whose order could affect a decision.
        .btree_map(".")
        .message_attribute("allot.v1.UsageAccount", "#[derive(PartialOrd, Ord)]")
        // These fields are rare and large, and masters store and move hundreds of thousands of
        // tasks and resources.
        .boxed(".allot.v1.Launch.group_executor")
        .boxed(".allot.v1.Register.host")
        .boxed(".allot.v1.AgentMessage.message.host")
        .boxed(".mesos.v1.Resource.disk")
        .boxed(".mesos.v1.Resource.reservation")
        .boxed(".mesos.v1.ContainerInfo.startup")
        .boxed(".mesos.v1.ContainerInfo.lifecycle")
        .boxed(".mesos.v1.ContainerInfo.shared_volumes")
        .boxed(".mesos.v1.ContainerInfo.pull_config")
        .boxed(".mesos.v1.TaskStatus.lifecycle")
        .boxed(".mesos.v1.scheduler.Call.declaration")
        .boxed(".mesos.v1.TaskInfo.executor")
        .boxed(".mesos.v1.TaskInfo.container")
        .boxed(".mesos.v1.TaskInfo.health_check")
        .boxed(".mesos.v1.TaskInfo.check")
        .boxed(".mesos.v1.TaskInfo.discovery")
        .boxed(".mesos.v1.Task.container")
        .boxed(".mesos.v1.Task.health_check")
        .boxed(".mesos.v1.Task.discovery")
        .boxed(".mesos.v1.ExecutorInfo.discovery")
        .boxed(".mesos.v1.Environment.Variable.secret")
        .boxed(".mesos.v1.Image.Docker.credential")
        .boxed(".mesos.v1.Volume.Source.docker_volume")
        .boxed(".mesos.v1.Offer.Operation.grow_volume")
        .boxed(".mesos.v1.Offer.Operation.shrink_volume")
        // Most calls and events concern single tasks.
        .boxed(".mesos.v1.scheduler.Call.subscribe")
        .boxed(".mesos.v1.scheduler.Call.accept_inverse_offers")
        .boxed(".mesos.v1.scheduler.Call.decline_inverse_offers")
        .boxed(".mesos.v1.scheduler.Call.acknowledge_operation_status")
        .boxed(".mesos.v1.scheduler.Call.reconcile_operations")
        .boxed(".mesos.v1.scheduler.Call.kill")
        .boxed(".mesos.v1.scheduler.Call.shutdown")
        .boxed(".mesos.v1.scheduler.Call.message")
        .boxed(".mesos.v1.scheduler.Call.request")
        .boxed(".mesos.v1.scheduler.Call.statement")
        .boxed(".mesos.v1.scheduler.Event.plan")
        .boxed(".mesos.v1.scheduler.Event.suspect_agents")
        .boxed(".mesos.v1.scheduler.Call.update_framework")
        .boxed(".mesos.v1.scheduler.Event.subscribed")
        .boxed(".mesos.v1.scheduler.Event.update_operation_status")
        .boxed(".mesos.v1.scheduler.Event.message")
        .boxed(".mesos.v1.scheduler.Event.failure")
        .boxed(".mesos.v1.scheduler.Event.call_rejected");
    for message in printed {
        config =
            config.message_attribute(format!("allot.v1.{message}"), "#[derive(serde::Serialize)]");
    }
    // The spec is for programs that request it. Users see the fields derived from it.
    config
        .boxed(".allot.v1.JobView.spec")
        .boxed(".allot.v1.JobSpec.options")
        .field_attribute("allot.v1.JobView.spec", "#[serde(skip)]")
        .field_attribute("allot.v1.CallerView.signing_key", "#[serde(skip)]")
}

/// Public types that are newer than 0.1.0 may gain fields and variants.
fn non_exhaustive(mut config: tonic_prost_build::Builder) -> tonic_prost_build::Builder {
    for name in [
        "ImportVolumeRequest",
        "ListVolumesRequest",
        "ListVolumesResponse",
        "SealVolumeRequest",
        "VolumeChanged",
        "VolumeChunk",
        "VolumeRef",
        "VolumeSeal",
        "VolumeStatus",
    ] {
        config = config.type_attribute(format!("allot.v1.{name}"), "#[non_exhaustive]");
    }
    for name in [
        "Firewall",
        "GetLimitsRequest",
        "GroupRequest",
        "MeasureRequest",
        "Measurement",
        "NetworkInterest",
        "NextRun",
        "SetMaxRunTimeRequest",
        "SetUserLimitRequest",
        "TaskConnectInput",
        "TaskConnectOutput",
        "UsageLimits",
        "UserLimit",
    ] {
        // With the leading dot, the path also covers nested types.
        config = config.type_attribute(format!(".allot.v1.{name}"), "#[non_exhaustive]");
    }
    config.type_attribute(".allot.v2", "#[non_exhaustive]")
}

/// Writes the descriptors, without their comments, for reflection in the `json` module.
fn embed(descriptors: &prost_types::FileDescriptorSet) -> Result<(), Box<dyn std::error::Error>> {
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    let directory = std::env::var("OUT_DIR")?;
    let file = std::path::Path::new(&directory).join("descriptors.bin");
    std::fs::write(file, prost::Message::encode_to_vec(&bare))?;
    Ok(())
}
