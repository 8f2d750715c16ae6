//! `allot backup`: takes, schedules and verifies backups of the whole cluster.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use allotment_backup::{
    BackupError, BackupOptions, BackupReport, BackupTarget, ExcludedData, Passphrase,
};

use crate::context::CliContext;
use crate::exit::usage;
use crate::inventory::{ListedVolume, VolumeInventory};
use crate::output::{self, CellTone, TableCell};
use crate::repetition::{interval, repeat};
use crate::signals;

/// Arguments of `allot backup`.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Write this file, or a file named after the time in this directory
    #[arg(value_name = "FILE|DIR")]
    path: PathBuf,
    /// Encrypt with the passphrase in this file, or decrypt with it for --verify and --extract
    /// [default: no encryption]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Write a partial backup if a framework, Kubernetes or a master does not respond; it does not
    /// count as the last successful backup
    #[arg(long)]
    allow_missing: bool,
    /// Keep running, and write a backup to the directory at this interval [default: once]
    #[arg(long, value_name = "DURATION", value_parser = interval)]
    every: Option<Duration>,
    /// Delete all but the newest N backups in the directory and each cluster's last complete one
    /// [default: keep all]
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Check an existing backup and list its contents; this needs no cluster
    #[arg(long, conflicts_with_all = ["allow_missing", "every", "keep"])]
    verify: bool,
    /// Verify an existing backup and unpack its parts into this new directory
    #[arg(long, value_name = "DIR", conflicts_with_all = ["allow_missing", "every", "keep"])]
    extract: Option<PathBuf>,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: BackupArgs) -> anyhow::Result<ExitCode> {
    let passphrase_file = args.passphrase_file.as_deref();
    let passphrase = read_passphrase(passphrase_file)?;
    if args.verify || args.extract.is_some() {
        let report = read(&args.path, passphrase.as_ref(), args.extract.as_deref())?;
        print(ctx, &report)?;
        return Ok(ExitCode::SUCCESS);
    }
    let options = BackupOptions {
        target: target(&args)?,
        passphrase,
        allows_missing: args.allow_missing,
    };
    // Dropping an unfinished backup removes its temporary files.
    let stopped = signals::shutdown_requested()?;
    match args.every {
        Some(period) => tokio::select! {
            ended = take_repeatedly(ctx, options, passphrase_file, period) => ended?,
            () = stopped => {}
        },
        None => tokio::select! {
            report = take(ctx, &options) => print(ctx, &report?)?,
            () = stopped => anyhow::bail!("the backup was interrupted by a signal"),
        },
    }
    Ok(ExitCode::SUCCESS)
}

fn target(args: &BackupArgs) -> anyhow::Result<BackupTarget> {
    let path = args.path.clone();
    if path.as_os_str() == "-" {
        return Err(usage(
            "a backup is read back before it counts, so it cannot go to stdout; name a file",
        ));
    }
    let has_slash = path.as_os_str().as_encoded_bytes().ends_with(b"/");
    let is_series = args.every.is_some() || args.keep.is_some();
    if is_series && path.is_file() {
        return Err(usage(format!(
            "--every and --keep need a directory, but {} is a file",
            path.display()
        )));
    }
    Ok(if is_series || has_slash || path.is_dir() {
        let keep = args.keep;
        BackupTarget::Directory { path, keep }
    } else {
        BackupTarget::File(path)
    })
}

async fn take(ctx: &CliContext, options: &BackupOptions) -> anyhow::Result<BackupReport> {
    let created = allotment_backup::create(ctx, options, volumes(ctx)).await;
    created.map_err(BackupError::with_exit_code)
}

fn read_passphrase(file: Option<&Path>) -> anyhow::Result<Option<Passphrase>> {
    let passphrase = file.map(Passphrase::read).transpose();
    passphrase.map_err(BackupError::with_exit_code)
}

async fn take_repeatedly(
    ctx: &CliContext,
    mut options: BackupOptions,
    passphrase_file: Option<&Path>,
    period: Duration,
) -> anyhow::Result<()> {
    let round = async || {
        // A pipe can be read only once, and a file may have been deleted on purpose.
        if passphrase_file.is_some_and(Path::is_file) {
            match read_passphrase(passphrase_file) {
                Ok(passphrase) => options.passphrase = passphrase,
                Err(error) => output::note(&format!("the earlier passphrase stays: {error:#}")),
            }
        }
        print(ctx, &take(ctx, &options).await?)
    };
    repeat(period, round).await
}

/// The volumes, whose data no backup contains. A failure to list them does not fail the backup.
async fn volumes(ctx: &CliContext) -> Vec<ExcludedData> {
    let (volumes, warnings) = match VolumeInventory::gather(ctx, None, false).await {
        Ok(inventory) => (inventory.volumes, inventory.warnings),
        Err(error) => (Vec::new(), vec![format!("cannot list them: {error:#}")]),
    };
    let describe = |volume: ListedVolume| {
        let owner = volume.owner.map(|owner| format!(" of {owner}"));
        let (id, owner, node) = (volume.id, owner.unwrap_or_default(), volume.node);
        ExcludedData::new("volume", format!("{id}{owner} on {node}"))
    };
    let warnings = warnings.into_iter();
    let unlisted = warnings.map(|warning| ExcludedData::new("volumes", warning));
    volumes.into_iter().map(describe).chain(unlisted).collect()
}

fn read(
    file: &Path,
    passphrase: Option<&Passphrase>,
    extract_to: Option<&Path>,
) -> anyhow::Result<BackupReport> {
    let verified = match extract_to {
        Some(directory) => allotment_backup::extract(file, passphrase, directory),
        None => allotment_backup::verify(file, passphrase),
    };
    let manifest = verified.map_err(BackupError::with_exit_code)?;
    Ok(BackupReport {
        file: file.to_owned(),
        bytes: file.metadata()?.len(),
        encrypted: passphrase.is_some(),
        manifest,
        deleted: Vec::new(),
    })
}

fn size(bytes: u64) -> String {
    match bytes {
        ..1024 => format!("{bytes} bytes"),
        1024..0x10_0000 => format!("{} KiB", bytes / 1024),
        _ => output::mib(bytes as f64 / 1024.0 / 1024.0),
    }
}

fn print(ctx: &CliContext, report: &BackupReport) -> anyhow::Result<()> {
    let manifest = &report.manifest;
    let encryption = if report.encrypted { "" } else { "not " };
    let (file, bytes) = (report.file.display(), size(report.bytes));
    let taken = output::format_unix_time(manifest.started_at as f64);
    let taken = taken.trim_end_matches(".000");
    // A backup without its keys has valid checksums, and still fails `--verify`.
    let checked = match manifest.missing.is_empty() {
        true => "verified",
        false => "partial, checksums verified",
    };
    let mut lines = vec![
        (
            "file",
            format!("{file} ({bytes}, {encryption}encrypted, {checked})"),
        ),
        (
            "taken",
            format!("{taken}, of cluster {}", manifest.cluster_id),
        ),
    ];
    lines.extend(manifest.parts.iter().map(|part| {
        let label = part.kind.label(&part.name);
        ("contains", format!("{label} ({})", size(part.bytes)))
    }));
    lines.extend(manifest.not_included.iter().map(|data| {
        let prefix = if data.kind == "volume" { "volume " } else { "" };
        ("omits", format!("{prefix}{}", data.description))
    }));
    lines.extend((report.deleted.iter()).map(|file| ("deleted", file.display().to_string())));
    let plain = (lines.into_iter()).map(|(name, text)| (name, TableCell::from(text)));
    let missing = (manifest.missing.iter())
        .map(|part| ("missing", TableCell::new(part.to_string(), CellTone::Bad)));
    output::one(ctx.output, report, &Vec::from_iter(plain.chain(missing)))
}
