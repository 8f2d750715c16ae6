//! Converts protobuf bytes to JSON. The bytes are prost's, so the entries of a list are adjacent
//! and the fields of Mesos' messages are sorted by number.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::object::{Object, Value as _, object};
use super::schema::{
    FieldCardinality, FieldSchema, Integer, IntegerEncoding, MessageSchema, ProtoFieldType,
};
use super::wire::{self, RawFieldValue};

pub(super) fn message(shape: &MessageSchema, mut bytes: &[u8], out: &mut Vec<u8>) {
    object(out, |object| {
        let mut unwritten = 0;
        while let Some((number, raw)) = wire::take(&mut bytes) {
            let Some((at, field)) = shape
                .field_by_number(number)
                .filter(|(_, f)| is_known(f, raw))
            else {
                continue;
            };
            defaults(shape.fields.get(unwritten..at), object);
            unwritten = unwritten.max(at + 1);
            let rest = std::iter::from_fn(|| take_numbered(&mut bytes, number));
            let entries = std::iter::once(raw).chain(rest);
            match field.label {
                FieldCardinality::Optional | FieldCardinality::Required => {
                    value(&field.kind, raw, object.key(&field.name));
                }
                FieldCardinality::Repeated => {
                    let known = entries.filter(|raw| is_known(field, *raw));
                    object.array(&field.name, known, |out, raw| value(&field.kind, raw, out));
                }
                FieldCardinality::Map => {
                    object.object(&field.name, |map| {
                        entries.for_each(|raw| map_entry(&field.kind, raw, map));
                    });
                }
            }
        }
        defaults(shape.fields.get(unwritten..), object);
    });
}

/// Takes the next field if it has this number.
fn take_numbered<'a>(bytes: &mut &'a [u8], number: u32) -> Option<RawFieldValue<'a>> {
    let mut rest = *bytes;
    let (_, raw) = wire::take(&mut rest).filter(|(next, _)| *next == number)?;
    *bytes = rest;
    Some(raw)
}

fn defaults(unset: Option<&[FieldSchema]>, object: &mut Object<'_>) {
    for field in unset.unwrap_or_default() {
        if let Some(default) = &field.default {
            object.key(&field.name).extend_from_slice(default);
        }
    }
}

/// An enum value from a newer peer has no name, and counts as unset as in Mesos.
fn is_known(field: &FieldSchema, raw: RawFieldValue<'_>) -> bool {
    match (&field.kind, raw) {
        (ProtoFieldType::Enum(values), RawFieldValue::Number(number)) => {
            wire::enum_name(values, number).is_some()
        }
        _ => true,
    }
}

fn map_entry(kind: &ProtoFieldType, raw: RawFieldValue<'_>, map: &mut Object<'_>) {
    let (ProtoFieldType::Message(entry), RawFieldValue::Bytes(mut bytes)) = (kind, raw) else {
        return;
    };
    let Some((_, field)) = entry.shape().field_by_number(2) else {
        return;
    };
    let key = match take_numbered(&mut bytes, 1) {
        Some(RawFieldValue::Bytes(key)) => String::from_utf8_lossy(key),
        Some(RawFieldValue::Number(key)) => key.to_string().into(),
        None => "".into(),
    };
    let out = map.key(&key);
    // Prost omits a key or value that equals its default.
    match (take_numbered(&mut bytes, 2), &field.kind) {
        (Some(raw), kind) => value(kind, raw, out),
        (None, ProtoFieldType::Message(inner)) => zeroed(inner.shape(), out),
        (None, ProtoFieldType::String | ProtoFieldType::Bytes) => "".write(out),
        (None, kind) => value(kind, RawFieldValue::Number(0), out),
    }
}

/// A message whose required fields are all zero or empty.
fn zeroed(shape: &MessageSchema, out: &mut Vec<u8>) {
    object(out, |object| {
        for field in shape
            .fields
            .iter()
            .filter(|f| f.label == FieldCardinality::Required)
        {
            let out = object.key(&field.name);
            match &field.kind {
                ProtoFieldType::Message(inner) => zeroed(inner.shape(), out),
                ProtoFieldType::String | ProtoFieldType::Bytes => "".write(out),
                kind => value(kind, RawFieldValue::Number(0), out),
            }
        }
    });
}

#[expect(clippy::cast_possible_truncation, reason = "a float has 32 bits")]
fn value(kind: &ProtoFieldType, raw: RawFieldValue<'_>, out: &mut Vec<u8>) {
    match (kind, raw) {
        (ProtoFieldType::Bool, RawFieldValue::Number(bits)) => (bits != 0).write(out),
        (ProtoFieldType::Double, RawFieldValue::Number(bits)) => f64::from_bits(bits).write(out),
        (ProtoFieldType::Float, RawFieldValue::Number(bits)) => {
            f64::from(f32::from_bits(bits as u32)).write(out)
        }
        (ProtoFieldType::Integer(kind), RawFieldValue::Number(bits)) => integer(*kind, bits, out),
        (ProtoFieldType::Enum(values), RawFieldValue::Number(bits)) => {
            wire::enum_name(values, bits).unwrap_or_default().write(out);
        }
        (ProtoFieldType::String, RawFieldValue::Bytes(bytes)) => {
            String::from_utf8_lossy(bytes).as_ref().write(out)
        }
        (ProtoFieldType::Bytes, RawFieldValue::Bytes(bytes)) => STANDARD.encode(bytes).write(out),
        (ProtoFieldType::Message(inner), RawFieldValue::Bytes(bytes)) => {
            message(inner.shape(), bytes, out)
        }
        _ => out.extend_from_slice(b"null"),
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the field has 32 bits")]
fn integer(kind: Integer, bits: u64, out: &mut Vec<u8>) {
    let signed = match kind.encoding {
        IntegerEncoding::ZigZag => (bits >> 1).cast_signed() ^ -(bits & 1).cast_signed(),
        IntegerEncoding::Varint | IntegerEncoding::Fixed => bits.cast_signed(),
    };
    match (kind.is_signed, kind.is_wide) {
        (false, _) => bits.write(out),
        (true, true) => signed.write(out),
        (true, false) => (signed as i32).write(out),
    }
}
