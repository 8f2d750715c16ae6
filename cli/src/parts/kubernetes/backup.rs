//! `allot kubernetes backup` and `restore`.

use std::io::BufWriter;
use std::path::Path;

use allotment_kubernetes::installer::{self, installation};
use allotment_kubernetes::plane::backup;
use anyhow::Context as _;
use serde_json::json;

use crate::context::CliContext;
use crate::output;

pub(super) async fn save(ctx: &CliContext, file: &Path) -> anyhow::Result<()> {
    let installation = installation(ctx).await?;
    let mut out = BufWriter::new(crate::files::private_draft(file)?);
    let n_keys = backup::save(&installation, &mut out).await?;
    let finish = || {
        let written = out
            .into_inner()
            .map_err(std::io::IntoInnerError::into_error)?;
        written.commit()
    };
    finish().with_context(|| format!("cannot write {}", file.display()))?;
    let result = json!({ "file": file.to_string_lossy(), "objects": n_keys });
    output::done(
        ctx.output,
        result,
        &format!(
            "saved {n_keys} objects to {}; the data in volumes is not included, so save it with `allot volume export`",
            file.display()
        ),
    )
}

pub(super) async fn restore(ctx: &CliContext, file: &Path) -> anyhow::Result<()> {
    installer::restore(ctx, file).await?;
    output::done(
        ctx.output,
        json!({ "file": file.to_string_lossy() }),
        &format!("restored {}", file.display()),
    )
}
