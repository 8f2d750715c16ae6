//! Exports, imports and measures the files of a volume. Blocks.

use std::cell::Cell;
use std::fs::{self, DirEntry, File};
use std::io::{self, BufRead, ErrorKind, Write};
use std::path::Path;

use allotment_files::internal::{FileMode, replace};
use allotment_images::remove::remove_all;
use allotment_proto::allot::VolumeSeal;
use flate2::bufread::MultiGzDecoder;

use super::destroyed_volumes::DestroyedVolume;
use super::sandbox::volumes::{LOST_AND_FOUND, ensure_volume, remove};
use super::volume_archive::{self, ArchivedAttributes};
use super::volume_seal::LockedVolume;
use super::{volume_backups, volume_owner};
use crate::spec::volumes::is_mount_root;

/// Where an archive is unpacked. It is inside the volume, which may be a file system of its own.
const STAGING: &str = ".allot-import";
/// Volumes with more files are not measured, which keeps a listing quick.
const MEASURED_FILES_MAX: u64 = 100_000;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Why an import failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("the volume is not empty; pass --replace to destroy its files")]
    NotEmpty,
    #[error(
        "cannot unpack the archive: {0:.300}; the volume is unchanged, and needs a complete tar or tar.gz archive"
    )]
    Archive(String),
    #[error("cannot write to the volume: {0}; repair its disk, and import again")]
    Io(#[from] io::Error),
}

/// The bytes that a volume takes on its disk, unless it has very many files.
pub fn used_bytes(volume: &Path) -> Option<u64> {
    let (n_files, bytes) = (Cell::new(0), Cell::new(0));
    let walked = volume_owner::walk(volume, |_, stat| {
        n_files.set(n_files.get() + 1);
        bytes.set(bytes.get() + stat.st_blocks.unsigned_abs() * 512);
        if n_files.get() > MEASURED_FILES_MAX {
            return Err(ErrorKind::FileTooLarge.into());
        }
        Ok(())
    });
    walked.ok().map(|()| bytes.get())
}

fn contents(directory: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries: Vec<DirEntry> = fs::read_dir(directory)?.collect::<io::Result<_>>()?;
    entries.retain(|entry| entry.file_name() != STAGING && entry.file_name() != LOST_AND_FOUND);
    Ok(entries)
}

/// Writes a volume as a tar archive. It includes the owner record, with which another agent maps the
/// files' owners to its own ids.
pub(super) fn export(work_dir: &Path, volume: &Path, out: &mut dyn Write) -> io::Result<()> {
    let record = fs::read(volume_owner::record_path(work_dir, volume));
    volume_archive::pack(volume, record.ok(), out)
}

impl LockedVolume {
    /// Writes the volume as a tar archive.
    pub fn export(&self, out: &mut dyn Write) -> io::Result<()> {
        export(&self.work_dir, &self.directory, out)
    }

    /// Replaces the volume's files with those of a tar or tar.gz archive. Returns once they are
    /// durable.
    pub fn import(&self, input: &mut dyn BufRead, replace: bool) -> Result<(), ImportError> {
        let (volume, staging) = (&self.directory, self.directory.join(STAGING));
        let (seal, is_new) = (self.seal()?, !volume.exists());
        if !(replace || is_new || seal == VolumeSeal::Incomplete || contents(volume)?.is_empty()) {
            return Err(ImportError::NotEmpty);
        }
        let is_compressed = input.fill_buf()?.starts_with(&GZIP_MAGIC);
        self.set_seal(VolumeSeal::Incomplete)?;
        ensure_volume(&self.work_dir, volume)?;
        // A task may have left anything under that name.
        fs::remove_file(&staging).or_else(|_| remove_all(&staging))?;
        fs::create_dir(&staging)?;
        let unpacked = if is_compressed {
            volume_archive::unpack(&mut MultiGzDecoder::new(input), &staging)
        } else {
            volume_archive::unpack(input, &staging)
        };
        let directories = match unpacked {
            Ok(directories) => directories,
            Err(error) => {
                remove_all(if is_new { volume } else { &staging })?;
                self.set_seal(seal)?;
                return Err(ImportError::Archive(format!(
                    "{:#}",
                    anyhow::Error::from(error)
                )));
            }
        };
        // The next export must not rotate out the last archive of the replaced files.
        volume_backups::forget_backup(&self.work_dir, volume)?;
        self.set_aside(&contents(volume)?, seal)?;
        for entry in contents(&staging)? {
            fs::rename(entry.path(), volume.join(entry.file_name()))?;
        }
        remove_all(&staging)?;
        directories.apply(volume, &[STAGING, LOST_AND_FOUND])?;
        self.set_owner_record(directories.owner_record())?;
        nix::unistd::syncfs(File::open(volume)?).map_err(io::Error::from)?;
        Ok(self.set_seal(VolumeSeal::None)?)
    }

    /// Keeps the files that an import replaces as a destroyed volume, if they were complete.
    fn set_aside(&self, replaced: &[DirEntry], seal: VolumeSeal) -> io::Result<()> {
        if replaced.is_empty() || seal == VolumeSeal::Incomplete || is_mount_root(&self.directory) {
            return replaced.iter().try_for_each(remove);
        }
        let kept = DestroyedVolume::announce(&self.work_dir, &self.directory)?.directory();
        let top =
            ArchivedAttributes::of(&rustix::fs::stat(&self.directory)?, Some(&self.directory))?;
        fs::create_dir(&kept)?;
        top.apply(&kept)?;
        (replaced.iter()).try_for_each(|it| fs::rename(it.path(), kept.join(it.file_name())))
    }

    fn set_owner_record(&self, record: Option<&[u8]>) -> io::Result<()> {
        let Some(record) = record else {
            return volume_owner::delete_record(&self.work_dir, &self.directory);
        };
        let path = volume_owner::record_path(&self.work_dir, &self.directory);
        path.parent().map(fs::create_dir_all).transpose()?;
        replace(&path, record, FileMode::Umask)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::volume_seal::{SealError, check_unsealed};
    use super::super::volume_snapshot::VolumeSnapshot;
    use super::*;

    fn sh(directory: &Path, script: &str) -> Vec<u8> {
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-ec", script])
            .current_dir(directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        output.stdout
    }

    fn volume(work_dir: &Path, name: &str, script: &str) -> LockedVolume {
        let directory = work_dir.join("volumes").join(name);
        fs::create_dir_all(&directory).unwrap();
        sh(&directory, script);
        LockedVolume::lock(work_dir.to_owned(), directory).unwrap()
    }

    fn described(directory: &Path) -> String {
        let script =
            r"find . -printf '%p %y %m %U %n %l %Ts\n' | LC_ALL=C sort; cksum a/file sparse";
        String::from_utf8_lossy(&sh(directory, script)).into_owned()
    }

    const FILES: &str = r#"mkdir -p a/empty; echo data > a/file; ln a/file hard; ln -s /etc/passwd link
        mkfifo a/pipe; truncate -s 9M sparse; echo end >> sparse; touch "$(printf 'caf\351')" $(seq -s- 60)
        find . -exec touch -h -d 2020-01-01 {} +; chmod 2750 a; chmod 400 hard; chmod 500 a/empty"#;

    #[test]
    fn archives_keep_every_file_and_are_interchangeable_with_those_of_tar() {
        let work = tempfile::tempdir().unwrap();
        let source = volume(work.path(), "source", FILES);
        source.set_owner_record(Some(b"{}")).unwrap();
        let (value, flags) = (b"two\nlines\0", rustix::fs::XattrFlags::empty());
        rustix::fs::setxattr(source.directory.join("a"), "user.note", value, flags).unwrap();
        let expected = described(&source.directory);
        let mut ours = Vec::new();
        source.export(&mut ours).unwrap();
        assert!(ours.len() < 1 << 20, "holes are stored");
        fs::write(work.path().join("ours.tar"), &ours).unwrap();
        let by_tar = volume(work.path(), "tar", "tar -xpf ../../ours.tar");
        assert_eq!(described(&by_tar.directory), expected);
        let copy = volume(work.path(), "copy", "touch old");
        let (caller, mut live) = (std::sync::Arc::new(()), Vec::new());
        let (volumes, caller) = (
            vec![source.directory.clone()],
            std::sync::Arc::downgrade(&caller),
        );
        let mut snapshot = VolumeSnapshot::begin(work.path(), volumes, caller).unwrap();
        snapshot.complete(&[].into(), None).unwrap();
        snapshot.export(0, &mut live).unwrap();
        assert!(live.len() < 1 << 20, "holes are copied");
        for archive in [sh(&source.directory, "tar -Scz ."), ours, live] {
            copy.import(&mut &archive[..], true).unwrap();
            assert_eq!(described(&copy.directory), expected);
        }
        let replaced = DestroyedVolume::list(work.path());
        assert!(replaced[0].directory().join("old").exists());
        let record = volume_owner::record_path(work.path(), &copy.directory);
        assert_eq!(fs::read(record).unwrap(), b"{}");
        let mut copied = [1; 10];
        rustix::fs::getxattr(copy.directory.join("a"), "user.note", &mut copied[..]).unwrap();
        assert_eq!(&copied, value);
    }

    #[test]
    fn a_bad_archive_changes_nothing() {
        let work = tempfile::tempdir().unwrap();
        let source = volume(
            work.path(),
            "source",
            "echo 1 > a; echo 2 > b; ln -s ../.. up",
        );
        let target = volume(work.path(), "target", "echo kept > old");
        let good = sh(&source.directory, "tar -c a b");
        let refused = target.import(&mut &good[..], false);
        assert!(matches!(refused, Err(ImportError::NotEmpty)));
        for script in [
            "true",
            "seq 999",
            "tar -c a b | head -c 1024",
            "tar -cz a b | head -c -4",
            "tar -Pc ../source/a",
            "tar -c up a --transform s,^a,up/a,",
        ] {
            let refused = target.import(&mut &sh(&source.directory, script)[..], true);
            assert!(matches!(refused, Err(ImportError::Archive(_))), "{script}");
            let left = sh(&target.directory, "ls -A; ls ..; cat old");
            assert_eq!(left, b"old\nsource\ntarget\nkept\n", "{script}");
            assert_eq!(target.seal().unwrap(), VolumeSeal::None);
        }
    }

    #[test]
    fn a_seal_outlasts_the_lock() {
        let work = tempfile::tempdir().unwrap();
        let locked = volume(work.path(), "v", "true");
        let check = || check_unsealed(work.path(), &work.path().join("volumes/v/"));
        assert!(matches!(check(), Err(SealError::Busy(_))));
        locked.set_seal(VolumeSeal::Leaving).unwrap();
        drop(locked);
        assert!(matches!(check(), Err(SealError::Leaving(_))));
        super::super::sandbox::destroy_volume(work.path(), "volumes/v").unwrap();
        check().unwrap();
    }
}
