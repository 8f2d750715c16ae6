//! The tree of app groups, with the sums of the apps below each.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// Each group followed by its members, from the rows of apps. A group has its `apps`, and the
/// `state` of one that is not well. `cpus` and `mem` are those of all instances.
pub(crate) fn tree(apps: &[&Value]) -> Vec<Value> {
    let mut rows: BTreeMap<(Vec<&str>, bool), Value> = BTreeMap::new();
    for app in apps {
        let path = Vec::from_iter(app["id"].as_str().unwrap_or_default().split('/').skip(1));
        let number = |row: &Value, key: &str| row[key].as_f64().unwrap_or_default();
        let instances = number(app, "instances");
        let amounts = [
            ("apps", 1.0),
            ("running", number(app, "running")),
            ("instances", instances),
            ("cpus", number(app, "cpus") * instances),
            ("mem", number(app, "mem") * instances),
        ];
        for depth in 1..=path.len() {
            let is_group = depth < path.len();
            let row = rows.entry((path[..depth].to_vec(), is_group)).or_insert_with(|| {
                let id = format!("/{}", path[..depth].join("/"));
                json!({ "id": id, "depth": depth - 1, "is_group": is_group, "state": app["state"] })
            });
            for (key, amount) in amounts {
                row[key] = json!(number(row, key) + amount);
            }
            if severity(&app["state"]) > severity(&row["state"]) {
                row["state"] = app["state"].clone();
            }
        }
    }
    rows.into_values().collect()
}

fn severity(state: &Value) -> u8 {
    match state.as_str() {
        Some("suspended" | "completed" | "scheduled") => 0,
        Some("running") => 1,
        Some("deploying" | "waiting") => 2,
        _ => 3,
    }
}
