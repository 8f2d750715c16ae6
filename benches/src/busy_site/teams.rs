//! The site's teams: their quotas, jobs and apps.

use std::fmt::Write as _;

use serde_json::{Value, json};

const TEAMS: usize = 100;
/// The cores of each team's kinds of job, in the order of submission. Each team starts at another
/// place in this list.
pub(super) const MIXED_WIDTHS: JobWidths = [1, 2, 1, 4, 1, 2, 1, 4, 2, 1];

pub(super) type JobWidths = [usize; 10];

/// The teams of a cluster. Each is a role with a quota, an accounting group and a group of apps.
#[derive(Debug, Clone, Copy)]
pub(super) struct Teams {
    pub(super) len: usize,
    /// The cluster's cores, divided equally.
    share: usize,
}

impl Teams {
    pub(super) fn new(shrink: usize, n_cores: usize) -> Self {
        let len = (TEAMS / shrink).max(2);
        Self {
            len,
            share: n_cores / len,
        }
    }

    pub(super) fn name(team: usize) -> String {
        format!("team{team}")
    }

    pub(super) fn number(role: &str) -> Option<usize> {
        role.strip_prefix("team")?.parse().ok()
    }

    /// Each team is guaranteed half of an equal share.
    pub(super) const fn guarantee(self) -> usize {
        self.share / 2
    }

    /// A team's limit in cores. With `some_bind`, every tenth is below an equal share.
    pub(super) const fn limit(self, team: usize, some_bind: bool) -> usize {
        if some_bind && team % 10 == 1 {
            self.share * 3 / 4
        } else {
            self.share * 3 / 2
        }
    }

    pub(super) const fn n_shapes(self) -> usize {
        self.len * MIXED_WIDTHS.len()
    }

    /// A submit file with one cluster of `count` jobs for each shape. No two shapes request the same
    /// memory.
    pub(super) fn submit_file(self, widths: JobWidths, count: usize) -> String {
        let mut text = String::new();
        for shape in 0..self.n_shapes() {
            let team = shape / widths.len();
            let (cores, memory) = (widths[(team + shape) % widths.len()], 512 + shape);
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "executable = /bin/sleep\ntransfer_executable = false\narguments = 600\n\
                 accounting_group = {}\nrequest_cpus = {cores}\nrequest_memory = {memory}\n\
                 queue {count}",
                Self::name(team)
            );
        }
        text
    }

    pub(super) fn app_id(self, app: usize) -> String {
        format!("/{}/app{app}", Self::name(app % self.len))
    }

    /// The DNS name of an app's instances.
    pub(super) fn tasks_name(self, app: usize) -> String {
        format!(
            "tasks.app{app}.{}.services.allot",
            Self::name(app % self.len)
        )
    }

    /// An app of one instance. Its port gives it a virtual IP. An update starts the new instance before it stops
    /// the old one, so it needs room on the full cluster.
    pub(super) fn app(self, app: usize, release: usize) -> Value {
        json!({
            "id": self.app_id(app),
            "role": Self::name(app % self.len),
            "cmd": format!("serve --release {release}"),
            "cpus": 1,
            "mem": 256,
            "instances": 1,
            "portDefinitions": [{ "port": 0 }],
            "healthChecks": [{ "protocol": "MESOS_HTTP", "path": "/", "portIndex": 0 }],
            "upgradeStrategy": { "minimumHealthCapacity": 1, "maximumOverCapacity": 1 },
        })
    }
}
