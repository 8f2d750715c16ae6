//! The Usage screen and a task's plots in a browser.

use serde_json::json;

use super::WebUiTestCluster;
use super::user::BrowserUser;
use crate::common::curl;

#[test]
#[ignore = "needs Chromium and curl"]
fn a_running_task_is_plotted_and_appears_in_the_usage_report() {
    let local = WebUiTestCluster::start(&[]);
    local.add(&json!({ "id": "/web", "cmd": "sleep 1000", "cpus": 2, "mem": 2048 }));
    let task = local.running();
    let mut user = BrowserUser::at(&local.master);
    user.sees("2 allocated");
    user.goes_to(&format!("task?id={task}"))
        .sees("Memory over time")
        .turns_to_a_phone();
    user.chooses("Sharing")
        .chooses("Usage")
        .sees("Core hours allocated")
        .sees("Total")
        .takes_a_picture("usage", "light");
    user.chooses("services").sees("Clear");
    user.goes_to("usage?first=2020-01-01&last=2020-01-31")
        .sees("to 2020-02-01 00:00 UTC")
        .sees("No matching usage");
    user.goes_to("usage?first=soon")
        .sees("Invalid date")
        .leaves();
    let (status, csv) = curl(&[&format!(
        "{}/ui/api/accounting.csv?by=framework",
        local.master
    )]);
    assert!(status == 200 && csv.contains(r#"Z,"services",1,"#), "{csv}");
}
