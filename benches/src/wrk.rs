//! Runs wrk on a test host, and reads its report.

use allotment_benches::hosts::TestHost;
use anyhow::Context as _;

#[derive(Debug, PartialEq)]
pub(crate) struct WrkReport {
    /// Requests per second.
    pub(crate) rate: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
    pub(crate) n_requests: u64,
    /// Socket errors, timeouts, and responses with a status of 400 or more.
    pub(crate) n_failed: u64,
}

impl WrkReport {
    pub(crate) fn run(client: &TestHost, arguments: &str) -> anyhow::Result<Self> {
        Self::parse(&client.ok(&format!("wrk -t 1 --latency {arguments}"))?)
    }

    pub(crate) fn parse(printed: &str) -> anyhow::Result<Self> {
        let lines = || printed.lines().map(str::trim);
        let word = |start: &str, index: usize| {
            let line = lines().find_map(|line| line.strip_prefix(start))?;
            line.split_whitespace().nth(index)
        };
        let errors =
            lines().filter(|it| it.starts_with("Socket errors") || it.starts_with("Non-2xx"));
        let counts = errors.flat_map(|line| line.split([' ', ',']));
        let n_failed = counts.filter_map(|count| count.parse::<u64>().ok()).sum();
        let read = || {
            Some(Self {
                rate: word("Requests/sec:", 0)?.parse().ok()?,
                p99_ms: millis(word("99%", 0)?)?,
                max_ms: millis(word("Latency", 2)?)?,
                n_requests: lines()
                    .find_map(|it| it.split_once(" requests in ")?.0.parse().ok())?,
                n_failed,
            })
        };
        read().with_context(|| format!("wrk printed no report:\n{printed}"))
    }
}

fn millis(text: &str) -> Option<f64> {
    let units = [("us", 0.001), ("ms", 1.0), ("s", 1000.0)];
    let mut values = units.into_iter();
    values.find_map(|(unit, factor)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * factor))
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_error_counts() {
        let printed = "  Thread Stats   Avg      Stdev     Max   +/- Stdev
    Latency   635.91us    0.89ms   1.25s    93.69%
  Latency Distribution
     99%  500.00us
  2200 requests in 3.00s, 1.76MB read
  Socket errors: connect 1, read 2, write 0, timeout 4
  Non-2xx or 3xx responses: 8
Requests/sec:    733.25\n";
        let expected = WrkReport {
            rate: 733.25,
            p99_ms: 0.5,
            max_ms: 1250.0,
            n_requests: 2200,
            n_failed: 15,
        };
        assert_eq!(WrkReport::parse(printed).unwrap(), expected);
    }
}
