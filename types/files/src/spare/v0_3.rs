//! Translates the spares of release 0.3.0, which had three formats.
//!
//! Those of credentials and of an agent's record keep their names, so whichever version ran last has
//! written the only one. A master had one `spare.json` for several files. It is deleted once it is
//! translated, so that 0.3.0 finds no outdated one after a rollback. If it exists, 0.3.0 ran last.

use std::io::{self, ErrorKind};
use std::path::Path;

use serde_json::Value;

use super::earlier::keep_edited;
use super::format::{SpareCopy, write_spare};
use super::{is_damage, lock, read_with_time, remove, spare_path};

const MASTER_SPARE: &str = "spare.json";
const MASTER_FILES: [&str; 2] = ["member.json", "secret"];
/// An agent's spare was a checkpoint log, whose reader verifies the checksum of each record.
const CHECKPOINT_MAGIC: &[u8] = b"ALLOTCKP";

/// Reads the spare of credentials or of an agent's record.
pub(super) fn decode(bytes: &[u8]) -> Option<SpareCopy> {
    if bytes.starts_with(CHECKPOINT_MAGIC) {
        let (contents, times) = (bytes.to_owned(), Vec::new());
        return Some(SpareCopy { contents, times });
    }
    let fields = checked_json(bytes)?;
    let part = |name| fields["modified"][name].as_u64().map(i128::from);
    Some(SpareCopy {
        contents: fields["text"].as_str()?.into(),
        times: vec![part("secs_since_epoch")? * 1_000_000_000 + part("nanos_since_epoch")?],
    })
}

/// Replaces a master's `spare.json`, if there is one, by a spare for each file. The other masters'
/// addresses go to the spare `masters`, one on each line.
///
/// # Errors
/// An I/O error. The directory's spares may then be outdated, and must not be used.
pub fn upgrade_master_spare(directory: &Path, masters: &Path) -> io::Result<()> {
    let _exclusive = lock();
    let old_path = directory.join(MASTER_SPARE);
    let (fields, written_at) = match read_with_time(&old_path) {
        Ok(old) => (checked_json(&old.contents).unwrap_or_default(), old.times),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) if is_damage(&error) || error.kind() == ErrorKind::PermissionDenied => {
            (Value::Null, Vec::new())
        }
        Err(error) => return Err(error),
    };
    for name in MASTER_FILES {
        let path = directory.join(name);
        // During a rollback, 0.3.0 copies the file as it finds it, even if it is damaged.
        let earlier = SpareCopy::read(&spare_path(&path));
        let is_unwritten =
            |it: &SpareCopy| read_with_time(&path).is_ok_and(|file| it.has_time_of(&file));
        if earlier.as_ref().is_some_and(is_unwritten) {
            continue;
        }
        let converted = (fields["files"][name].as_str()).map(|it| spare_of(&path, it, &written_at));
        if let Some(earlier) = earlier
            && !converted
                .as_ref()
                .is_some_and(|it| it.has_text_of(&earlier))
        {
            keep_edited(&path, &earlier.contents)?;
        }
        match converted {
            Some(converted) => converted.write(&spare_path(&path))?,
            None => remove(&spare_path(&path))?,
        }
    }
    match fields["other_masters"].as_array() {
        Some(addresses) => {
            let addresses: Vec<&str> = addresses.iter().filter_map(Value::as_str).collect();
            write_spare(masters, addresses.join("\n").as_bytes())?;
        }
        None => remove(masters)?,
    }
    remove(&old_path)
}

/// `spare.json` has neither a file's trailing white space nor its time. A file that is not newer than
/// `spare.json` has not been written since.
fn spare_of(path: &Path, text: &str, written_at: &[i128]) -> SpareCopy {
    let mut times = match read_with_time(path) {
        Ok(found) if found.contents.trim_ascii_end() == text.as_bytes() => return found,
        Ok(found) => found.times,
        Err(_) => Vec::new(),
    };
    times.retain(|time| written_at.iter().any(|it| time <= it));
    let contents = format!("{text}\n").into_bytes();
    SpareCopy { contents, times }
}

/// Parses `[CHECKSUM,VALUE]`, where the checksum is a CRC-32 of the value's text.
fn checked_json(bytes: &[u8]) -> Option<Value> {
    let text = std::str::from_utf8(bytes).ok()?.trim_end();
    let (checksum, value) = text.strip_prefix('[')?.strip_suffix(']')?.split_once(',')?;
    let is_intact = checksum.parse() == Ok(crc32fast::hash(value.as_bytes()));
    serde_json::from_str(value).ok().filter(|_| is_intact)
}
