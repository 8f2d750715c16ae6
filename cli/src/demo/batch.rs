//! The batch workload: a word count as batch jobs, merged and compared with a direct count.

use allotment_proto::allot::batch_client::BatchClient;
use allotment_proto::allot::{JobSelection, WaitJobsRequest};
use anyhow::{Context as _, ensure};

use super::files;
use super::story::{DemoNotification, DemoRun};
use crate::rpc::{self, PeerComponent};

/// Submits the counting jobs, then the merging one, and checks the merged count.
pub(crate) async fn demonstrate(demo: &mut DemoRun) {
    demo.screen.begin_act(
        "Batch",
        "examples/wordcount.sub, one job for each part of a text",
    );
    demo.shows_task_events = false;
    let result = count(demo).await;
    demo.shows_task_events = true;
    demo.screen.end_act(result);
}

async fn count(demo: &mut DemoRun) -> anyhow::Result<String> {
    let jobs = submit(demo, "wordcount.sub", "counting jobs finished").await?;
    demo.screen.check(Ok(format!(
        "{jobs} jobs each counted their part exactly once"
    )));
    submit(demo, "wordcount-merge.sub", "merge job finished").await?;
    let merged = files::merged_count(demo.directory())?;
    let direct = files::direct_count();
    let words: u64 = direct.values().sum();
    demo.screen.check(if merged == direct {
        let top = files::most_frequent(&direct, 3);
        Ok(format!(
            "the merged count matches a direct count: {words} words, {} distinct, most frequent: \
             {top}",
            direct.len()
        ))
    } else {
        let differing = direct
            .iter()
            .find(|(word, n)| merged.get(*word) != Some(n))
            .map(|(word, _)| word.as_str())
            .or_else(|| {
                merged
                    .keys()
                    .find(|w| !direct.contains_key(*w))
                    .map(String::as_str)
            })
            .unwrap_or("");
        let occurrences = |counts: &files::WordCounts| counts.get(differing).copied().unwrap_or(0);
        Err(format!(
            "the merged count differs from a direct count: {differing:?} occurs {} times, \
             expected {}",
            occurrences(&merged),
            occurrences(&direct)
        ))
    });
    Ok(format!(
        "{jobs} jobs counted {words} words, and a direct count agrees"
    ))
}

/// Submits a file and waits until all its jobs have succeeded. Returns their number.
async fn submit(demo: &mut DemoRun, file: &str, label: &'static str) -> anyhow::Result<u64> {
    let printed = demo.command(&["job", "submit", file]).await?;
    let cluster = cluster_of(&printed)
        .with_context(|| format!("no cluster number in the output {printed:?}"))?;
    let url = demo.ctx.batch_url().await?;
    let sender = demo.sender();
    demo.wait_for("the jobs to finish", async move {
        let channel = rpc::connect(PeerComponent::Batch, &url).await?;
        let request = WaitJobsRequest {
            selection: JobSelection {
                clusters: vec![cluster],
                ..Default::default()
            },
        };
        let mut events = BatchClient::new(channel)
            .wait_jobs(request)
            .await?
            .into_inner();
        let (mut done, mut failed, mut total) = (0_u64, 0_u64, 0_u64);
        while let Some(event) = events.message().await? {
            total += u64::from(event.total.unwrap_or(0));
            done += u64::from(event.ended_before.unwrap_or(0));
            failed += u64::from(event.failed_before.unwrap_or(0));
            for job in &event.ended {
                done += 1;
                failed += u64::from(!job.success);
                sender
                    .send(DemoNotification::Progress { label, done, total })
                    .await?;
            }
        }
        ensure!(failed == 0, "{failed} of {total} jobs of {file} failed");
        ensure!(
            done == total,
            "only {done} of {total} jobs of {file} were reported as finished"
        );
        Ok(done)
    })
    .await
}

/// The number after "cluster" in `50 job(s) submitted to cluster 1.`
pub(super) fn cluster_of(printed: &str) -> Option<u32> {
    let (_, rest) = printed.rsplit_once("cluster ")?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::cluster_of;

    #[test]
    fn the_cluster_is_read_from_what_submit_prints() {
        assert_eq!(cluster_of("50 job(s) submitted to cluster 12.\n"), Some(12));
        assert_eq!(cluster_of("nothing"), None);
    }
}
