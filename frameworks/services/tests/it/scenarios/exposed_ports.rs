//! An instance whose port only its agent can reach is ready once that has seen it listen.

use allotment_types::TaskId;

use crate::common::ServicesScenario;
use crate::scenarios::serving;

const BACKEND: &str = r#"{"id":"/api","cmd":"old","cpus":0.1,"labels":{"ALLOT_EXPOSE":"8080"},
    "networks":[{"mode":"container/bridge"}],"container":{"type":"MESOS","portMappings":[]}}"#;

fn listens(w: &mut ServicesScenario, task: &TaskId) {
    w.report_health(task, true, "");
}

/// Starts an update, and returns the old task.
fn update(w: &mut ServicesScenario) -> TaskId {
    let old = w.running().remove(0);
    assert_eq!(w.ask("PUT", "/v2/apps/api", r#"{"cmd":"new"}"#).status, 200);
    old
}

#[test]
fn an_update_waits_for_the_port_on_which_the_old_instance_listens() {
    let mut w = serving(BACKEND);
    let first = w.running().remove(0);
    listens(&mut w, &first);
    let old = update(&mut w);
    w.run_for(60);
    w.restart();
    w.run_for(60);
    assert_eq!((w.running().len(), w.deployments()), (2, 1));
    let lines = w.why("/api")["lines"].to_string();
    assert!(lines.contains("does not listen on port 8080"), "{lines}");
    let new = w.running().into_iter().find(|task| *task != old).unwrap();
    assert_eq!(std::mem::take(&mut w.readiness), [(new.clone(), false)]);
    listens(&mut w, &new);
    w.run_for(10);
    assert_eq!(w.readiness[0], (new.clone(), true));
    assert_eq!((w.running(), w.deployments()), (vec![new], 0));
}

#[test]
fn a_port_on_which_nothing_ever_listened_only_delays_an_update() {
    let mut w = serving(BACKEND);
    let old = update(&mut w);
    w.run_for(30);
    assert_eq!(w.deployments(), 0);
    assert!(!w.running().contains(&old));
}
