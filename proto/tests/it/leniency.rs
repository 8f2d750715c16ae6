//! The inputs that the JSON reader accepts beyond the writer's own output, and those that it
//! rejects.

use std::fmt::Debug;

use allotment_proto::json::{self, BodyError};
use allotment_proto::{executor, mesos, scheduler};
use prost::{Message, Name};

use mesos::health_check::HttpCheckInfo;
use mesos::quota::QuotaConfig;
use mesos::value::{Range, Scalar};

fn read<M: Message + Name + Default>(body: &str) -> M {
    json::decode(body.as_bytes()).expect(body)
}

fn error<M: Message + Name + Default + Debug>(body: &str) -> BodyError {
    json::decode::<M>(body.as_bytes()).expect_err(body)
}

/// The field that is rejected for its value.
fn rejected<M: Message + Name + Default + Debug>(body: &str) -> String {
    match error::<M>(body) {
        BodyError::Field { field, .. } => field,
        other => panic!("{body}: {other}"),
    }
}

fn written<M: Message + Name>(message: &M) -> String {
    String::from_utf8(json::encode(message)).expect("ASCII")
}

#[test]
fn unknown_fields_are_ignored() {
    let body = r#"{"a": {"b": [1, -2, 0.5, "c", true, null, {}]}, "value": "t", "Value": 1}"#;
    assert_eq!(read::<mesos::TaskId>(body).value, "t");
    let filters: mesos::Filters = read(r#"{"refuseSeconds": 1}"#);
    assert_eq!(filters.refuse_seconds, None);
    // A varint, eight bytes, a string and four bytes, as fields 2 to 5.
    let wire = b"\x10\x01\x19abcdefgh\x22\x01x\x2dabcd\x0a\x01t";
    let id: mesos::TaskId = json::decode_protobuf(wire).unwrap();
    assert_eq!(id.value, "t");
}

#[test]
fn null_means_unset() {
    let call: scheduler::Call = read(r#"{"type": null, "decline": null}"#);
    assert_eq!(call, scheduler::Call::default());
    let filters: mesos::Filters = read(r#"{"refuse_seconds": null}"#);
    assert_eq!(filters.refuse_seconds, None);
    let revive: scheduler::call::Revive = read(r#"{"roles": ["a", null]}"#);
    assert_eq!(revive.roles, ["a"]);
    let quota: QuotaConfig = read(r#"{"role": "r", "limits": {"cpus": null}}"#);
    assert!(quota.limits.is_empty());
    let missing = BodyError::Missing("value".to_owned());
    assert_eq!(error::<mesos::TaskId>(r#"{"value": null}"#), missing);
}

#[test]
fn a_byte_order_mark_white_space_and_escaped_names_are_accepted() {
    let body = "\u{feff}\r\n{\t\"v\\u0061lue\" : \"\u{e9}\\ud83d\\ude00\\/\" }\n";
    assert_eq!(read::<mesos::TaskId>(body).value, "\u{e9}\u{1f600}/");
}

#[test]
fn a_single_value_is_a_list_of_one() {
    let revive: scheduler::call::Revive = read(r#"{"roles": "web"}"#);
    assert_eq!(revive.roles, ["web"]);
    let decline: scheduler::call::Decline = read(r#"{"offer_ids": {"value": "o"}}"#);
    assert_eq!(decline.offer_ids.len(), 1);
    let check: HttpCheckInfo = read(r#"{"port": 80, "statuses": 200}"#);
    assert_eq!(check.statuses, [200]);
}

#[test]
fn a_map_may_be_a_list_of_entries() {
    let object = r#"{"role": "r", "limits": {"cpus": {"value": 2}, "": {"value": 0}}}"#;
    let list = r#"{"role": "r", "limits": [
        {"key": "cpus", "value": {"value": 2}}, {"key": "", "value": {"value": 0}}]}"#;
    assert_eq!(read::<QuotaConfig>(list), read(object));
    assert_eq!(
        written(&read::<QuotaConfig>(list)),
        r#"{"role":"r","limits":{"":{"value":0.0},"cpus":{"value":2.0}}}"#
    );
}

#[test]
fn an_integer_may_be_a_string_or_a_whole_float() {
    for (text, expected) in [
        (r#""-9223372036854775808""#, i64::MIN),
        (r#""9007199254740993""#, (1 << 53) + 1),
        ("5.0", 5),
        (r#""5.0""#, 5),
        ("-0", 0),
        ("1.8e18", 1_800_000_000_000_000_000),
    ] {
        let time: mesos::TimeInfo = read(&format!(r#"{{"nanoseconds": {text}}}"#));
        assert_eq!(time.nanoseconds, expected, "{text}");
    }
    let range: Range = read(r#"{"begin": 0, "end": "18446744073709551615"}"#);
    assert_eq!(range.end, u64::MAX);
}

#[test]
fn an_integer_outside_its_type_is_rejected() {
    for text in ["9223372036854775808", "-1e19", "1e300", "0.5", r#""NaN""#] {
        let body = format!(r#"{{"nanoseconds": {text}}}"#);
        assert_eq!(rejected::<mesos::TimeInfo>(&body), "nanoseconds");
    }
    for text in ["-1", "18446744073709551616", r#""Infinity""#, r#""""#] {
        let body = format!(r#"{{"begin": 0, "end": {text}}}"#);
        assert_eq!(rejected::<Range>(&body), "end");
    }
    for text in ["-1", "4294967296", "true"] {
        let body = format!(r#"{{"port": {text}}}"#);
        assert_eq!(rejected::<HttpCheckInfo>(&body), "port");
    }
    for text in ["2147483648", "-2147483649"] {
        let body = format!(r#"{{"status": {text}}}"#);
        assert_eq!(rejected::<scheduler::event::Failure>(&body), "status");
    }
}

#[test]
fn a_double_may_be_an_integer_or_a_string_and_is_read_exactly() {
    for (text, expected) in [
        ("3", 3.0),
        (r#""3.5""#, 3.5),
        ("-0.0", -0.0),
        ("2.2250738585072014e-308", f64::MIN_POSITIVE),
        (r#""Infinity""#, f64::INFINITY),
        (r#""-Infinity""#, f64::NEG_INFINITY),
    ] {
        let scalar: Scalar = read(&format!(r#"{{"value": {text}}}"#));
        assert_eq!(scalar.value.to_bits(), expected.to_bits(), "{text}");
    }
    for text in [r#""many""#, r#""""#, r#""null""#, "true", "[1]", "{}"] {
        let body = format!(r#"{{"value": {text}}}"#);
        assert_eq!(rejected::<Scalar>(&body), "value");
    }
}

#[test]
fn a_boolean_may_be_a_string_but_not_a_number() {
    let command: mesos::CommandInfo = read(r#"{"shell": "false"}"#);
    assert_eq!(command.shell, Some(false));
    for body in [r#"{"shell": 0}"#, r#"{"shell": "no"}"#] {
        assert_eq!(rejected::<mesos::CommandInfo>(body), "shell");
    }
}

#[test]
fn base64_may_lack_padding_and_contain_line_breaks() {
    for text in ["AP8=", "AP8", r"AP\r\n8=\n"] {
        let message: executor::call::Message = read(&format!(r#"{{"data": "{text}"}}"#));
        assert_eq!(*message.data, [0, 255], "{text}");
    }
    for body in [r#"{"data": "A"}"#, r#"{"data": "!!!!"}"#, r#"{"data": 1}"#] {
        assert_eq!(rejected::<executor::call::Message>(body), "data");
    }
}

#[test]
fn an_unknown_enum_name_is_dropped_unless_the_field_is_required() {
    assert_eq!(read::<scheduler::Call>(r#"{"type": "NEW"}"#).r#type, None);
    let info: mesos::CapabilityInfo = read(r#"{"capabilities": ["NEW", "CHOWN"]}"#);
    assert_eq!(written(&info), r#"{"capabilities":["CHOWN"]}"#);
    let status = r#"{"task_id": {"value": "t"}, "state": "TASK_NEW"}"#;
    assert_eq!(rejected::<mesos::TaskStatus>(status), "state");
    assert_eq!(rejected::<scheduler::Call>(r#"{"type": 1}"#), "type");
}

#[test]
fn an_unknown_enum_number_is_not_written_and_is_rejected_if_required() {
    let call = scheduler::Call {
        r#type: Some(999),
        ..Default::default()
    };
    let back: scheduler::Call = json::decode_protobuf(&call.encode_to_vec()).unwrap();
    assert_eq!(written(&back), "{}");
    let info = mesos::CapabilityInfo {
        capabilities: vec![-1, 1000, 7],
    };
    assert_eq!(written(&info), r#"{"capabilities":["CHOWN"]}"#);
    let status = mesos::TaskStatus {
        state: 999,
        ..Default::default()
    };
    let error = json::decode_protobuf::<mesos::TaskStatus>(&status.encode_to_vec()).unwrap_err();
    let expected = "field `state` must be a known value, but is 999";
    assert_eq!(error.to_string(), expected);
}

#[test]
fn errors_name_the_field_with_its_position_in_lists() {
    let decline = |id: &str| format!(r#"{{"decline": {{"offer_ids": [{{"value": "o"}}, {id}]}}}}"#);
    for (id, expected) in [
        (r#""o""#, r#"` must be an object, but is "o""#),
        ("[]", "` must be an object, but is a list"),
        (r#"{"value": 7}"#, ".value` must be a string, but is 7"),
        (
            r#"{"value": {}}"#,
            ".value` must be a string, but is an object",
        ),
        ("{}", ".value` is required and missing"),
    ] {
        assert_eq!(
            error::<scheduler::Call>(&decline(id)).to_string(),
            format!("field `decline.offer_ids[1]{expected}")
        );
    }
    let syntax = error::<scheduler::Call>(&decline("{oops}")).to_string();
    assert!(syntax.ends_with("`decline.offer_ids[1]`"), "{syntax}");
}

#[test]
fn a_body_must_be_one_json_object() {
    let bodies: [&[u8]; 10] = [
        b"",
        b"null",
        b"[]",
        b"\"text\"",
        b"{}{}",
        b"{\"type\": \"KILL\",}",
        b"{'type': 'KILL'}",
        b"{\"x\": NaN}",
        b"{\"denied\": \"\xff\"}",
        b"{\"denied\": \"\\ud83d\"}",
    ];
    for body in bodies {
        let read = json::decode::<scheduler::Call>(body);
        assert!(matches!(read, Err(BodyError::Syntax(_))), "{read:?}");
    }
}

#[test]
fn malformed_protobuf_is_rejected() {
    let bodies: [(&str, &[u8]); 7] = [
        ("a key without a value", b"\x10"),
        ("a truncated message", b"\x0a\x05\x0a"),
        (
            "a length of 2^63",
            b"\x0a\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",
        ),
        (
            "a varint of 11 bytes",
            b"\x10\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        ),
        ("a number for a message", b"\x08\x01"),
        ("field number 0", b"\x00\x00"),
        ("a string that is not UTF-8", b"\x0a\x03\x0a\x01\xff"),
    ];
    for (what, body) in bodies {
        let read = json::decode_protobuf::<scheduler::Call>(body);
        let is_rejected = matches!(read, Err(BodyError::Protobuf { .. }));
        assert!(is_rejected, "{what}: {read:?}");
    }
}

#[test]
fn a_field_with_only_unknown_enum_numbers_is_written_as_unset() {
    let info = mesos::CapabilityInfo {
        capabilities: vec![7],
    };
    assert_eq!(written(&info), "{}");
    let address = mesos::network_info::IpAddress {
        protocol: Some(999),
        ..Default::default()
    };
    assert_eq!(written(&address), r#"{"protocol":"IPv4"}"#);
}
