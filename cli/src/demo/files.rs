//! The examples that the demo submits, shipped inside the binary, and their expected result.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;

/// How often each word occurs.
pub(super) type WordCounts = BTreeMap<String, u64>;

macro_rules! example {
    ($name:expr) => {
        (
            $name,
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/", $name)),
        )
    };
}

macro_rules! parts {
    ($($number:literal)*) => {
        &[$(example!(concat!("text/part-", $number, ".txt"))),*]
    };
}

/// The submitted files, by their names in `examples/`.
const SUBMITTED: &[(&str, &str)] = &[
    example!("web.json"),
    example!("wordcount.sub"),
    example!("wordcount.sh"),
    example!("wordcount-merge.sub"),
    example!("wordcount-merge.sh"),
];

/// The text, one part for each job.
const TEXT: &[(&str, &str)] = parts![
    "00" "01" "02" "03" "04" "05" "06" "07" "08" "09" "10" "11" "12" "13" "14" "15" "16" "17"
    "18" "19" "20" "21" "22" "23" "24" "25" "26" "27" "28" "29" "30" "31" "32" "33" "34" "35"
    "36" "37" "38" "39" "40" "41" "42" "43" "44" "45" "46" "47" "48" "49" "50" "51" "52" "53"
];

/// The output file of `wordcount-merge.sub`.
const MERGED: &str = "text/wordcount.txt";

/// Writes every example below `directory`.
pub(super) fn write(directory: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(directory.join("text"))
        .and_then(|()| {
            SUBMITTED
                .iter()
                .chain(TEXT)
                .try_for_each(|(name, content)| write_one(&directory.join(name), content))
        })
        .with_context(|| format!("cannot write the examples into {}", directory.display()))
}

fn write_one(path: &Path, content: &str) -> std::io::Result<()> {
    fs::write(path, content)?;
    if content.starts_with("#!") {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Reads the output of the merge job: lines of the form "COUNT WORD".
pub(super) fn merged_count(directory: &Path) -> anyhow::Result<WordCounts> {
    let path = directory.join(MERGED);
    let text = fs::read_to_string(&path)
        .with_context(|| format!("the merge job did not write {}", path.display()))?;
    text.lines()
        .map(|line| {
            let (count, word) = line.split_once(' ')?;
            Some((word.to_owned(), count.parse().ok()?))
        })
        .collect::<Option<WordCounts>>()
        .with_context(|| {
            format!(
                "{} has an invalid line; expected a count and a word",
                path.display()
            )
        })
}

/// Counts the words directly. A word is a run of the letters a to z, ignoring case.
pub(super) fn direct_count() -> WordCounts {
    let words = TEXT
        .iter()
        .flat_map(|(_, text)| text.split(|c: char| !c.is_ascii_alphabetic()))
        .filter(|word| !word.is_empty());
    words.fold(WordCounts::new(), |mut counts, word| {
        *counts.entry(word.to_ascii_lowercase()).or_default() += 1;
        counts
    })
}

/// Formats the `n` most frequent words with their counts.
pub(super) fn most_frequent(counts: &WordCounts, n: usize) -> String {
    let mut words: Vec<_> = counts.iter().collect();
    words.sort_by_key(|(word, count)| (std::cmp::Reverse(**count), *word));
    let top = words.iter().take(n);
    let top = top.map(|(word, count)| format!("{word} ({count})"));
    top.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_examples_are_the_ones_in_the_repository() {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
        let parts = fs::read_dir(examples.join("text")).unwrap();
        let parts = parts.filter(|entry| {
            let path = entry.as_ref().unwrap().path();
            path.extension().is_some_and(|e| e == "txt") && !path.ends_with("wordcount.txt")
        });
        assert_eq!(parts.count(), TEXT.len());
    }

    #[test]
    fn a_merged_answer_is_read_back() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path()).unwrap();
        assert!(merged_count(directory.path()).is_err());
        fs::write(directory.path().join(MERGED), "12 the\n3 a\n").unwrap();
        let counts = merged_count(directory.path()).unwrap();
        assert_eq!(counts.get("the"), Some(&12));
        assert_eq!(most_frequent(&counts, 1), "the (12)");
    }
}
