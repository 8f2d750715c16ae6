//! Backups of etcd's keys at one revision, through its JSON gateway.
//!
//! A restore writes the keys again, so revisions keep growing and any etcd version can take them.
//! The file has one JSON value per line: a header, the keys, and a trailer with their number.

use std::io::{BufRead, Write};

use anyhow::bail;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Installation;
use super::etcd::Etcd;

const FORMAT: &str = "allot-kubernetes-backup-1";
/// The range of all keys of Kubernetes.
const RANGE: (&str, &str) = ("/registry/", "/registry0");
/// Below etcd's limits of 128 operations and 1.5 MiB for a transaction.
const BATCH_MAX: (usize, usize) = (100, 1 << 20);
/// Longer than the line of any key.
const LINE_LEN_MAX: u64 = 4 << 20;

/// A line of the file. Keys and values are in base64.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum EtcdBackupLine {
    Header {
        format: String,
        service_range: String,
    },
    Entry {
        key: String,
        value: String,
    },
    Trailer {
        keys: usize,
    },
}

fn write_line(out: &mut impl Write, line: &EtcdBackupLine) -> anyhow::Result<()> {
    serde_json::to_writer(&mut *out, line)?;
    Ok(out.write_all(b"\n")?)
}

/// Writes a backup, and returns the number of keys.
///
/// # Errors
/// etcd cannot be read, or `out` cannot be written.
pub async fn save(installation: &Installation, out: &mut impl Write) -> anyhow::Result<usize> {
    let mut etcd = Etcd::connect(installation).await?;
    let (format, service_range) = (
        FORMAT.to_owned(),
        installation.plane.service_range.to_string(),
    );
    write_line(
        out,
        &EtcdBackupLine::Header {
            format,
            service_range,
        },
    )?;
    let mut request = json!({ "key": STANDARD.encode(RANGE.0), "range_end": STANDARD.encode(RANGE.1), "limit": BATCH_MAX.0 });
    let mut keys = 0;
    loop {
        let page = match etcd.call("kv/range", &request).await {
            Ok(page) => page,
            // Its node may have failed. Every member has the same revisions.
            Err(_) => {
                etcd = Etcd::connect(installation).await?;
                etcd.call("kv/range", &request).await?
            }
        };
        if request["revision"].is_null() {
            request["revision"] = page["header"]["revision"].clone();
        }
        for entry in page["kvs"].as_array().into_iter().flatten() {
            let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
            request["key"] =
                json!(STANDARD.encode([STANDARD.decode(text("key"))?, vec![0]].concat()));
            // Keys with a lease, such as Events, would never expire after a restore.
            if entry["lease"].is_null() {
                write_line(
                    out,
                    &EtcdBackupLine::Entry {
                        key: text("key"),
                        value: text("value"),
                    },
                )?;
                keys += 1;
            }
        }
        if page["more"] != true {
            write_line(out, &EtcdBackupLine::Trailer { keys })?;
            return Ok(keys);
        }
    }
}

fn lines(mut file: impl BufRead) -> impl Iterator<Item = anyhow::Result<EtcdBackupLine>> {
    std::iter::from_fn(move || {
        let mut line = Vec::new();
        match std::io::Read::take(&mut file, LINE_LEN_MAX).read_until(b'\n', &mut line) {
            Ok(0) => None,
            Ok(_) => Some(serde_json::from_slice(&line).map_err(Into::into)),
            Err(error) => Some(Err(error.into())),
        }
    })
}

/// Checks that a file is a whole backup that fits the installation.
///
/// # Errors
/// It is not.
pub fn check(installation: &Installation, file: impl BufRead) -> anyhow::Result<()> {
    let mut lines = lines(file);
    match lines.next() {
        Some(Ok(EtcdBackupLine::Header {
            format,
            service_range,
        })) if format == FORMAT => {
            let installed_range = installation.plane.service_range.to_string();
            if service_range != installed_range {
                bail!(
                    "its Services are in {service_range}, and this cluster's in {installed_range}; create the cluster with --service-range {service_range}"
                );
            }
        }
        _ => bail!("it is not a file of `allot kubernetes backup`"),
    }
    for (at, line) in lines.by_ref().enumerate() {
        match line {
            Ok(EtcdBackupLine::Entry { key, value })
                if STANDARD.decode(&key).is_ok() && STANDARD.decode(&value).is_ok() => {}
            Ok(EtcdBackupLine::Trailer { keys }) if keys == at => return Ok(()),
            _ => bail!("line {} is damaged; use another backup", at + 2),
        }
    }
    bail!("it is truncated; use another backup")
}

/// Replaces etcd's keys with those of a checked backup. The API servers must be stopped.
///
/// # Errors
/// etcd or the file fails. The restore can be repeated.
pub async fn restore(installation: &Installation, file: impl BufRead) -> anyhow::Result<()> {
    let etcd = Etcd::connect(installation).await?;
    let all = json!({ "key": STANDARD.encode(RANGE.0), "range_end": STANDARD.encode(RANGE.1) });
    etcd.call("kv/deleterange", &all).await?;
    let (mut batch, mut len) = (Vec::new(), 0);
    for line in lines(file) {
        if let EtcdBackupLine::Entry { key, value } = line? {
            len += value.len();
            if batch.len() == BATCH_MAX.0 || len > BATCH_MAX.1 {
                etcd.call("kv/txn", &json!({ "success": std::mem::take(&mut batch) }))
                    .await?;
                len = value.len();
            }
            batch.push(json!({ "request_put": { "key": key, "value": value } }));
        }
    }
    etcd.call("kv/txn", &json!({ "success": batch }))
        .await
        .map(drop)
}

/// Whether etcd answers, and has a quorum.
pub async fn is_reachable(installation: &Installation) -> bool {
    Etcd::connect(installation).await.is_ok()
}
