//! Gives directories the times that a local run would leave. Programs look for their newest one.
//!
//! A time that is set always differs from the one before, because Git and Python cache listings by it.

use std::fs::File;
use std::io;

use super::{ResultDelivery, attributes};
use crate::archive::ResultHeader;
use crate::files::{self, FileStamp};
use crate::omission;

impl ResultDelivery<'_> {
    /// Call this before a file or a link arrives in `directory`.
    pub(super) fn plan_parent_time(
        &mut self,
        (directory, path): (&File, &[u8]),
        header: &ResultHeader,
    ) -> io::Result<()> {
        if path.is_empty() || header.modified_ns == 0 {
            return Ok(());
        }
        let earliest = match self.parent_times.get(path) {
            Some(known) => *known,
            None if self.changed.contains(path) => 0,
            None => FileStamp::of(directory)?.modified_ns + 1,
        };
        // A write to an existing file leaves the directory's time, but our rename does not.
        let time = match header.base_mode.is_some() && earliest != 0 {
            true => earliest,
            false => (header
                .modified_ns
                .max(self.origin.submitted_ns.cast_signed()))
            .max(earliest),
        };
        self.parent_times.insert(path.to_owned(), time);
        Ok(())
    }

    pub(super) fn retime_directory(&mut self, header: &ResultHeader) {
        let directory = self.open_existing(&header.path).ok().filter(|it| {
            !files::names(&header.path).any(omission::is_internal)
                && files::is_within(it, &self.directory.root)
        });
        let Some(own_ns) = directory.and_then(|it| Some(FileStamp::of(&it).ok()?.modified_ns))
        else {
            return;
        };
        let has_changed = own_ns > self.origin.submitted_ns.cast_signed();
        let time = match has_changed || own_ns == header.modified_ns {
            true => header.modified_ns.max(own_ns + 1),
            false => header.modified_ns,
        };
        self.directory_times.push((header.path.clone(), time));
    }

    pub(super) fn set_directory_times(&mut self) {
        let mut times = std::mem::take(&mut self.parent_times);
        times.extend(self.directory_times.drain(..));
        for (path, modified_ns) in &times {
            let _of_another_user = self.open_existing(path).and_then(|directory| {
                if !self.changed.contains(path) {
                    files::touch(&directory)?;
                }
                attributes::set_time(&directory, *modified_ns)
            });
        }
    }
}
