//! Keeps Python's bytecode valid through an archive. Python accepts it only if its source has the
//! recorded time, which unpacking changes. Compiling boto3 takes a second of each cold start.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// The directory of the bytecode for the sources beside it.
pub(crate) const BYTECODE: &str = "__pycache__";

fn source_of(bytecode: &Path) -> Option<PathBuf> {
    let (module, _) = bytecode.file_name()?.to_str()?.split_once('.')?;
    Some(bytecode.parent()?.with_file_name(format!("{module}.py")))
}

/// Marks bytecode as valid whatever its source's time is (PEP 552). `None` if it is out of date.
pub(crate) fn pin_bytecode(path: &Path, contents: &mut [u8]) -> Option<()> {
    const UNCHECKED: u8 = 1;
    let source = fs::metadata(source_of(path)?).ok()?;
    let (time, len) = (source.mtime().to_le_bytes(), source.len().to_le_bytes());
    let header = contents.get_mut(4..16)?;
    (*header == [&[0; 4], &time[..4], &len[..4]].concat()).then(|| {
        header.fill(0);
        header[0] = UNCHECKED;
    })
}

/// The sources and bytecode of an archive that another tool has made.
#[derive(Debug, Default)]
pub(crate) struct UnpackedBytecode {
    /// The size of each source, and its time in the archive.
    sources: BTreeMap<PathBuf, (u64, zip::DateTime)>,
    compiled: Vec<PathBuf>,
}

impl UnpackedBytecode {
    pub(crate) fn on_file(&mut self, path: PathBuf, len: u64, modified: Option<zip::DateTime>) {
        match (path.extension().and_then(|it| it.to_str()), modified) {
            (Some("py"), Some(modified)) => drop(self.sources.insert(path, (len, modified))),
            (Some("pyc"), _) => self.compiled.push(path),
            _ => {}
        }
    }

    /// Gives each source the time that its bytecode records, if the archive agrees with that.
    pub(crate) fn restore_times(&self) {
        for path in &self.compiled {
            let _compiled_again = self.restore_time(path);
        }
    }

    fn restore_time(&self, bytecode: &Path) -> Option<()> {
        let source = source_of(bytecode)?;
        let (len, archived) = self.sources.get(&source)?;
        let mut header = [[0; 4]; 4];
        File::open(bytecode)
            .ok()?
            .read_exact(header.as_flattened_mut())
            .ok()?;
        let [_, flags, time, recorded_len] = header.map(u32::from_le_bytes);
        let is_current =
            flags == 0 && u64::from(recorded_len) == *len && is_same_time(*archived, time)?;
        let file = is_current.then(|| File::open(source))?.ok()?;
        file.set_modified(UNIX_EPOCH + Duration::from_secs(time.into()))
            .ok()
    }
}

/// A zip archive has even seconds, in a time zone that it does not name.
fn is_same_time(archived: zip::DateTime, unix_secs: u32) -> Option<bool> {
    const ZONE_STEP: i64 = 15 * 60;
    const ZONE_MAX: i64 = 15 * 3600;
    let narrow = |value: u8| i8::try_from(value).ok();
    let (year, month, day) = (archived.year(), archived.month(), archived.day());
    let date = jiff::civil::Date::new(year.try_into().ok()?, narrow(month)?, narrow(day)?).ok()?;
    let midnight = jiff::tz::Offset::UTC
        .to_timestamp(date.into())
        .ok()?
        .as_second();
    let clock = [archived.hour(), archived.minute(), archived.second()];
    let seconds = clock
        .into_iter()
        .fold(0, |sum, part| sum * 60 + i64::from(part));
    let difference = midnight + seconds - i64::from(unix_secs);
    Some(difference.abs() < ZONE_MAX && (difference + 1).rem_euclid(ZONE_STEP) <= 2)
}
