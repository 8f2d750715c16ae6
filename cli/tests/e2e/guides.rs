//! Runs the `console` blocks of the guides, as `tutorial.rs` describes.

use std::path::Path;

use crate::tutorial::{follow, home_with_examples};

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");
const START: &str = "Run `allot local";

/// The guides that other tests run, because they need more tools or hosts.
const ELSEWHERE: [&str; 6] = [
    "autoscaling",
    "functions",
    "python_executor",
    "service_discovery",
    "stacks",
    "tutorial",
];

fn run(guide: &str) {
    let page = std::fs::read_to_string(format!("{DOCS}/{}.md", guide.replace('_', "-"))).unwrap();
    let (flags, _) = page.split_once(START).unwrap().1.split_once('`').unwrap();
    follow(
        &page,
        &format!("allot local{flags}"),
        home_with_examples().path(),
    );
}

macro_rules! guides {
    ($($guide:ident),* $(,)?) => {
        const GUIDES: &[&str] = &[$(stringify!($guide)),*];
        $(
            #[test]
            #[ignore = "needs user namespaces, iproute2, curl and Python 3"]
            fn $guide() {
                run(stringify!($guide));
            }
        )*
    };
}

guides!(
    accounting,
    allocator_modules,
    app_policies,
    backup,
    batch,
    cli,
    dags,
    ephemeral_agents,
    file_transfer,
    gpus,
    health_checks,
    ingress,
    job_policies,
    logs,
    map,
    migrating_from_htcondor,
    migrating_from_mesos,
    monitoring,
    operations,
    parallel_jobs,
    placement,
    pods,
    projects,
    replay,
    rolling_updates,
    schedules,
    secrets,
    services,
    sharing,
    simulator,
    slurm,
    usage_limits,
    volumes
);

#[test]
fn every_console_block_is_run() {
    let directories = [
        Path::new(DOCS).to_owned(),
        Path::new(DOCS).join("reference"),
    ];
    for entry in directories
        .into_iter()
        .flat_map(|it| it.read_dir().unwrap())
    {
        let path = entry.unwrap().path();
        let name = path
            .file_stem()
            .unwrap()
            .to_str()
            .unwrap()
            .replace('-', "_");
        let is_guide = path.parent() == Some(Path::new(DOCS));
        let is_run = is_guide && GUIDES.iter().chain(&ELSEWHERE).any(|it| *it == name);
        let has_block = std::fs::read_to_string(&path).is_ok_and(|it| it.contains("```console\n"));
        assert!(
            is_run || !has_block,
            "add {} to guides.rs, or use `sh` blocks",
            path.display()
        );
    }
}
