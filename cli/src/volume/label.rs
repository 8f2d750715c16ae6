//! The start of an archive, with the comment that names its volume. Other programs ignore that.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use flate2::read::GzDecoder;
use tar::{EntryType, Header, PaxExtensions};

const BLOCK_LEN: usize = 512;
const START_LEN: usize = 8 * BLOCK_LEN;
const PREFIX: &str = "allot volume ";

/// A global pax header, as `git archive` writes one.
pub(super) fn of_volume(id: &str) -> anyhow::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_pax_extensions([("comment", format!("{PREFIX}{id}").as_bytes())])?;
    let mut label = builder.get_ref().clone();
    let mut header = Header::from_byte_slice(&label[..BLOCK_LEN]).clone();
    header.set_path("pax_global_header")?;
    header.set_entry_type(EntryType::XGlobalHeader);
    header.set_mode(0o600);
    header.set_cksum();
    label[..BLOCK_LEN].copy_from_slice(header.as_bytes());
    Ok(label)
}

/// The volume of the archive that has this start.
pub(super) fn volume_of(start: &[u8]) -> Option<String> {
    let (header, rest) = start.split_at_checked(BLOCK_LEN)?;
    let header = Some(Header::from_byte_slice(header));
    let header = header.filter(|it| it.entry_type().is_pax_global_extensions())?;
    let records = rest.get(..header.entry_size().ok()?.try_into().ok()?)?;
    let mut values = PaxExtensions::new(records).filter_map(|it| it.ok()?.value().ok());
    values
        .find_map(|it| it.strip_prefix(PREFIX))
        .map(str::to_owned)
}

/// The first blocks of the tar or tar.gz archive that has this start.
pub(super) fn unpacked_start(start: &[u8]) -> Vec<u8> {
    let mut unpacked = Vec::new();
    let _may_be_cut_or_plain = GzDecoder::new(start)
        .take(START_LEN as u64)
        .read_to_end(&mut unpacked);
    match unpacked.is_empty() {
        true => start[..start.len().min(START_LEN)].to_vec(),
        false => unpacked,
    }
}

/// The first entry, if it is a directory below the top. Docker's manual makes such archives.
pub(super) fn top_directory(start: &[u8]) -> Option<String> {
    let mut archive = tar::Archive::new(start);
    let first = archive.entries().ok()?.next()?.ok()?;
    let path = first.path().ok()?;
    (first.header().entry_type().is_dir() && path.file_name().is_some())
        .then(|| path.display().to_string())
}

/// The volume of the archive at this path, if there is one.
pub(super) fn volume_in(path: &Path) -> Option<String> {
    let (file, mut start) = (File::open(path).ok()?, Vec::new());
    file.take(START_LEN as u64).read_to_end(&mut start).ok()?;
    volume_of(&start)
}
