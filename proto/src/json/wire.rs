//! The fields of an encoded protobuf message, and the path to one for error messages.

use std::fmt::Write as _;

use prost::encoding::decode_varint;

/// A field's value before its type is known.
#[derive(Debug, Clone, Copy)]
pub(super) enum RawFieldValue<'a> {
    /// A varint, or the bits of a fixed-size value.
    Number(u64),
    Bytes(&'a [u8]),
}

/// Takes the first field off `bytes`. Returns `None` if it is malformed, or a group.
pub(super) fn take<'a>(bytes: &mut &'a [u8]) -> Option<(u32, RawFieldValue<'a>)> {
    let key = u32::try_from(decode_varint(bytes).ok()?).ok()?;
    let value = match key & 7 {
        0 => RawFieldValue::Number(decode_varint(bytes).ok()?),
        1 => RawFieldValue::Number(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?)),
        2 => {
            let len = usize::try_from(decode_varint(bytes).ok()?).ok()?;
            RawFieldValue::Bytes(bytes.split_off(..len)?)
        }
        5 => {
            RawFieldValue::Number(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?).into())
        }
        _ => return None,
    };
    Some((key >> 3, value))
}

/// The name of an enum's value. Negative values are sign-extended on the wire.
pub(super) fn enum_name(values: &[(i32, String)], number: u64) -> Option<&str> {
    let mut values = values.iter();
    let found = values.find(|(known, _)| i64::from(*known) == number.cast_signed());
    found.map(|(_, name)| name.as_str())
}

/// The fields from the outermost message to the current one, with positions in lists.
#[derive(Debug, Default)]
pub(super) struct ProtoFieldPath(pub(super) Vec<(&'static str, Option<usize>)>);

impl ProtoFieldPath {
    /// For example `accept.operations[0].launch`.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for (name, position) in &self.0 {
            let dot = if text.is_empty() { "" } else { "." };
            let _ = match position {
                Some(position) => write!(text, "{dot}{name}[{position}]"),
                None => write!(text, "{dot}{name}"),
            };
        }
        if text.is_empty() {
            text.push_str("(body)");
        }
        text
    }
}
