//! Release 0.3.0 is a peer here that decodes the released messages, and so drops the new fields.

use allotment_proto::allot as released;
use allotment_proto::internal::allot::{JobOptions, JobVariables};

use super::*;
use crate::internal::core::edits::merge_changes;
use crate::internal::submit::spec::{difference, overlay};

/// Each policy in two versions, as 0.3.0 writes them. The first eleven are options.
const POLICIES: [(&str, [&str; 2]); 13] = [
    ("ArrayIndices", [r#""1-9:2,20""#, r#""0""#]),
    ("ArrayThrottle", ["0", "7"]),
    ("Dependencies", [r#""afterok:12:13_4""#, r#""singleton""#]),
    ("RemoveIfUnsatisfiable", ["true", "false"]),
    ("TimeLimit", ["60", "false"]),
    ("ContainerWorkdir", [r#""/a \"b\"""#, r#""/""#]),
    ("SpooledFromHost", [r#""login1""#, r#""login2""#]),
    (
        "SlurmMail",
        [
            r#""{\"to\":\"a,b@c\",\"types\":[\"END\",\"FAIL\"]}""#,
            r#""{\"to\":\"a\",\"types\":[\"BEGIN\"]}""#,
        ],
    ),
    (
        "SlurmNodes",
        [
            r#""{\"memory\":\"All\",\"nodes\":[1,4],\"is_exclusive\":true}""#,
            r#""{\"cpus_min\":1,\"cpus_per_gpu\":2,\"cpus_per_task\":3,\"gpus\":4,\"gpus_per_node\":5,\"gpus_per_task\":6,\"memory\":{\"PerCpu\":7},\"nodes\":[8,9],\"overcommits\":true,\"prefers_most\":true,\"tasks\":10,\"tasks_per_gpu\":11,\"tasks_per_node\":12}""#,
        ],
    ),
    (
        "SlurmJob",
        [
            r#""{\"labels\":{},\"partition\":\"batch\",\"submit_dir\":\"/\",\"submit_host\":\"h\",\"tasks_per_node\":[1]}""#,
            r#""{\"appends\":true,\"cpus_per_task\":1,\"error\":\"e\",\"gpus_per_task\":2,\"has_task_count\":true,\"input\":\"i\",\"is_allocation\":true,\"labels\":{\"qos\":\"x\"},\"mem_per_cpu\":3,\"ntasks_per_node\":4,\"output\":\"o\",\"partition\":\"p\",\"requeues\":true,\"script\":\"s\",\"submit_dir\":\"d\",\"submit_host\":\"h\",\"tasks_per_node\":[5,6],\"warning\":{\"is_for_script\":true,\"seconds\":7,\"signal\":10}}""#,
        ],
    ),
    (
        "ProjectSnapshot",
        [
            r#""allot-project:0000000000000000000000000000000000000000000000000000000000000000:5:""#,
            r#""allot-project:1111111111111111111111111111111111111111111111111111111111111111:0:61""#,
        ],
    ),
    ("OnExitHold", ["ExitCode != 0", "false"]),
    ("PeriodicRemove", ["NumJobStarts > 3", "true"]),
];

fn generated(random: &mut fastrand::Rng) -> released::JobSpec {
    let percent = [0, 15, 50, 100][random.usize(..4)];
    let mut items = Vec::new();
    for (name, values) in POLICIES {
        if random.u8(..100) < percent {
            let (name, value) = (name.to_owned(), values[random.usize(..2)].to_owned());
            items.push(JobVariable { name, value });
        }
    }
    random.shuffle(&mut items);
    released::JobSpec {
        policies: (!items.is_empty()).then_some(JobVariables { items }),
        ..Default::default()
    }
}

fn received(old: &released::JobSpec) -> JobSpec {
    let mut spec = JobSpec::decode(&*old.encode_to_vec()).unwrap();
    spec.remove_old_form();
    spec
}

fn sent(mut spec: JobSpec) -> released::JobSpec {
    spec.add_old_form();
    released::JobSpec::decode(&*spec.encode_to_vec()).unwrap()
}

/// What the policies mean, whatever their order and that of their JSON's keys.
fn meaning(spec: &released::JobSpec) -> std::collections::BTreeMap<String, serde_json::Value> {
    let parse = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| text.into());
    let policies = spec.policies.iter().flat_map(|list| &list.items);
    let pairs = policies.map(|policy| {
        let value: serde_json::Value = parse(&policy.value);
        (
            policy.name.clone(),
            value.as_str().map_or_else(|| value.clone(), parse),
        )
    });
    pairs.collect()
}

#[test]
fn the_core_sees_only_fields_and_an_old_peer_gets_its_policies_back() {
    for seed in 0..500 {
        let old = generated(&mut fastrand::Rng::with_seed(seed));
        let spec = received(&old);
        let mut policies = spec.policies.iter().flat_map(|list| &list.items);
        assert!(policies.all(|it| ["OnExitHold", "PeriodicRemove"].contains(&&*it.name)));
        assert_eq!(meaning(&sent(spec.clone())), meaning(&old), "seed {seed}");

        let mut stored = spec.clone();
        stored.add_old_form();
        stored.remove_old_form();
        assert_eq!(stored, spec, "seed {seed}");
    }
}

#[test]
fn changes_mean_the_same_to_both_versions() {
    for seed in 0..500 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (template, job) = (generated(&mut random), generated(&mut random));

        // In 0.3.0, the changes have all of the job's policies, or reset that field.
        let mut changes = job.clone();
        changes.reset.extend(job.policies.is_none().then_some(28));
        let found = overlay(&received(&template), &received(&changes));
        assert_eq!(found, received(&job), "seed {seed}");

        let changes = sent(difference(&received(&template), received(&job)).unwrap_or_default());
        let is_replaced = changes.policies.is_some() || changes.reset.contains(&28);
        let found = if is_replaced { &changes } else { &template };
        assert_eq!(meaning(found), meaning(&job), "seed {seed}");

        let mut merged = meaning(&template);
        merged.extend(meaning(&job));
        let edited = merge_changes(&received(&template), &received(&job));
        assert_eq!(meaning(&sent(edited)), merged, "seed {seed}");
    }
}

fn with_time_limit(seconds: u32) -> JobSpec {
    let options = JobOptions {
        time_limit_seconds: Some(seconds),
        ..JobOptions::default()
    };
    JobSpec {
        options: Some(Box::new(options)),
        ..JobSpec::default()
    }
}

#[test]
fn a_field_wins_over_its_policy_and_a_malformed_policy_stays() {
    let mut spec = with_time_limit(5);
    crate::internal::job_options::set_policy(&mut spec, TIME_LIMIT, 9);
    spec.remove_old_form();
    assert_eq!(spec, with_time_limit(5));

    crate::internal::job_options::set_policy(&mut spec, "ArrayThrottle", "many");
    let before = spec.clone();
    spec.remove_old_form();
    assert_eq!(spec, before);
}

#[test]
fn an_old_queue_gets_0_in_an_edit_and_false_in_a_record() {
    let mut request = allot::EditJobsRequest {
        changes: with_time_limit(0),
        ..Default::default()
    };
    request.add_old_form();
    assert_eq!(request.changes.policies.unwrap().items[0].value, "0");
    assert_eq!(
        sent(with_time_limit(0)).policies.unwrap().items[0].value,
        "false"
    );
}

#[test]
fn the_queue_gets_the_jobs_that_our_client_has_described() {
    for seed in 0..500 {
        let mut random = fastrand::Rng::with_seed(seed);
        let [template, mut job] = [(); 2].map(|()| received(&generated(&mut random)));
        if let Some(common) = &template.options {
            let own = job_options::of_mut(&mut job);
            own.array_throttle = own.array_throttle.or(common.array_throttle);
            own.dependencies = own
                .dependencies
                .take()
                .or_else(|| common.dependencies.clone());
            job.options.take_if(|it| **it == JobOptions::default());
        }
        let changes = difference(&template, job.clone());
        let mut request = allot::SubmitJobsRequest {
            clusters: vec![allot::ClusterSubmission {
                template,
                procs: vec![allot::ProcRun { count: 1, changes }],
                ..Default::default()
            }],
        };
        request.on_sending();
        request.on_received().unwrap();
        let cluster = &request.clusters[0];
        let changes = cluster.procs[0].changes.clone().unwrap_or_default();
        assert_eq!(overlay(&cluster.template, &changes), job, "seed {seed}");
    }
}
