//! Lines as OTLP's JSON and as syslog messages.

use serde_json::{Value, json};

use super::backlog::LogLines;

/// The facility `user`, with the severities `informational` and `error`, as in Docker.
const PRIORITY_STDOUT: u8 = 14;
const PRIORITY_STDERR: u8 = 11;
/// Structured data needs an enterprise number. This is the one that RFC 5612 leaves to everybody.
const DATA_ID: &str = "allot@32473";

fn labels(lines: &LogLines) -> [(&'static str, &str); 5] {
    let source = &lines.source;
    [
        ("team", source.role.split('/').next().unwrap_or_default()),
        ("role", &source.role),
        ("framework", &source.framework),
        ("app", &source.app),
        ("task", &source.task),
    ]
}

/// The body of an `ExportLogsServiceRequest`.
pub(super) fn otlp(hostname: &str, batch: &[LogLines]) -> Vec<u8> {
    let attribute = |key: &str, text: &str| json!({ "key": key, "value": { "stringValue": text } });
    let resource = |lines: &LogLines| {
        let own = labels(lines).map(|(name, text)| attribute(&format!("allot.{name}"), text));
        let standard = [
            attribute("service.name", &lines.source.app),
            attribute("service.instance.id", &lines.source.task),
            attribute("host.name", hostname),
            attribute("log.iostream", &lines.stream),
        ];
        let records = lines.lines.iter().map(|(nanos, text)| {
            json!({ "timeUnixNano": nanos.to_string(), "body": { "stringValue": text } })
        });
        json!({
            "resource": { "attributes": standard.into_iter().chain(own).collect::<Value>() },
            "scopeLogs": [{ "scope": { "name": "allot" }, "logRecords": records.collect::<Value>() }],
        })
    };
    let resources: Value = batch.iter().map(resource).collect();
    json!({ "resourceLogs": resources })
        .to_string()
        .into_bytes()
}

/// A field of a syslog header: printable ASCII without spaces.
fn header_field(text: &str, len_max: usize) -> String {
    let printable = |c: char| if c.is_ascii_graphic() { c } else { '_' };
    let field: String = text.chars().map(printable).take(len_max).collect();
    if field.is_empty() {
        "-".to_owned()
    } else {
        field
    }
}

/// One message of RFC 5424 for each line.
pub(super) fn syslog(hostname: &str, lines: &LogLines) -> impl Iterator<Item = String> {
    let priority = match lines.stream.as_str() {
        "stderr" => PRIORITY_STDERR,
        _ => PRIORITY_STDOUT,
    };
    let parameters = labels(lines).map(|(name, text)| {
        let text = text.replace(char::is_control, " ").replace('\\', "\\\\");
        format!(
            "{name}=\"{}\"",
            text.replace('"', "\\\"").replace(']', "\\]")
        )
    });
    // Servers put the name into file names.
    let app = lines.source.app.trim_start_matches('/').replace('/', "_");
    let (host, app) = (header_field(hostname, 255), header_field(&app, 48));
    let rest = format!(
        "{host} {app} - {} [{DATA_ID} {}]",
        lines.stream,
        parameters.join(" ")
    );
    lines.lines.iter().map(move |(nanos, text)| {
        let time = jiff::Timestamp::from_nanosecond((*nanos).into()).unwrap_or_default();
        format!("<{priority}>1 {time:.6} {rest} {text}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::core::LogSource;

    #[test]
    fn names_cannot_leave_their_syslog_fields() {
        let source = LogSource {
            sandbox: String::new(),
            role: "eng/web".into(),
            framework: "f".into(),
            app: "/a b/\"]\n".into(),
            task: "t".into(),
        };
        let (stream, lines) = ("stderr".into(), vec![(1_500_000_000, "hi".into())]);
        assert_eq!(
            syslog(
                "h",
                &LogLines {
                    source,
                    stream,
                    lines
                }
            )
            .collect::<Vec<_>>(),
            [
                r#"<11>1 1970-01-01T00:00:01.500000Z h a_b_"]_ - stderr [allot@32473 team="eng" role="eng/web" framework="f" app="/a b/\"\] " task="t"] hi"#
            ]
        );
    }
}
