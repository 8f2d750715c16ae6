//! Checks the labels of `definitions::policies`, alone and against the rest of the app.

use allotment_types::Timestamp;

use super::options::label_path;
use crate::core::app::AppDefinition;
use crate::core::options::{self, LabelValueError};
use crate::core::response::ValidationProblems;
use crate::core::waiting::coupled_constraints;

pub(super) fn check(app: &AppDefinition, p: &mut ValidationProblems) {
    let errors: [Option<LabelValueError>; 10] = [
        app.check_adoptions().err(),
        app.restart_policy().err(),
        app.pacing(options::UPDATE_PREFIX).err(),
        app.pacing(options::ROLLBACK_PREFIX).err(),
        app.autoscale_policy().err(),
        app.restarts_ended_until().err(),
        app.schedule(Timestamp::ZERO).err(),
        one_of(app, options::ON_SECRET_CHANGE, "restart or keep"),
        one_of(app, options::ENDPOINT_MODE, "vip or dnsrr"),
        one_of(app, options::DATA, crate::core::data::DATA_VALUES),
    ];
    for error in errors.into_iter().flatten() {
        p.rule_error(label_path(&error.label), error.to_string());
    }
    for label in app
        .labels
        .keys()
        .filter(|label| options::is_misspelled(label))
    {
        p.rule_error(
            label_path(label),
            "is not a known label; see docs/reference/apps.md for their names",
        );
    }
    check_conflicts(app, p);
    check_needless(app, p);
}

fn one_of(app: &AppDefinition, label: &str, values: &'static str) -> Option<LabelValueError> {
    let is_valid = |text: &str| values.split(" or ").any(|value| value == text);
    app.label_value(label, values, |text| is_valid(text).then_some(()))
        .err()
}

fn check_conflicts(app: &AppDefinition, p: &mut ValidationProblems) {
    let mut reject = |is_wrong: bool, label: &str, message: &str| {
        if is_wrong {
            p.rule_error(label_path(label), message);
        }
    };
    let (is_global, is_step) = (app.is_global(), app.is_step());
    reject(
        is_global && app.has_claimed_volumes(),
        options::GLOBAL,
        "cannot be used with persistent or exclusive volumes; use a host path, which each agent has",
    );
    reject(
        is_global
            && coupled_constraints(app)
                .iter()
                .any(|it| it.max_per_value().is_none() || !it.field.ends_with("hostname")),
        options::GLOBAL,
        "cannot be used with constraints between instances; select agents with IS, LIKE or UNLIKE",
    );
    reject(
        (is_global || is_step) && matches!(app.canary_plan(), Ok(Some(_))),
        options::CANARY,
        "cannot be used for a step or a global app; remove it",
    );
    reject(
        app.pod.is_some() && matches!(app.restart_policy(), Ok(Some(_))),
        if is_step {
            options::STEP
        } else {
            options::RESTART
        },
        "cannot be used for a pod; use an app",
    );
    let starts_first =
        matches!(app.pacing(options::UPDATE_PREFIX), Ok(Some(it)) if it.starts_first);
    reject(
        app.is_labelled_exclusive() && (starts_first || matches!(app.canary_plan(), Ok(Some(_)))),
        options::DATA,
        "is exclusive, which rules out canaries and the order start-first; remove those, or use concurrent",
    );
    let Ok(Some(policy)) = app.autoscale_policy() else {
        return;
    };
    let label = options::AUTOSCALE_MAX;
    reject(
        is_global || is_step || matches!(app.restart_policy(), Ok(Some(_))),
        label,
        "cannot be used for a step, a global app or an app with a restart policy; remove one of them",
    );
    let is_single = app
        .labels
        .get("MARATHON_SINGLE_INSTANCE_APP")
        .is_some_and(|it| it == "true");
    reject(
        is_single
            || app
                .container
                .iter()
                .any(|it| it.exclusive_volumes().next().is_some()),
        label,
        "cannot be used for an app that allows only one instance; remove it",
    );
    reject(
        policy.cpu.or(policy.mem).or(policy.requests).is_none(),
        label,
        "needs a target; add ALLOT_AUTOSCALE_CPU, ALLOT_AUTOSCALE_MEM or ALLOT_AUTOSCALE_REQUESTS",
    );
    reject(
        policy.requests.is_some() && app.routed_port().is_none(),
        options::AUTOSCALE_REQUESTS,
        "counts requests through the ingress, and the app has no route; add a host",
    );
    reject(
        policy.mem.is_some() && app.mem.is_zero(),
        options::AUTOSCALE_MEM,
        "is a share of mem, which is 0; set mem",
    );
    reject(
        policy.cpu.or(policy.mem).is_some() && !app.executor.is_empty(),
        label,
        "cannot measure the tasks of a custom executor; scale on requests instead",
    );
}

/// Reports labels that would have no effect.
fn check_needless(app: &AppDefinition, p: &mut ValidationProblems) {
    let has = |label: &str| app.labels.contains_key(label);
    for (prefix, needed) in [
        (options::AUTOSCALE_PREFIX, options::AUTOSCALE_MAX),
        (options::SCHEDULE, options::SCHEDULE),
        (options::RESTART_WINDOW, options::RESTART_ATTEMPTS),
    ] {
        for label in app
            .labels
            .keys()
            .filter(|label| label.starts_with(prefix) && !has(needed))
        {
            p.rule_error(
                label_path(label),
                format!("needs the label {needed}; add that, or remove this one"),
            );
        }
    }
    let order = format!("{}ORDER", options::ROLLBACK_PREFIX);
    if app.is_labelled_exclusive() && app.labels.get(&order).is_some_and(|it| it == "start-first") {
        p.ignored(
            label_path(&order),
            "is ignored, because the app's data allows one writer",
        );
    }
    let reason = match (app.is_step(), app.has_claimed_volumes()) {
        (true, _) => "a step stops its earlier version and then runs",
        (_, true) => {
            "instances with persistent or exclusive volumes are replaced by upgradeStrategy"
        }
        _ => return,
    };
    let prefixes = [options::UPDATE_PREFIX, options::ROLLBACK_PREFIX];
    let is_needless = |label: &&String| {
        prefixes.iter().any(|prefix| label.starts_with(prefix))
            || (app.is_step()
                && [options::AUTO_ROLLBACK, options::ON_SECRET_CHANGE].contains(&label.as_str()))
    };
    for label in app.labels.keys().filter(is_needless) {
        p.ignored(label_path(label), format!("is ignored, because {reason}"));
    }
}
