//! Parsing of job ids.

use allotment_proto::internal::allot::JobId;

use super::BatchClientError;

/// Parses a job id: `12` is a cluster and `12.3` is one of its jobs, which Slurm calls `12_3`.
///
/// # Errors
/// [`BatchClientError::Usage`] if the text is neither.
pub fn parse(text: &str) -> Result<(u32, Option<u32>), BatchClientError> {
    let wrong = || {
        BatchClientError::Usage(format!(
            "{text:?} is not a valid job ID; give a cluster such as 12 or a job such as 12.3"
        ))
    };
    let number = |text: &str| text.parse::<u32>().map_err(|_| wrong());
    match text.split_once(['.', '_']) {
        Some((cluster, proc)) => Ok((number(cluster)?, Some(number(proc)?))),
        None => Ok((number(text)?, None)),
    }
}

/// Parses the id of one job. A cluster id means the cluster's first job.
pub fn parse_job(text: &str) -> Result<JobId, BatchClientError> {
    let (cluster, proc) = parse(text)?;
    Ok(JobId {
        cluster,
        proc: proc.unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn job_ids_parse_as_cluster_and_proc() {
        assert_eq!(parse("12").unwrap(), (12, None));
        assert_eq!(parse("12.3").unwrap(), (12, Some(3)));
        for wrong in ["", "x", "1.", ".2", "1.2.3", "-1", "4294967296"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
