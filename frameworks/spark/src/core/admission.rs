//! A driver in cluster mode starts only together with room for one executor. Otherwise drivers
//! could fill the cluster and wait for each other's resources for ever.

use std::collections::BTreeMap;

use super::SparkCore;
use super::manifest::quantity;
use super::pod::{SparkPod, SparkPodShape};

/// Spark's defaults.
const MEMORY_MIB: u64 = 1024;
const OVERHEAD_MIN_MIB: u64 = 384;
const OVERHEAD_THOUSANDTHS: u64 = 100;

impl SparkCore {
    /// The executor that a waiting driver will ask for; `None` when it runs without executors.
    pub(super) fn first_executor(&self, driver: &SparkPod) -> Option<SparkPodShape> {
        let mut maps = driver
            .program
            .as_ref()?
            .mounts
            .values()
            .filter_map(|name| self.map_of(driver, name));
        executor_shape(
            maps.find_map(|map| map.files.get("spark.properties"))
                .map_or("", String::as_str),
        )
    }
}

/// Follows "Running Spark on Kubernetes" and "Spark Configuration". Spark itself rejects invalid
/// values, so those count as absent.
fn executor_shape(properties: &str) -> Option<SparkPodShape> {
    let settings: BTreeMap<&str, &str> = properties
        .lines()
        .filter_map(|line| line.strip_prefix("spark.")?.split_once('='))
        .collect();
    let get = |name: &str| settings.get(name).map(|value| value.trim());
    if get("kubernetes.driver.master").is_some_and(|master| master.starts_with("local")) {
        return None;
    }
    let mib = |name: &str| size_mib(get(name)?, "m");
    let thousandths = |names: [&str; 2]| {
        names
            .into_iter()
            .find_map(|name| quantity(get(name)?, 1e-3))
    };
    let heap = mib("executor.memory").unwrap_or(MEMORY_MIB);
    let factor = thousandths([
        "executor.memoryOverheadFactor",
        "kubernetes.memoryOverheadFactor",
    ])
    .unwrap_or(OVERHEAD_THOUSANDTHS);
    let overhead = mib("executor.memoryOverhead").unwrap_or_else(|| {
        (heap * factor / 1000).max(mib("executor.minMemoryOverhead").unwrap_or(OVERHEAD_MIN_MIB))
    });
    let python = mib("executor.pyspark.memory")
        .filter(|_| get("kubernetes.resource.type") == Some("python"));
    let off_heap = get("memory.offHeap.size")
        .filter(|_| get("memory.offHeap.enabled") == Some("true"))
        .and_then(|size| size_mib(size, ""));
    Some(SparkPodShape {
        milli_cpus: thousandths(["kubernetes.executor.request.cores", "executor.cores"])
            .unwrap_or(1000),
        mem_mib: heap + overhead + python.unwrap_or(0) + off_heap.unwrap_or(0),
        n_ports: 0,
        is_relayed: ["", "executor."]
            .iter()
            .any(|of| get(&format!("kubernetes.{of}node.selector.allot.relay")) == Some("true")),
    })
}

/// A JVM size such as `512m` or `2gb`; a bare number is in `default_unit`.
fn size_mib(text: &str, default_unit: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = if number == text {
        default_unit
    } else {
        &text[number.len()..]
    };
    let unit = unit.trim_end_matches(['b', 'B']).to_ascii_uppercase();
    let binary = if unit.is_empty() { "" } else { "i" };
    quantity(&format!("{number}{unit}{binary}"), 1_048_576.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_executor_follows_from_the_drivers_settings() {
        for (properties, expected) in [
            ("", Some((1000, 1408))),
            (
                "spark.executor.cores=4\nspark.executor.memory=8g",
                Some((4000, 9011)),
            ),
            (
                "spark.kubernetes.memoryOverheadFactor=0.4",
                Some((1000, 1433)),
            ),
            (
                "spark.kubernetes.executor.request.cores=500m\r\nspark.executor.memory=512MB\r\nspark.executor.memoryOverhead=100",
                Some((500, 612)),
            ),
            ("spark.kubernetes.driver.master=local[2]", None),
        ] {
            assert_eq!(
                executor_shape(properties).map(|shape| (shape.milli_cpus, shape.mem_mib)),
                expected,
                "{properties}"
            );
        }
    }
}
