//! A batch script and its `#SBATCH` lines.

use std::ffi::OsString;
use std::io::Read as _;

use anyhow::Context as _;

use crate::SlurmError;
use crate::args::Options;
use crate::payload::PAYLOAD_BYTES_MAX;

const DIRECTIVE: &str = "#SBATCH";

/// Reads a script from a file or from stdin, and checks that it can be executed.
pub(crate) fn read(file: Option<&OsString>) -> anyhow::Result<Vec<u8>> {
    let (mut script, limit) = (Vec::new(), PAYLOAD_BYTES_MAX as u64 + 1);
    match file {
        None => std::io::stdin().take(limit).read_to_end(&mut script)?,
        Some(file) => std::fs::File::open(file)
            .and_then(|opened| opened.take(limit).read_to_end(&mut script))
            .with_context(|| format!("Unable to open file {}", file.display()))?,
    };
    if script.starts_with("\u{feff}".as_bytes()) {
        script.drain(..3);
    }
    let problem = if script.trim_ascii().is_empty() {
        "Batch script is empty!"
    } else if script.contains(&0) {
        "Batch script contains NUL bytes; save it as UTF-8 text, or run a program with --wrap"
    } else if !script.starts_with(b"#!") {
        "This does not look like a batch script. The first line must start with #! followed by \
         the path to an interpreter, such as #!/bin/sh"
    } else if script.windows(2).any(|pair| pair == b"\r\n")
        || !script.contains(&b'\n') && script.contains(&b'\r')
    {
        "Batch script contains DOS line breaks (\\r\\n) instead of expected UNIX line breaks \
         (\\n); convert it with dos2unix"
    } else {
        return Ok(script);
    };
    Err(SlurmError::Rejected(problem.to_owned()).into())
}

/// The words of a directive. Quotes group, a backslash escapes, and `#` starts a comment.
fn words(line: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut characters = line.chars();
    while let Some(c) = characters.next() {
        match c {
            '\\' => word.get_or_insert_default().extend(characters.next()),
            _ if quote == Some(c) => quote = None,
            _ if quote.is_some() => word.get_or_insert_default().push(c),
            '"' | '\'' => (quote, word) = (Some(c), word.or_else(|| Some(String::new()))),
            '#' => break,
            _ if c.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

/// The options in a script, and warnings about its lines.
pub(crate) fn directives(
    script: &[u8],
    ignores_pbs: bool,
) -> Result<(Options, Vec<String>), SlurmError> {
    let (mut all, mut warnings, mut has_commands) = (Vec::new(), Vec::new(), false);
    let mut has_pbs = false;
    for (line, number) in String::from_utf8_lossy(script).lines().zip(1..) {
        let invalid = |problem: &str| SlurmError::Usage(format!("line {number}: {problem}"));
        let directive = line
            .strip_prefix(DIRECTIVE)
            .or_else(|| line.strip_prefix("#SLURM"));
        match directive.filter(|it| it.starts_with(|c: char| c.is_whitespace() || c == '-')) {
            Some(_) if has_commands => {
                warnings.push(format!(
                    "line {number}: {DIRECTIVE} after the first command is ignored"
                ));
                break;
            }
            Some(rest) => {
                let words = words(rest).ok_or_else(|| invalid("a quote is not closed"))?;
                if words
                    .first()
                    .is_some_and(|it| ["hetjob", "packjob"].contains(&it.as_str()))
                {
                    return Err(invalid(
                        "heterogeneous jobs are not supported; submit separate jobs",
                    ));
                }
                all.extend(words.into_iter().map(OsString::from));
            }
            None if !has_commands && line.trim_start().starts_with(&format!("{DIRECTIVE} ")) => {
                warnings.push(format!("line {number}: an indented {DIRECTIVE} is ignored"));
            }
            None => {
                has_pbs |=
                    !has_commands && (line.starts_with("#PBS ") || line.starts_with("#BSUB "));
                has_commands |= !line.trim_start().starts_with('#') && !line.trim().is_empty();
            }
        }
    }
    let options = super::options::parse("sbatch", all)?;
    if let Some(word) = options.operands.first() {
        let text = format!(
            "Invalid directive found in batch script: {}",
            word.display()
        );
        return Err(SlurmError::Usage(text));
    }
    if has_pbs && !ignores_pbs && !options.has("ignore-pbs") {
        let text = "#PBS and #BSUB lines are not supported; rewrite them, or use --ignore-pbs";
        return Err(SlurmError::Rejected(text.to_owned()));
    }
    Ok((options, warnings))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_end_at_the_first_command_with_a_warning() {
        let script = "#!/bin/sh\n#SBATCH -J 'a b' # name\n\n##SBATCH -n9\n#SBATCH\u{a0}-n 2\n\
                      true\n#SBATCH -N3\n";
        let (options, warnings) = directives(script.as_bytes(), false).unwrap();
        assert_eq!(
            options.given,
            [("job-name", "a b".into()), ("ntasks", "2".into())]
        );
        assert_eq!(
            warnings,
            ["line 7: #SBATCH after the first command is ignored"]
        );
        for line in [
            "#SBATCH -J 'a",
            "#SBATCH –time=1",
            "#SBATCH hetjob",
            "#PBS -l x",
        ] {
            assert!(directives(line.as_bytes(), false).is_err(), "{line}");
        }
    }
}
