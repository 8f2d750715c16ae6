//! Reads the first inputs of a map from its pipes, without taking them out.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use allotment_functions::map::sources::{Source, Sources};
use nix::poll::{PollFd, PollFlags, poll};
use rustix::pipe::{SpliceFlags, tee};

/// How long a map waits for a pipe's first input before it sends its project.
const WAIT_MILLIS: u16 = 2000;
const LEN_MAX: usize = 16 << 10;

/// The sources that copies of their starts stand in for, with their positions.
pub(super) struct PeekedPipes(Vec<(usize, Source)>);

impl PeekedPipes {
    pub(super) fn substitute(sources: &mut Sources) -> Self {
        let end = sources.delimiter.unwrap_or(b'\n');
        let all = sources.groups.iter_mut().flatten().enumerate();
        let replaced = all.filter_map(|(position, source)| {
            let Source::File(path) = source else {
                return None;
            };
            let copy = Source::Copy("".into(), copy_start(&open(path)?, end).ok()?);
            Some((position, std::mem::replace(source, copy)))
        });
        Self(replaced.collect())
    }

    pub(super) fn restore(self, sources: &mut Sources) {
        for (position, original) in self.0 {
            if let Some(source) = sources.groups.iter_mut().flatten().nth(position) {
                *source = original;
            }
        }
    }
}

/// Only a pipe that this process already has, because closing any other would end its writer.
fn open(path: &Path) -> Option<File> {
    if path == Path::new("-") {
        return Some(io::stdin().as_fd().try_clone_to_owned().ok()?.into());
    }
    let is_own = path.starts_with("/dev/fd") || path == Path::new("/dev/stdin");
    (is_own && !path.is_file()).then(|| File::open(path).ok())?
}

/// A file with the whole inputs that are at the start of `source`.
fn copy_start(mut source: &File, end: u8) -> io::Result<File> {
    let mut start = vec![0; LEN_MAX];
    let len = match source.stream_position() {
        Ok(offset) => source.read_at(&mut start, offset)?,
        Err(_) => {
            poll(
                &mut [PollFd::new(source.as_fd(), PollFlags::POLLIN)],
                WAIT_MILLIS,
            )?;
            let (mut reader, writer) = io::pipe()?;
            tee(source, &writer, LEN_MAX, SpliceFlags::NONBLOCK)?;
            drop(writer);
            reader.read(&mut start)?
        }
    };
    let last = start[..len].iter().rposition(|it| *it == end);
    let mut copy = tempfile::tempfile()?;
    copy.write_all(&start[..last.unwrap_or(len)])?;
    Ok(copy)
}
