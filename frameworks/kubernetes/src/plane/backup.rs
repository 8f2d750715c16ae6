//! Backups of etcd's keys at one revision, through its JSON gateway.
//!
//! A restore writes the keys again, so revisions keep growing and any etcd version can take them.
//! The file has one JSON value per line: a header, the keys, and a trailer with their number.

use std::io::{BufRead, Write};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Installation;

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

struct Etcd(kube::Client);

impl Etcd {
    async fn connect(installation: &Installation) -> anyhow::Result<Self> {
        let Installation { plane, keys } = installation;
        let url = format!("https://{}:{}", plane.host, plane.etcd_port());
        let kubeconfig = keys
            .internal
            .issue("backup", None, &[])?
            .kubeconfig(&url, &keys.internal);
        Ok(Self(super::client(&kubeconfig.to_string()).await?))
    }

    async fn call(&self, method: &str, body: &Value) -> anyhow::Result<Value> {
        let request =
            http::Request::post(format!("/v3/kv/{method}")).body(body.to_string().into_bytes())?;
        let response = self.0.request_text(request).await;
        let response =
            response.context("cannot reach etcd; see `allot app show /kubernetes/etcd`")?;
        Ok(serde_json::from_str(&response)?)
    }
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
    let etcd = Etcd::connect(installation).await?;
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
        let page = etcd.call("range", &request).await?;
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

/// Replaces etcd's keys with those of a checked backup. The API server must be stopped.
///
/// # Errors
/// etcd or the file fails. The restore can be repeated.
pub async fn restore(installation: &Installation, file: impl BufRead) -> anyhow::Result<()> {
    let etcd = Etcd::connect(installation).await?;
    let all = json!({ "key": STANDARD.encode(RANGE.0), "range_end": STANDARD.encode(RANGE.1) });
    etcd.call("deleterange", &all).await?;
    let (mut batch, mut len) = (Vec::new(), 0);
    for line in lines(file) {
        if let EtcdBackupLine::Entry { key, value } = line? {
            len += value.len();
            if batch.len() == BATCH_MAX.0 || len > BATCH_MAX.1 {
                etcd.call("txn", &json!({ "success": std::mem::take(&mut batch) }))
                    .await?;
                len = value.len();
            }
            batch.push(json!({ "request_put": { "key": key, "value": value } }));
        }
    }
    etcd.call("txn", &json!({ "success": batch }))
        .await
        .map(drop)
}

/// Whether etcd answers.
pub async fn is_reachable(installation: &Installation) -> bool {
    let ask = async {
        Etcd::connect(installation)
            .await?
            .call("range", &json!({ "key": "AA==" }))
            .await
    };
    ask.await.is_ok()
}
