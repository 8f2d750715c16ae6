//! The tables of `allot pool list` and `allot pool show`.

use std::time::Duration;

use allotment_pools::core::PoolMachinePhase;
use allotment_pools::core::view::{DemandView, MachineView, PoolEvent, PoolView};

use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};

fn state(pool: &PoolView) -> TableCell {
    let tone = match pool.state.as_str() {
        "failing" => CellTone::Bad,
        "growing" | "removing" => CellTone::Busy,
        "idle" => CellTone::Dim,
        _ => CellTone::Good,
    };
    TableCell::new(pool.state.as_str(), tone)
}

impl TableRow for PoolView {
    const COLUMNS: &'static [&'static str] = &[
        "NAME",
        "PROVIDER",
        "STATE",
        ">AGENTS",
        ">STARTING",
        ">STOPPING",
        ">MIN",
        ">MAX",
        "RESOURCES",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let count = |phases: &[PoolMachinePhase]| self.count(phases).to_string().into();
        vec![
            self.name.as_str().into(),
            self.spec.provider.as_str().into(),
            state(self),
            count(&[PoolMachinePhase::Running, PoolMachinePhase::Retiring]),
            count(&[
                PoolMachinePhase::Requested,
                PoolMachinePhase::Queued,
                PoolMachinePhase::Booting,
            ]),
            count(&[PoolMachinePhase::Stopping]),
            self.spec.min.to_string().into(),
            self.spec.max.to_string().into(),
            self.spec.resources.as_str().into(),
        ]
    }
}

impl TableRow for MachineView {
    const COLUMNS: &'static [&'static str] = &["MACHINE", "ID", "STATE", "SINCE", "HOST", "REASON"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.name.as_str().into(),
            self.id.as_deref().unwrap_or("-").into(),
            self.state.as_str().into(),
            output::age(self.since).into(),
            self.hostname.as_deref().unwrap_or("-").into(),
            self.reason.as_str().into(),
        ]
    }
}

impl TableRow for DemandView {
    const COLUMNS: &'static [&'static str] = &["FRAMEWORK", "ROLE", "WAITING", "DECISION"];

    fn cells(&self) -> Vec<TableCell> {
        let texts = [&self.framework, &self.role, &self.needs, &self.decision];
        texts.map(|text| text.as_str().into()).to_vec()
    }
}

impl TableRow for PoolEvent {
    const COLUMNS: &'static [&'static str] = &["TIME", "ACTION"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            output::format_unix_time(self.time).into(),
            self.text.as_str().into(),
        ]
    }
}

pub(super) fn show(format: OutputFormat, pool: &PoolView) -> anyhow::Result<()> {
    let spec = &pool.spec;
    let time = |secs| output::duration(Duration::from_secs(secs));
    let options = spec
        .options
        .iter()
        .map(|(key, value)| format!("{key}={value}"));
    let texts = [
        ("status", pool.summary.clone()),
        (
            "next attempt",
            pool.retry_at
                .map(output::format_unix_time)
                .unwrap_or_default(),
        ),
        ("provider", spec.provider.clone()),
        ("options", options.collect::<Vec<_>>().join(" ")),
        ("resources", spec.resources.clone()),
        ("attributes", spec.attributes.clone()),
        ("domain", spec.domain.clone().unwrap_or_default()),
        ("roles", spec.roles.join(", ")),
        (
            "size",
            format!(
                "{} to {} agents, at most {} queued",
                spec.min, spec.max, spec.max_queued
            ),
        ),
        ("idle time", time(spec.idle_secs)),
        ("lifetime", spec.lifetime_secs.map(time).unwrap_or_default()),
        ("priority", spec.priority.to_string()),
        (
            "overflow",
            if spec.overflow { "yes" } else { "" }.to_owned(),
        ),
        ("agent flags", spec.agent_flags.join(" ")),
    ];
    let mut fields = vec![("name", pool.name.as_str().into()), ("state", state(pool))];
    let non_empty = texts.into_iter().filter(|(_, text)| !text.is_empty());
    fields.extend(non_empty.map(|(name, text)| (name, text.into())));
    output::one(format, pool, &fields)?;
    if format == OutputFormat::Table {
        section(&pool.machines)?;
        section(&pool.demand)?;
        section(&pool.events)?;
    }
    Ok(())
}

fn section<R: TableRow>(rows: &[R]) -> anyhow::Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::rows(OutputFormat::Table, rows)
}
