//! The limits on lists, values, nesting and error texts, on both sides of each.

use std::fmt::Debug;

use allotment_proto::json::{self, BodyError, LIST_MAX, VALUES_MAX};
use allotment_proto::{mesos, scheduler};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost::{Message, Name};

use mesos::health_check::HttpCheckInfo;

/// The result of decoding a message, which must be the same for both encodings.
fn decode_both_encodings<M: Message + Name + Default + PartialEq + Debug>(
    message: &M,
) -> Result<(), BodyError> {
    let from_json = json::decode::<M>(&json::encode(message));
    let from_protobuf = json::decode_protobuf::<M>(&message.encode_to_vec());
    assert_eq!(from_json.as_ref().err(), from_protobuf.as_ref().err());
    from_protobuf.map(|decoded| assert!(decoded == *message))
}

fn too_large<T>(field: &str) -> Result<T, BodyError> {
    Err(BodyError::TooLarge(field.to_owned()))
}

fn revive(n_roles: usize) -> scheduler::Call {
    let roles = vec![String::new(); n_roles];
    scheduler::Call {
        revive: Some(scheduler::call::Revive { roles }),
        ..Default::default()
    }
}

#[test]
fn a_list_has_a_limit() {
    assert_eq!(decode_both_encodings(&revive(LIST_MAX)), Ok(()));
    let over = decode_both_encodings(&revive(LIST_MAX + 1));
    assert_eq!(over, too_large("revive.roles[100000]"));
}

#[test]
fn a_map_has_the_limit_of_a_list() {
    let entry = |i: usize| (i.to_string(), mesos::value::Scalar::default());
    let quota = mesos::quota::QuotaConfig {
        limits: (0..=LIST_MAX).map(entry).collect(),
        ..Default::default()
    };
    assert_eq!(decode_both_encodings(&quota), too_large("limits[100000]"));
}

#[test]
fn the_limit_covers_lists_that_are_joined_from_repeated_fields() {
    let twice = |n: usize| {
        let wire = [revive(n).encode_to_vec(), revive(1).encode_to_vec()].concat();
        let roles = vec![r#""""#; n].join(",");
        let text = format!(r#"{{"revive": {{"roles": [{roles}]}}, "revive": {{"roles": ""}}}}"#);
        let from_json = json::decode::<scheduler::Call>(text.as_bytes());
        [json::decode_protobuf(&wire), from_json].map(|call| call.map(|call| call == revive(n + 1)))
    };
    assert_eq!(twice(LIST_MAX - 1), [Ok(true), Ok(true)]);
    let over = too_large("revive.roles[100000]");
    assert_eq!(twice(LIST_MAX), [over.clone(), over]);
}

#[test]
fn the_limit_covers_packed_lists() {
    let packed = |n: usize| {
        let mut wire = HttpCheckInfo::default().encode_to_vec();
        encode_key(4, WireType::LengthDelimited, &mut wire);
        encode_varint(2 * n as u64, &mut wire);
        (0..n).for_each(|_| encode_varint(200, &mut wire));
        json::decode_protobuf::<HttpCheckInfo>(&wire).map(|check| check.statuses.len())
    };
    assert_eq!(packed(LIST_MAX), Ok(LIST_MAX));
    assert_eq!(packed(LIST_MAX + 1), too_large("statuses[0]"));
}

#[test]
fn the_values_of_a_body_have_a_limit() {
    // With the entry that holds it, each of ten lists is a tenth of the limit.
    let network = mesos::NetworkInfo {
        groups: vec![String::new(); VALUES_MAX / 10 - 1],
        ..Default::default()
    };
    let mut status = mesos::ContainerStatus {
        network_infos: vec![network; 10],
        ..Default::default()
    };
    assert_eq!(decode_both_encodings(&status), Ok(()));
    status.executor_pid = Some(1);
    assert_eq!(decode_both_encodings(&status), too_large("executor_pid"));
}

#[test]
fn messages_nest_64_levels_deep() {
    let nested = |depth: usize| {
        let child = |parent, _| mesos::ContainerId {
            value: "c".to_owned(),
            parent: Some(Box::new(parent)),
        };
        (0..depth).fold(mesos::ContainerId::default(), child)
    };
    assert_eq!(decode_both_encodings(&nested(64)), Ok(()));
    let error = decode_both_encodings(&nested(65)).unwrap_err().to_string();
    assert!(error.contains("more than 64 levels deep"), "{error}");
}

#[test]
fn deep_json_is_rejected_wherever_it_is() {
    let deep = |open: &str, close: &str| open.repeat(100_000) + "0" + &close.repeat(100_000);
    for body in [
        deep(r#"{"parent":"#, "}"),
        deep(r#"{"unknown":"#, "}"),
        format!(r#"{{"unknown":{}}}"#, deep("[", "]")),
    ] {
        let error = json::decode::<mesos::ContainerId>(body.as_bytes()).unwrap_err();
        assert!(error.to_string().contains("recursion limit"), "{error}");
    }
    // A double is read by another route.
    let body = format!(r#"{{"refuse_seconds":{}}}"#, deep("[", "]"));
    let error = json::decode::<mesos::Filters>(body.as_bytes()).unwrap_err();
    assert!(error.to_string().contains("must be a number"), "{error}");
}

#[test]
fn an_error_quotes_only_the_start_of_a_long_value() {
    let long = "\u{e9}".repeat(100_000);
    for body in [
        format!(r#""{long}""#),
        format!(r#"{{"decline": "{long}"}}"#),
        format!(r#"{{"decline": {{"filters": {{"refuse_seconds": "{long}"}}}}}}"#),
    ] {
        let error = json::decode::<scheduler::Call>(body.as_bytes()).unwrap_err();
        assert!(error.to_string().chars().count() < 300, "{error}");
    }
}
