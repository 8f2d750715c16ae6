//! Container jobs: from submit files to the tasks sent to agents, and the handling of images that
//! are being pulled or are unavailable.

use crate::common::{
    ClusterQueue, QueueDriver, TestQueue, expand_as, key, submit_directory, update,
};
use allotment_batch::internal::core::{JobAction, QueueInput, QueueReply};
use allotment_batch::internal::submit::{Submission, SubmitFileError};
use allotment_framework_sdk::api::{ContainerInfo, Reason, TaskState};
use allotment_framework_sdk::{Command, LaunchStep, Task, Update};
use allotment_proto::internal::allot::{ClusterSubmission, JobSpec, SubmitJobsRequest};
use allotment_proto::mesos;
use allotment_proto::mesos::container_info::docker_info::Network;
use allotment_test_cluster::ContainerEvent;

const AGENT: &str = "cpus:4; mem:4096; disk:4096; ports:[31000-31002]";

fn expand(text: &str) -> Result<Submission, SubmitFileError> {
    expand_as("u", 7, text)
}

fn submitted(text: &str) -> ClusterQueue {
    submitted_to(ClusterQueue::start(), text)
}

fn submitted_to<D: QueueDriver>(mut queue: TestQueue<D>, text: &str) -> TestQueue<D> {
    let clusters = expand(text).unwrap().clusters.into_iter();
    queue.step(QueueInput::Submit {
        ticket: 0,
        request: SubmitJobsRequest {
            clusters: clusters
                .map(|cluster| ClusterSubmission {
                    cluster: None,
                    ..cluster
                })
                .collect(),
        },
    });
    queue
}

/// The task that is launched for the first job of a submit file.
fn launched(text: &str) -> Task {
    submitted(text).offer(AGENT).remove(0)
}

fn command_and_container(task: Task) -> (Command, ContainerInfo) {
    match task.command {
        Command::InContainer { command, container } => (*command, *container),
        plain => panic!("it is in no container: {plain:?}"),
    }
}

fn words(words: &[&str]) -> Command {
    Command::OfImage {
        arguments: words.iter().map(|word| (*word).to_owned()).collect(),
    }
}

/// A volume's container path, and its text content or source path.
fn volume(volume: &mesos::Volume) -> (&str, String) {
    let source = volume.source.as_ref();
    let secret = source.and_then(|source| source.secret.as_ref()?.value.as_ref());
    let directory = source.and_then(|source| source.sandbox_path.as_ref());
    let text = match (secret, directory) {
        (Some(secret), _) => String::from_utf8(secret.data.to_vec()).unwrap(),
        (_, Some(directory)) => directory.path.clone(),
        (None, None) => volume.host_path().to_owned(),
    };
    (&volume.container_path, text)
}

#[test]
fn a_transferred_executable_is_passed_to_the_image_and_starts_in_scratch() {
    let task = launched(
        "universe = docker\ndocker_image = debian:12\nexecutable = /bin/cat\narguments = a b\n\
         input = /etc/hostname\noutput = out\ntransfer_input_files = /etc/hosts\nqueue",
    );
    assert_eq!(task.user.as_deref(), Some("1000:1000"));
    assert_eq!(task.env["_CONDOR_SCRATCH_DIR"], "${MESOS_SANDBOX}");
    assert_eq!(task.env["_CONDOR_JOB_AD"], "${MESOS_SANDBOX}/.job.ad");
    let files: Vec<_> = task
        .uris
        .iter()
        .map(|uri| uri.output_file.clone().unwrap())
        .collect();
    assert_eq!(files, ["cat", "hosts", "_condor_stdin"]);
    let (command, container) = command_and_container(task);
    let program = "/mnt/mesos/sandbox/cat";
    assert_eq!(command, words(&[program, "a", "b"]));
    assert_eq!(container.stdin(), "_condor_stdin");
    let docker = container.docker.unwrap();
    assert_eq!(
        (&*docker.image, docker.network()),
        ("debian:12", Network::Bridge)
    );
    let workdir = &docker.parameters[0];
    assert_eq!(
        (&*workdir.key, &*workdir.value),
        ("workdir", "/mnt/mesos/sandbox")
    );
    let ads: Vec<_> = container.volumes.iter().map(volume).collect();
    assert_eq!((ads[0].0, ads[1].0), (".job.ad", ".machine.ad"));
    assert!(
        ads[0].1.contains("DockerImage = \"debian:12\"\n"),
        "{}",
        ads[0].1
    );
    assert!(ads[1].1.contains("MyType = \"Machine\"\n"), "{}", ads[1].1);
}

#[test]
fn a_program_in_the_image_is_explicit_or_the_default() {
    let command = |text: &str| command_and_container(launched(text)).0;
    let image = "universe = container\ncontainer_image = docker://python:3\n";
    let own = "executable = python3\ntransfer_executable = false\narguments = -V\n";
    assert_eq!(
        command(&format!("{image}{own}queue")),
        words(&["python3", "-V"])
    );
    assert_eq!(
        command(&format!(
            "{image}{own}docker_override_entrypoint = true\nqueue"
        )),
        Command::Exec {
            program: "python3".to_owned(),
            arguments: vec!["-V".to_owned()],
        }
    );
    assert_eq!(
        command(&format!("{image}arguments = -V\nqueue")),
        words(&["-V"])
    );
    assert_eq!(command(&format!("{image}queue")), words(&[]));
}

#[test]
fn scratch_directories_are_mounted_from_the_sandbox() {
    let (_, container) = command_and_container(launched(
        "container_image = docker://debian\ncontainer_target_dir = /data\n\
         mount_under_scratch = \"/tmp, /var/tmp\"\nqueue",
    ));
    let volumes: Vec<_> = container.volumes.iter().map(volume).collect();
    let volume = |place, path: &str| (place, path.to_owned());
    assert_eq!(
        volumes,
        [
            volume("/tmp", "tmp"),
            volume("/var/tmp", "var/tmp"),
            volume("/data", ".")
        ]
    );
    assert_eq!(container.docker.unwrap().parameters[0].value, "/data");
    let task = launched("docker_image = debian\ncontainer_target_dir = /data\nqueue");
    assert_eq!(task.env["TMPDIR"], "/data");
}

#[test]
fn without_transfer_the_host_directory_is_mounted() {
    let (command, container) = command_and_container(launched(
        "docker_image = debian\nexecutable = /bin/cat\nshould_transfer_files = no\nqueue",
    ));
    assert_eq!(command, words(&["/bin/cat"]));
    let directory = &container.volumes.last().unwrap();
    let expected = submit_directory();
    assert_eq!(volume(directory), (expected.as_str(), expected.clone()));
    assert_eq!(container.docker.unwrap().parameters[0].value, expected);
}

#[test]
fn services_are_reached_through_ports_of_the_offer() {
    let text = "docker_image = nginx\ncontainer_service_names = web stats\n\
                web_container_port = 80\nstats_container_port = 8080\nqueue 2";
    let mut queue = submitted(text);
    let tasks = queue.offer(AGENT);
    assert_eq!(tasks.len(), 1, "three ports are not enough for two jobs");
    let held = tasks[0].resources.ports();
    assert_eq!(held.count(), 2);
    let (_, container) = command_and_container(tasks[0].clone());
    let docker = container.docker.unwrap();
    let ports: Vec<_> = docker
        .port_mappings
        .iter()
        .map(|port| port.container_port)
        .collect();
    assert_eq!(ports, [80, 8080]);
    let web = docker.port_mappings[0].host_port;
    assert!(held.numbers().any(|port| port == u64::from(web)));
    let ad = volume(&container.volumes[0]).1;
    assert!(ad.contains(&format!("web_HostPort = {web}\n")), "{ad}");
    let job = queue.core.show(key(1, 0)).unwrap();
    let shown = job.attributes.iter().find(|a| a.name == "web_HostPort");
    assert_eq!(shown.unwrap().value, web.to_string());
    assert!(
        queue.offer("cpus:4; mem:4096").is_empty(),
        "no ports at all"
    );
}

fn update_with_message(task: &Task, state: TaskState, message: &str) -> Update {
    Update {
        message: Some(message.to_owned()),
        ..update(&task.id, state)
    }
}

#[test]
fn a_job_whose_image_is_being_pulled_says_so_until_it_runs() {
    let mut queue = submitted("docker_image = debian\nqueue");
    let task = queue.offer(AGENT).remove(0);
    let pulling = "pulling debian: 12 of 49 MB";
    queue.script(&task.id, ContainerEvent::Preparing(pulling.to_owned()));
    let job = queue.core.show(key(1, 0)).unwrap();
    assert_eq!(
        (&*job.state, job.reason.as_deref()),
        ("running", Some(pulling))
    );
    assert_eq!(job.image.as_deref(), Some("debian"));
    queue.run(&task.id);
    assert_eq!(queue.core.show(key(1, 0)).unwrap().reason, None);
}

#[test]
fn an_unavailable_image_holds_the_job_with_the_reason() {
    let failed = |why: &str, image: &str| {
        let mut queue = submitted_to(TestQueue::new(), &format!("docker_image = {image}\nqueue"));
        let task = queue.offer(AGENT).remove(0);
        queue.update(Update {
            reason: Some(Reason::ContainerLaunchFailed),
            ..update_with_message(&task, TaskState::TaskFailed, why)
        });
        let job = queue.core.show(key(1, 0)).unwrap();
        assert_eq!((&*job.state, job.reason.as_deref()), ("held", Some(why)));
        queue.act(JobAction::Release, &[1]);
        assert_eq!(queue.offer(AGENT).len(), 1, "it may be there by now");
        job.hold_code.unwrap()
    };
    let missing = "docker.io has no image docker.io/library/nosuch:latest; check the name";
    assert_eq!(failed(missing, "nosuch"), 35);
    assert_eq!(failed(missing, "docker.io/nosuch:latest"), 35);
    assert_eq!(failed("cannot fetch http://x/y: it is gone", "nosuch"), 13);
    assert_eq!(failed("the host path /x is not open to tasks", "nosuch"), 6);
}

#[test]
fn the_failed_step_decides_the_hold_code_whatever_the_message() {
    let failed = |step_of: Option<&str>, step: LaunchStep, why: &str| {
        let mut queue = submitted_to(TestQueue::new(), "docker_image = fetcher\nqueue");
        let task = queue.offer(AGENT).remove(0);
        let step_of = step_of.map_or_else(|| task.id.clone(), |id| id.parse().unwrap());
        queue.step(QueueInput::FailedStep(step_of, step));
        queue.update(Update {
            reason: Some(Reason::ContainerLaunchFailed),
            ..update_with_message(&task, TaskState::TaskFailed, why)
        });
        queue.core.show(key(1, 0)).unwrap().hold_code.unwrap()
    };
    assert_eq!(failed(None, LaunchStep::Image, "cannot pull fetcher"), 35);
    assert_eq!(failed(None, LaunchStep::Fetch, "image.png not found"), 13);
    assert_eq!(failed(None, LaunchStep::Other, "the image lacks it"), 6);
    assert_eq!(failed(Some("other"), LaunchStep::Image, "no such user"), 6);
}

#[test]
fn unsupported_container_settings_are_rejected_with_a_fix() {
    let container = |image: &str| format!("container_image = {image}");
    for (line, parts) in [
        (
            container("docker://tool.sif"),
            ["Apptainer image file", "container_image"],
        ),
        (
            container("oras://x/y"),
            ["not in a container registry", "docker://debian:12"],
        ),
        (
            container("https://x/y.sif"),
            ["not in a container registry", "docker://"],
        ),
        (
            container("docker://Debian"),
            ["not a valid image name", "nginx:1.27"],
        ),
        (
            "universe = docker".to_owned(),
            ["an image is required", "docker_image ="],
        ),
        ("universe = grid".to_owned(), ["not supported", "container"]),
        (
            "+WantDocker = true".to_owned(),
            ["no image", "docker_image ="],
        ),
    ] {
        let error = expand(&format!("executable = /bin/true\n{line}\nqueue")).unwrap_err();
        assert_eq!((error.line, error.more.len()), (2, 0), "{error}");
        for part in parts {
            assert!(error.problem.contains(part), "{error} lacks {part:?}");
        }
    }
    for (line, part) in [
        ("docker_pull_policy = sometimes", "expected `always`"),
        ("docker_network_type = a b", "not a valid network"),
        (
            "docker_override_entrypoint = perhaps",
            "expected true or false",
        ),
        ("container_target_dir = data", "absolute path"),
        ("mount_under_scratch = /tmp, /", "absolute path"),
        ("container_service_names = 1st", "not a valid service name"),
        ("container_service_names = web", "`web_container_port = 80`"),
        ("docker_send_credentials = true", "Docker configuration"),
        ("container_is_common = true", "not supported yet"),
    ] {
        let text = format!("docker_image = debian\n{line}\nqueue");
        let error = expand(&text).unwrap_err();
        assert_eq!(error.line, 2, "{error}");
        assert!(error.problem.contains(part), "{error} lacks {part:?}");
    }
    let closed = "docker_image = a\ndocker_network_type = host\ncontainer_service_names = web\n\
                  web_container_port = 80\nqueue";
    let error = expand(closed).unwrap_err();
    assert_eq!(error.line, 3);
    assert!(error.problem.contains("its own network"), "{error}");
}

#[test]
fn container_commands_have_no_effect_without_an_image() {
    let text = "executable = /bin/true\ndocker_network_type = none\nqueue";
    let submission = expand(text).unwrap();
    assert_eq!(submission.clusters[0].template.container, None);
    assert_eq!(
        submission.warnings,
        ["`docker_network_type` has no effect on jobs without an image"]
    );
}

#[test]
fn the_queue_rejects_invalid_container_descriptions() {
    for (image, port, place, part) in [
        ("a b", 80, "/data", "not a valid image name"),
        ("debian", 0, "/data", "use 1 to 65535"),
        ("debian", 80, "/../etc", "without `..`"),
    ] {
        let container = allotment_proto::internal::allot::JobContainer {
            image: image.to_owned(),
            services: vec![allotment_proto::internal::allot::JobService {
                name: "web".to_owned(),
                container_port: port,
            }],
            target_dir: Some(place.to_owned()),
            ..Default::default()
        };
        let mut queue = TestQueue::new();
        queue.submit(
            JobSpec {
                container: Some(container),
                ..crate::common::spec()
            },
            1,
        );
        let answers = queue.answers();
        let [QueueReply::Refused(rejection)] = &answers[..] else {
            panic!("expected one rejection, got {answers:?}");
        };
        let answer = rejection.to_string();
        assert!(answer.contains(part), "{answer}");
        assert!(queue.core.is_empty());
    }
}

#[test]
fn image_files_are_transferred_and_directories_are_used_in_place() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path().to_str().unwrap();
    std::fs::create_dir_all(directory.path().join("lib/root")).unwrap();
    let file = format!("{here}/lib/a.sif");
    std::fs::write(&file, "").unwrap();
    let read = |lines: &str| {
        let text = format!("initialdir = {here}\nexecutable = /opt/tool\n{lines}\nqueue");
        expand(&text).map(|mut jobs| jobs.clusters.remove(0).template)
    };
    let (sif, root) = ("container_image = lib/a.sif", format!("{here}/lib/root"));
    for (lines, image, transfers, requires) in [
        (sif, "./a.sif", true, "HasSIF"),
        (
            &format!("{sif}\ntransfer_input_files = lib/a.sif"),
            "./a.sif",
            true,
            "HasSIF",
        ),
        (
            &format!("{sif}\npreserve_relative_paths = true"),
            "./lib/a.sif",
            true,
            "HasSIF",
        ),
        (
            &format!("{sif}\ntransfer_container = false"),
            &file,
            false,
            "HasSIF",
        ),
        (
            &format!("{sif}\nshould_transfer_files = no"),
            &file,
            false,
            "HasSIF",
        ),
        (
            "container_image = lib/root/",
            &root,
            false,
            "HasSandboxImage",
        ),
        (
            "container_image = /cvmfs/x/y.sif",
            "/cvmfs/x/y.sif",
            false,
            "HasSIF",
        ),
        (
            "+SingularityImage = \"/site/el9\"",
            "/site/el9",
            false,
            "HasSandboxImage",
        ),
        (
            "+SingularityImage = \"./lib/a.sif\"",
            "./a.sif",
            true,
            "HasSIF",
        ),
    ] {
        let spec = read(lines).unwrap();
        let container = spec.container.as_ref().unwrap();
        assert_eq!(
            (&*container.image, container.network()),
            (image, "host"),
            "{lines}"
        );
        assert_eq!(
            (spec.requirements(), spec.transfer_executable),
            (requires, Some(false))
        );
        let inputs = spec.transfer_input.unwrap_or_default().items;
        assert_eq!(
            inputs,
            Vec::from_iter(transfers.then_some(&*file)),
            "{lines}"
        );
    }
    for (lines, fix) in [
        ("container_image = b.sif", "transfer_container = false"),
        ("+SingularityImage = strcat(\"a\", \"b\")", "double quotes"),
    ] {
        let error = read(lines).unwrap_err().to_string();
        assert!(error.contains(fix), "{error}");
    }
}

#[test]
fn one_file_for_output_and_error_is_one_stream() {
    let task = launched("docker_image = debian\noutput = both\nerror = both\nqueue");
    assert_eq!(command_and_container(task).1.stderr_to_stdout, Some(true));
}
