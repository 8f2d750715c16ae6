//! The masters of each cluster that this process has reached.
//!
//! [`crate::leader::find`] records them and falls back on them, so one address is enough to survive
//! the loss of that master. The list is process-wide because the SDK's clients are made from plain
//! addresses. Entries are tied to a cluster id, because an address may be reused.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use allotment_files::internal::{FileMode, replace};
use allotment_proto::allot::GetLeaderResponse;

/// How many clusters are remembered, and how many aliases of each.
const REMEMBERED_MAX: usize = 32;
/// A placeholder id that matches any cluster. The masters' certificates prove their cluster
/// instead.
const ANY_CLUSTER: &str = "*";

/// The masters of one cluster, as `host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    cluster: String,
    masters: Vec<String>,
    /// Other addresses that led to the cluster: second names, and masters that were removed.
    aliases: Vec<String>,
}

impl Members {
    /// The current masters.
    pub fn masters(&self) -> &[String] {
        &self.masters
    }

    /// Whether these are the masters of the cluster with this id.
    pub fn is_cluster(&self, id: &str) -> bool {
        self.cluster == ANY_CLUSTER || self.cluster == id
    }

    /// Whether the master that sent this response belongs to the cluster.
    pub(crate) fn includes_responder(&self, answer: &GetLeaderResponse) -> bool {
        self.cluster == ANY_CLUSTER || answer.serves(&self.cluster)
    }

    fn addresses(&self) -> impl Iterator<Item = &String> {
        self.masters.iter().chain(&self.aliases)
    }
}

/// Clusters, the most recently changed first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct KnownClusters(Vec<Members>);

impl KnownClusters {
    fn by_address(&self, address: &str) -> Option<&Members> {
        let mut all = self.0.iter();
        all.find(|members| members.addresses().any(|known| known == address))
    }

    /// Records the masters of a cluster that was reached through `entries`.
    fn record(&mut self, cluster: &str, entries: &[&str], masters: &[String]) {
        let mut aliases: Vec<String> = entries.iter().map(|&entry| entry.to_owned()).collect();
        let is_same_cluster = |old: &mut Members| {
            let shares_address = || {
                old.addresses()
                    .any(|a| masters.contains(a) || entries.contains(&&**a))
            };
            if old.cluster == ANY_CLUSTER {
                shares_address()
            } else {
                old.cluster == cluster
            }
        };
        for old in self.0.extract_if(.., is_same_cluster) {
            aliases.extend(old.addresses().cloned());
        }
        aliases.retain(|alias| !masters.contains(alias));
        aliases.truncate(REMEMBERED_MAX);
        aliases.sort_unstable();
        aliases.dedup();
        let members = Members {
            cluster: cluster.to_owned(),
            masters: masters.to_vec(),
            aliases,
        };
        self.0.insert(0, members);
        self.0.truncate(REMEMBERED_MAX);
    }

    /// One line for each cluster: its id, its masters and its aliases. A cluster whose only master
    /// has always had one address needs no line.
    fn to_text(&self) -> String {
        let useful = |m: &&Members| m.cluster != ANY_CLUSTER && m.addresses().count() > 1;
        let line = |m: &Members| {
            [&*m.cluster, &m.masters.join(","), &m.aliases.join(",")].join(" ") + "\n"
        };
        let mut lines: Vec<String> = self.0.iter().filter(useful).map(line).collect();
        lines.dedup();
        lines.concat()
    }

    fn from_text(text: &str) -> Self {
        let list = |word: &str| word.split_terminator(',').map(str::to_owned).collect();
        let members = text.lines().filter_map(|line| {
            let mut words = line.split_whitespace();
            Some(Members {
                cluster: words.next()?.to_owned(),
                masters: list(words.next()?),
                aliases: words.next().map(list).unwrap_or_default(),
            })
        });
        Self(members.take(REMEMBERED_MAX).collect())
    }
}

#[derive(Debug)]
struct KnownMastersCache {
    clusters: KnownClusters,
    /// The file, and the text that it holds.
    stored: Option<(PathBuf, String)>,
}

fn lock_cache() -> MutexGuard<'static, KnownMastersCache> {
    static KNOWN: Mutex<KnownMastersCache> = Mutex::new(KnownMastersCache {
        clusters: KnownClusters(Vec::new()),
        stored: None,
    });
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// `host:port` of an address that may have a scheme.
pub(crate) fn strip_scheme(url: &str) -> &str {
    let url = url.trim().trim_end_matches('/');
    url.split_once("://").map_or(url, |(_, address)| address)
}

/// Loads the masters that earlier processes stored in `file`, and stores later changes there.
pub fn persist_in(file: &Path) {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let mut cache = lock_cache();
    cache.clusters.0.extend(KnownClusters::from_text(&text).0);
    cache.stored = Some((file.to_owned(), text));
}

/// Records that `entries` lead to the cluster whose credentials list `masters`.
pub fn link(entries: &[String], masters: &[String]) {
    let entries: Vec<&str> = entries.iter().map(|entry| strip_scheme(entry)).collect();
    if !masters.is_empty() {
        lock_cache().clusters.record(ANY_CLUSTER, &entries, masters);
    }
}

/// The masters of the cluster that `url` last led to.
pub fn of(url: &str) -> Option<Members> {
    lock_cache().clusters.by_address(strip_scheme(url)).cloned()
}

/// Records the response of a leader that was reached through `url`. If the masters have changed,
/// this blocks for one small write.
pub fn learn(url: &str, answer: &GetLeaderResponse) {
    if !answer.here || answer.masters.is_empty() {
        return;
    }
    let mut cache = lock_cache();
    let KnownMastersCache { clusters, stored } = &mut *cache;
    let is_current = |m: &Members| m.cluster == answer.cluster_id && m.masters == answer.masters;
    if clusters
        .by_address(strip_scheme(url))
        .is_some_and(is_current)
    {
        return;
    }
    clusters.record(&answer.cluster_id, &[strip_scheme(url)], &answer.masters);
    let text = clusters.to_text();
    if let Some((file, old)) = stored.as_mut().filter(|(_, old)| *old != text) {
        match store(file, &text) {
            Ok(()) => *old = text,
            Err(error) => {
                tracing::info!(file = %file.display(), %error, "cannot store the list of masters");
            }
        }
    }
}

fn store(file: &Path, text: &str) -> std::io::Result<()> {
    let directory = file.parent().unwrap_or_else(|| Path::new("."));
    std::fs::create_dir_all(directory)?;
    replace(file, text.as_bytes(), FileMode::Private)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split(',').map(str::to_owned).collect()
    }

    #[test]
    fn a_removed_master_still_leads_to_its_cluster_after_a_restart() {
        let mut clusters = KnownClusters::default();
        clusters.record("c", &["a:1"], &list("a:1"));
        assert_eq!(clusters.to_text(), "");
        clusters.record("c", &["a:1"], &list("a:1,b:1"));
        clusters.record("c", &["b:1"], &list("b:1,d:1"));
        let restarted = KnownClusters::from_text(&clusters.to_text());
        assert_eq!(restarted, clusters);
        assert_eq!(
            restarted.by_address("a:1").unwrap().masters,
            list("b:1,d:1")
        );
        assert_eq!(restarted.by_address("x:1"), None);
    }

    #[test]
    fn a_reused_address_belongs_to_the_cluster_that_answered_last() {
        let mut clusters = KnownClusters::default();
        clusters.record("old", &["a:1"], &list("a:1,b:1"));
        clusters.record("new", &["a:1"], &list("a:1"));
        assert_eq!(clusters.by_address("a:1").unwrap().cluster, "new");
        let old = clusters.by_address("b:1").unwrap();
        let answer = GetLeaderResponse {
            cluster_id: "new".to_owned(),
            ..GetLeaderResponse::default()
        };
        assert!(!old.includes_responder(&answer));
    }
}
