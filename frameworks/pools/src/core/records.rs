//! The keys in the masters' store: `id`, `pool/NAME` and `machine/POOL/NUMBER`, with JSON values.

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::runtime::Entries;
use anyhow::Context as _;

use super::PoolsCore;
use super::machine::{MachineRecord, PoolMachine, PoolMachinePhase};
use super::pool::AgentPool;
use super::provider::CALL_TIMEOUT;

pub(super) const ID: &str = "id";

pub(super) fn pool_key(pool: &str) -> String {
    format!("pool/{pool}")
}

pub(super) fn machine_key(pool: &str, number: u64) -> String {
    format!("machine/{pool}/{number}")
}

impl PoolsCore {
    pub(super) fn restore(&mut self, now: Timestamp, mut stored: Entries) -> anyhow::Result<()> {
        stored.sort_by_key(|(key, _)| !key.starts_with("pool/"));
        for (key, value) in stored {
            let restored = self.restore_entry(now, &key, &value);
            restored.with_context(|| format!("cannot read the stored key {key:?} of the pools"))?;
        }
        Ok(())
    }

    fn restore_entry(&mut self, now: Timestamp, key: &str, value: &[u8]) -> anyhow::Result<()> {
        match key.split('/').collect::<Vec<_>>()[..] {
            [ID] => self.id = Some(std::str::from_utf8(value)?.parse()?),
            ["pool", name] => {
                let pool = AgentPool {
                    name: name.to_owned(),
                    record: serde_json::from_slice(value)?,
                    ..AgentPool::default()
                };
                self.pools.insert(name.to_owned(), pool);
            }
            ["machine", pool, number] => {
                let record: MachineRecord = serde_json::from_slice(value)?;
                // The previous controller's `start` may still be running.
                let unsettled = Timestamp::from_millis(record.since_ms) + CALL_TIMEOUT;
                let machine = PoolMachine {
                    settled_at: if record.id.is_none() { unsettled } else { now },
                    is_proven: record.phase >= PoolMachinePhase::Running,
                    record,
                    ..PoolMachine::default()
                };
                let pool = self.pools.get_mut(pool).context("its pool is missing")?;
                pool.machines.insert(number.parse()?, machine);
            }
            _ => anyhow::bail!("it is unknown; run the version of Allotment that wrote it"),
        }
        Ok(())
    }

    /// Adds the records that this step changed.
    pub(super) fn persist_changes(&mut self) {
        for pool in self.pools.values_mut() {
            if std::mem::take(&mut pool.is_dirty) {
                let value = serde_json::to_vec(&pool.record).ok();
                self.out.persist.push((pool_key(&pool.name), value));
            }
            for (number, machine) in &mut pool.machines {
                if std::mem::take(&mut machine.is_dirty) {
                    let value = serde_json::to_vec(&machine.record).ok();
                    self.out
                        .persist
                        .push((machine_key(&pool.name, *number), value));
                }
            }
        }
    }
}
