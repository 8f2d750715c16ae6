//! This file compiles against release `9139f939`. Do not update it.

use allotment_batch::core::job::JobKey;
use allotment_batch::core::{QueueCore, QueueInput, QueueRecord};
use allotment_batch::job_options::array::{ArrayIndices, ArrayRequest};
use allotment_batch::job_options::slurm::SlurmJob;
use allotment_batch::job_options::{self, TIME_LIMIT};
use allotment_batch::store::QueueStore;
use allotment_batch::submit::spec;
use allotment_proto::allot::{ClusterSubmission, JobSpec, SubmitJobsRequest};
use allotment_types::Timestamp;

use crate::common;

#[test]
fn a_released_core_and_store_keep_a_jobs_options_among_its_policies() {
    let mut template = JobSpec {
        executable: Some("/bin/true".to_owned()),
        initial_dir: Some("/".to_owned()),
        accounting_group: Some("physics".to_owned()),
        ..JobSpec::default()
    };
    job_options::set(&mut template, TIME_LIMIT, 60);
    let mut cluster = ClusterSubmission {
        owner: "ann".to_owned(),
        template,
        ..ClusterSubmission::default()
    };
    "3-5%2".parse::<ArrayRequest>().unwrap().apply(&mut cluster);

    let directory = tempfile::tempdir().unwrap();
    let (mut store, stored) = QueueStore::open(directory.path(), 10).unwrap();
    let now = Timestamp::from_secs(1);
    let mut core = QueueCore::recover(common::settings(), stored, now);
    let request = SubmitJobsRequest {
        clusters: vec![cluster],
    };
    let ticket = 0;
    let records = core
        .step(now, QueueInput::Submit { ticket, request })
        .persist;
    assert!((records.iter()).any(|it| matches!(it, QueueRecord::Cluster(1, _))));
    store.commit(records).unwrap();
    drop(store);

    let (_store, stored) = QueueStore::open(directory.path(), 10).unwrap();
    let core = QueueCore::recover(common::settings(), stored, now);
    let keys = Vec::from_iter(core.jobs_of(1));
    assert_eq!(Vec::from_iter(keys.iter().map(|it| it.proc)), [3, 4, 5]);
    let jobs = Vec::from_iter(keys.iter().map(|key| core.job(*key).unwrap()));
    let cluster = core.cluster(1).unwrap();
    assert_eq!(cluster.account(3), "physics");
    assert_eq!(ArrayIndices::of(&cluster.template).unwrap().count(), 3);
    for (job, key) in jobs.into_iter().zip(keys) {
        assert_eq!(
            job_options::get(&job.spec(key, cluster), TIME_LIMIT),
            Some(60)
        );
    }
    assert!(
        core.job(JobKey {
            cluster: 1,
            proc: 0
        })
        .is_none()
    );
}

#[test]
fn changes_have_all_policies_of_a_job() {
    let mut template = JobSpec::default();
    let settings = SlurmJob {
        partition: "big".to_owned(),
        ..SlurmJob::default()
    };
    settings.store(&mut template);
    let mut job = template.clone();
    job_options::set(&mut job, TIME_LIMIT, 5);
    let changes = spec::difference(&template, job).unwrap();
    assert_eq!(SlurmJob::of(&changes), Some(settings));
    assert_eq!(
        job_options::get(&spec::overlay(&template, &changes), TIME_LIMIT),
        Some(5)
    );
    assert_eq!(
        spec::difference(&template, JobSpec::default())
            .unwrap()
            .reset,
        [28]
    );
}
