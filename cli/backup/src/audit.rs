//! Merges the audit logs of several masters into the log of the one restored master.

use std::io::{self, BufRead, Write};

use serde::Deserialize;

#[derive(Default, Deserialize)]
struct AuditLine {
    /// UTC in a fixed format, so it sorts as text.
    time: String,
}

/// The next line with its time. A torn line has an empty time, so it stays where it is.
fn next_line(log: &mut impl BufRead) -> io::Result<Option<(String, Vec<u8>)>> {
    let mut line = Vec::new();
    if log.read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    if !line.ends_with(b"\n") {
        line.push(b'\n');
    }
    let parsed: AuditLine = serde_json::from_slice(&line).unwrap_or_default();
    Ok(Some((parsed.time, line)))
}

/// Writes the lines of all `logs` by time, because queries take the last lines for the newest.
pub(crate) fn merge(mut logs: Vec<impl BufRead>, out: &mut impl Write) -> io::Result<()> {
    let mut heads = (logs.iter_mut().map(next_line)).collect::<io::Result<Vec<_>>>()?;
    loop {
        let candidates = heads.iter().enumerate();
        let candidates = candidates.filter_map(|(at, head)| Some((head.as_ref()?, at)));
        let Some(((_, line), at)) = candidates.min() else {
            return out.flush();
        };
        out.write_all(line)?;
        heads[at] = next_line(&mut logs[at])?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_merged_by_time_and_a_torn_one_damages_no_other() {
        let line = |time: u8| format!("{{\"time\":\"{time}\"}}\n");
        let (a, b) = (line(1) + &line(4), line(2) + &line(3) + "{\"ti");
        let mut out = Vec::new();
        merge(vec![a.as_bytes(), b.as_bytes()], &mut out).unwrap();
        let expected = line(1) + &line(2) + &line(3) + "{\"ti\n" + &line(4);
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
