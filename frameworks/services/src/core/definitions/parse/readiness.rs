//! `readinessChecks`: when a new instance counts in a deployment.

use super::SECONDS_MAX;
use crate::core::app::ReadinessCheck;
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

/// Parses the readiness checks of an app whose ports have these names.
pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    names: &[&str],
    p: &mut ValidationProblems,
) -> Vec<ReadinessCheck> {
    let declared = f.list("readinessChecks", p).into_iter().flatten();
    let mut checks = Vec::new();
    for (i, value) in declared.enumerate() {
        let Some(mut c) = JsonFieldReader::new(format!("/readinessChecks({i})"), value, p) else {
            continue;
        };
        if i > 0 {
            p.rule_error("/readinessChecks", "at most one readiness check is allowed");
        }
        let protocol = c.text("protocol", p).unwrap_or_else(|| "HTTP".to_owned());
        if !matches!(protocol.as_str(), "HTTP" | "HTTPS") {
            p.rule_error(c.field_path("protocol"), "must be HTTP or HTTPS");
        }
        let port_name = c.text("portName", p);
        let port_name = port_name.unwrap_or_else(|| "http-api".to_owned());
        if !names.contains(&port_name.as_str()) {
            let available = match names {
                [] => "it has no named ports".to_owned(),
                names => format!("its ports are {}", names.join(", ")),
            };
            p.rule_error(
                c.field_path("portName"),
                format!("the app has no port named {port_name:?}; {available}"),
            );
        }
        let path = super::checks::path(&mut c, p).unwrap_or_else(|| "/".to_owned());
        let interval_seconds = c
            .integer("intervalSeconds", (1, SECONDS_MAX), p)
            .unwrap_or(30);
        let timeout_seconds = c
            .integer("timeoutSeconds", (1, SECONDS_MAX), p)
            .unwrap_or(10);
        if timeout_seconds >= interval_seconds {
            p.rule_error(
                c.field_path("timeoutSeconds"),
                format!(
                    "must be less than intervalSeconds ({interval_seconds}), got {timeout_seconds}"
                ),
            );
        }
        let codes = c.list("httpStatusCodesForReady", p).map(|codes| {
            let code = |code: &serde_json::Value| {
                let code = code.as_u64().and_then(|code| u16::try_from(code).ok());
                code.filter(|code| (100..=999).contains(code))
            };
            codes.iter().map(code).collect::<Option<Vec<u16>>>()
        });
        if codes
            .as_ref()
            .is_some_and(|codes| codes.as_ref().is_none_or(Vec::is_empty))
        {
            p.rule_error(
                c.field_path("httpStatusCodesForReady"),
                "must be a list of status codes such as [200]",
            );
        }
        checks.push(ReadinessCheck {
            name: c
                .text("name", p)
                .unwrap_or_else(|| "readinessCheck".to_owned()),
            protocol,
            path,
            port_name,
            interval_seconds,
            timeout_seconds,
            http_status_codes_for_ready: codes.flatten().unwrap_or_else(|| vec![200]),
            preserve_last_response: c.flag("preserveLastResponse", p).unwrap_or(false),
        });
        c.finish(p);
    }
    checks
}
