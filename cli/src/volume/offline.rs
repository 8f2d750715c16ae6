//! `--work-dir`: the volumes of an agent that does not run.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use allotment_agent::internal::{rescue_volume, stored_volumes};
use serde::Serialize;

use crate::exit::{CliError, usage};
use crate::output::{TableCell, TableRow};

#[derive(Debug, Serialize)]
pub(super) struct StoredVolume {
    id: String,
    path: String,
}

impl TableRow for StoredVolume {
    const COLUMNS: &'static [&'static str] = &["VOLUME", "PATH"];

    fn cells(&self) -> Vec<TableCell> {
        vec![self.id.as_str().into(), self.path.as_str().into()]
    }
}

fn stored(work_dir: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
    match work_dir.join("meta").read_dir() {
        Ok(_) => Ok(stored_volumes(work_dir)),
        Err(error) => Err(usage(format!(
            "cannot read {} as an agent's work directory: {error}; run this as the agent's user, with a path such as /var/lib/allot/agent",
            work_dir.display()
        ))),
    }
}

pub(super) fn list(work_dir: &Path) -> anyhow::Result<Vec<StoredVolume>> {
    let row = |(id, path): (String, PathBuf)| StoredVolume {
        id,
        path: path.to_string_lossy().into_owned(),
    };
    Ok(stored(work_dir)?.into_iter().map(row).collect())
}

/// Returns the volume's id. `requested` may also be a named volume's name, or the directory of one on
/// a dedicated disk.
pub(super) fn export(
    work_dir: &Path,
    requested: &str,
    out: &mut dyn Write,
) -> anyhow::Result<String> {
    let mut found = stored(work_dir)?;
    found.retain(|(id, _)| {
        id == requested || id.split_once('/').is_some_and(|it| it.1 == requested)
    });
    if requested.starts_with('/') && Path::new(requested).is_dir() {
        found.push((requested.to_owned(), requested.into()));
    }
    let [(id, directory)] = &found[..] else {
        return Err(CliError::NotFound(format!(
            "{requested:?} is not the id of one volume there, and owners are unknown without the cluster; see `allot volume list --work-dir {}`",
            work_dir.display()
        ))
        .into());
    };
    out.write_all(&super::label::of_volume(id)?)?;
    rescue_volume(work_dir, directory, &mut BufWriter::new(out))?;
    Ok(id.clone())
}
