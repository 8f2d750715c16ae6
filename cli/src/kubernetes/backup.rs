//! `allot kubernetes backup` and `restore`.

use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::path::Path;

use allotment_kubernetes::plane::backup;
use anyhow::Context as _;

use super::apps::{self, Apps};
use super::installation;
use crate::context::Context;
use crate::exit::usage;
use crate::output;

pub(super) async fn save(ctx: &Context, file: &Path) -> anyhow::Result<()> {
    let installation = installation(ctx).await?;
    let mut out = BufWriter::new(crate::files::temporary_beside(file)?);
    let n_keys = backup::save(&installation, &mut out).await?;
    let finish = || {
        let written = out
            .into_inner()
            .map_err(std::io::IntoInnerError::into_error)?;
        written.as_file().sync_all()?;
        anyhow::Ok(written.persist(file)?)
    };
    finish().with_context(|| format!("cannot write {}", file.display()))?;
    output::line(&format!(
        "saved {n_keys} objects to {}; the data in volumes is not included, so save it with `allot volume export`",
        file.display()
    ))
}

pub(super) async fn restore(ctx: &Context, file: &Path) -> anyhow::Result<()> {
    let installation = installation(ctx).await?;
    let unusable =
        |error: anyhow::Error| usage(format!("cannot restore {}: {error}", file.display()));
    let open = || {
        File::open(file)
            .map(BufReader::new)
            .map_err(|error| unusable(error.into()))
    };
    backup::check(&installation, open()?).map_err(unusable)?;
    let (apps, names) = (Apps::find(ctx).await?, apps::names());
    let (etcd, others) = names.split_at(1);
    apps.scale(others, 0).await?;
    apps.scale(etcd, 1).await?;
    let silent = "etcd does not respond; see `allot app logs /kubernetes/etcd`";
    apps::wait(apps::TIMEOUT, async || {
        Ok((!backup::is_reachable(&installation).await).then(|| silent.to_owned()))
    })
    .await?;
    let restored = backup::restore(&installation, open()?).await;
    restored.context(
        "the restore is incomplete and the API server is stopped; run this command again",
    )?;
    apps.scale(others, 1).await?;
    apps.await_ready(&installation, apps::TIMEOUT).await?;
    output::line(&format!("restored {}", file.display()))
}
