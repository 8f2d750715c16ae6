//! Converts JSON to protobuf bytes in one pass, as leniently as Mesos.
//!
//! The output is about as long as the input. `validate` then checks it like any protobuf body.

use std::fmt;

use base64::Engine;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::BodyError;
use super::schema::{
    FieldCardinality, FieldSchema, Integer, IntegerEncoding, MessageSchema, ProtoFieldType,
};
use super::wire::ProtoFieldPath;

/// The length of a nested message is written afterwards, as a varint padded to this many bytes.
const LENGTH_BYTES: usize = 5;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

pub(super) fn to_protobuf(
    shape: &'static MessageSchema,
    json: &[u8],
) -> Result<Vec<u8>, BodyError> {
    let json = json.strip_prefix(b"\xef\xbb\xbf").unwrap_or(json);
    let mut output = ProtobufWriter {
        bytes: Vec::with_capacity(json.len()),
        path: ProtoFieldPath::default(),
        error: None,
    };
    let mut input = serde_json::Deserializer::from_slice(json);
    let read = input.deserialize_map(RootMessageVisitor(&mut output, shape));
    match read.and_then(|()| input.end()) {
        Ok(()) => Ok(output.bytes),
        Err(syntax) => Err(output.error.unwrap_or_else(|| {
            let field_path = output.path.text();
            BodyError::Syntax(format!(
                "{:.200}, in field `{field_path}`",
                syntax.to_string()
            ))
        })),
    }
}

struct ProtobufWriter {
    bytes: Vec<u8>,
    path: ProtoFieldPath,
    /// Serde's errors carry only text.
    error: Option<BodyError>,
}

impl ProtobufWriter {
    fn fields<'de, A: MapAccess<'de>>(
        &mut self,
        shape: &'static MessageSchema,
        mut object: A,
    ) -> Result<(), A::Error> {
        while let Some(field) = object.next_key_seed(FieldName(shape))? {
            // Unknown fields are from a newer client.
            let Some(field) = field else {
                object.next_value_seed(SkipJsonValue)?;
                continue;
            };
            self.path.0.push((&field.name, None));
            object.next_value_seed(FieldValueVisitor::new(self, field, field.label))?;
            self.path.0.pop();
        }
        Ok(())
    }

    fn nested<E>(
        &mut self,
        number: u32,
        fill: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        encode_key(number, WireType::LengthDelimited, &mut self.bytes);
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; LENGTH_BYTES]);
        fill(self)?;
        let len = self.bytes.len() - start - LENGTH_BYTES;
        for (i, byte) in self.bytes[start..][..LENGTH_BYTES].iter_mut().enumerate() {
            let more = if i + 1 < LENGTH_BYTES { 0x80 } else { 0 };
            *byte = (len >> (7 * i)).to_le_bytes()[0] & 0x7f | more;
        }
        Ok(())
    }

    fn varint(&mut self, number: u32, value: u64) {
        encode_key(number, WireType::Varint, &mut self.bytes);
        encode_varint(value, &mut self.bytes);
    }

    /// Four or eight bytes.
    fn fixed(&mut self, number: u32, value: &[u8]) {
        let kind = match value.len() {
            4 => WireType::ThirtyTwoBit,
            _ => WireType::SixtyFourBit,
        };
        encode_key(number, kind, &mut self.bytes);
        self.bytes.extend_from_slice(value);
    }

    fn delimited(&mut self, number: u32, value: &[u8]) {
        encode_key(number, WireType::LengthDelimited, &mut self.bytes);
        encode_varint(value.len() as u64, &mut self.bytes);
        self.bytes.extend_from_slice(value);
    }
}

/// The outermost message.
struct RootMessageVisitor<'a>(&'a mut ProtobufWriter, &'static MessageSchema);

impl<'de> Visitor<'de> for RootMessageVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        self.0.fields(self.1, object)
    }
}

struct FieldName(&'static MessageSchema);

impl<'de> DeserializeSeed<'de> for FieldName {
    type Value = Option<&'static FieldSchema>;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Self::Value, D::Error> {
        input.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldName {
    type Value = Option<&'static FieldSchema>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.field_by_name(name))
    }
}

/// The value of a field, or one entry of its list.
struct FieldValueVisitor<'a> {
    output: &'a mut ProtobufWriter,
    field: &'static FieldSchema,
    /// An entry of a list counts as optional.
    label: FieldCardinality,
}

impl<'a> FieldValueVisitor<'a> {
    const fn new(
        output: &'a mut ProtobufWriter,
        field: &'static FieldSchema,
        label: FieldCardinality,
    ) -> Self {
        Self {
            output,
            field,
            label,
        }
    }

    fn reject<E: de::Error>(self, found: impl fmt::Display) -> Result<(), E> {
        let expected = match &self.field.kind {
            ProtoFieldType::Bool => "true or false",
            ProtoFieldType::Double | ProtoFieldType::Float => "a number",
            ProtoFieldType::Integer(_) => "an integer in its range",
            ProtoFieldType::String => "a string",
            ProtoFieldType::Bytes => "a string in base64",
            ProtoFieldType::Enum(_) => "the name of a known value",
            ProtoFieldType::Message(_) => "an object",
        };
        self.output.error = Some(BodyError::Field {
            field: self.output.path.text(),
            expected,
            found: format!("{:.80}", found.to_string()),
        });
        Err(E::custom(expected))
    }

    fn number<E: de::Error>(self, value: i128) -> Result<(), E> {
        match self.field.kind {
            ProtoFieldType::Integer(kind) => self.integer(kind, value),
            #[expect(clippy::cast_precision_loss, reason = "the field is a floating point")]
            _ => self.visit_f64(value as f64),
        }
    }

    fn integer<E: de::Error>(self, kind: Integer, value: i128) -> Result<(), E> {
        let bits = match (kind.is_signed, kind.is_wide) {
            (true, true) => i64::try_from(value).map(i64::cast_unsigned),
            (true, false) => i32::try_from(value).map(|n| i64::from(n).cast_unsigned()),
            (false, true) => u64::try_from(value),
            (false, false) => u32::try_from(value).map(u64::from),
        };
        let Ok(bits) = bits else {
            return self.reject(value);
        };
        let number = self.field.number;
        match kind.encoding {
            IntegerEncoding::Varint => self.output.varint(number, bits),
            IntegerEncoding::ZigZag => {
                let sign = (bits.cast_signed() >> 63).cast_unsigned();
                self.output.varint(number, (bits << 1) ^ sign);
            }
            IntegerEncoding::Fixed => {
                let len = if kind.is_wide { 8 } else { 4 };
                self.output.fixed(number, &bits.to_le_bytes()[..len]);
            }
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for FieldValueVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        if !matches!(self.field.kind, ProtoFieldType::Double)
            || self.label == FieldCardinality::Repeated
        {
            return input.deserialize_any(self);
        }
        // The standard library parses a double exactly, and serde_json by default does not.
        let text = <&RawValue as de::Deserialize>::deserialize(input)?.get();
        match text.trim_matches('"').parse() {
            Ok(number) => self.visit_f64(number),
            Err(_) if text == "null" => Ok(()),
            Err(_) => self.reject(text),
        }
    }
}

impl<'de> Visitor<'de> for FieldValueVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    /// `null` means absent.
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        if !matches!(self.field.kind, ProtoFieldType::Bool) {
            return self.reject(value);
        }
        self.output.varint(self.field.number, value.into());
        Ok(())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.number(value.into())
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.number(value.into())
    }

    #[expect(clippy::cast_possible_truncation, reason = "to the field's type")]
    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        let number = self.field.number;
        match self.field.kind {
            ProtoFieldType::Double => self.output.fixed(number, &value.to_le_bytes()),
            ProtoFieldType::Float => self.output.fixed(number, &(value as f32).to_le_bytes()),
            // Clients write `5.0` or `1.8e18` if they compute with floating points.
            ProtoFieldType::Integer(kind) if value.fract() == 0.0 => {
                return self.integer(kind, value as i128);
            }
            _ => return self.reject(value),
        }
        Ok(())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        let number = self.field.number;
        match &self.field.kind {
            ProtoFieldType::String => {
                self.output.delimited(number, text.as_bytes());
                return Ok(());
            }
            ProtoFieldType::Bytes => {
                // Python's and Ruby's encoders add line breaks.
                let mut encoded = text.as_bytes().to_vec();
                encoded.retain(|byte| !byte.is_ascii_whitespace());
                if let Ok(bytes) = BASE64.decode(encoded) {
                    self.output.delimited(number, &bytes);
                    return Ok(());
                }
            }
            ProtoFieldType::Enum(values) => {
                if let Some((value, _)) = values.iter().find(|(_, name)| name == text) {
                    self.output
                        .varint(number, i64::from(*value).cast_unsigned());
                    return Ok(());
                }
                if self.label != FieldCardinality::Required {
                    return Ok(());
                }
            }
            ProtoFieldType::Bool => {
                if let Ok(value) = text.parse() {
                    return self.visit_bool(value);
                }
            }
            ProtoFieldType::Double | ProtoFieldType::Float | ProtoFieldType::Integer(_) => {
                if let Ok(value) = text.parse() {
                    return self.number(value);
                }
                if let Ok(value) = text.parse() {
                    return self.visit_f64(value);
                }
            }
            ProtoFieldType::Message(_) => {}
        }
        self.reject(format_args!("{text:?}"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if !matches!(
            self.label,
            FieldCardinality::Repeated | FieldCardinality::Map
        ) {
            return self.reject("a list");
        }
        for position in 0.. {
            if let Some((_, at)) = self.output.path.0.last_mut() {
                *at = Some(position);
            }
            let entry = FieldValueVisitor::new(self.output, self.field, FieldCardinality::Optional);
            if list.next_element_seed(entry)?.is_none() {
                break;
            }
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let ProtoFieldType::Message(inner) = self.field.kind else {
            return self.reject("an object");
        };
        let (number, shape) = (self.field.number, inner.shape());
        let (FieldCardinality::Map, [key, value]) = (self.label, shape.fields.as_slice()) else {
            return (self.output).nested(number, |output| output.fields(shape, object));
        };
        // All maps of Mesos' messages have strings as keys.
        while let Some(name) = object.next_key::<String>()? {
            let start = self.output.bytes.len();
            let mut has_value = false;
            self.output.nested(number, |output| {
                output.delimited(key.number, name.as_bytes());
                let before = output.bytes.len();
                object.next_value_seed(FieldValueVisitor::new(
                    output,
                    value,
                    FieldCardinality::Optional,
                ))?;
                has_value = output.bytes.len() > before;
                Ok::<(), A::Error>(())
            })?;
            if !has_value {
                self.output.bytes.truncate(start);
            }
        }
        Ok(())
    }
}

/// Skips a value. Unlike serde's `IgnoredAny`, it is subject to the parser's depth limit.
struct SkipJsonValue;

impl<'de> DeserializeSeed<'de> for SkipJsonValue {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_any(self)
    }
}

macro_rules! skip_scalars {
    ($($method:ident($($kind:ty)?)),*) => {
        $(fn $method<E>(self $(, _: $kind)?) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for SkipJsonValue {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    skip_scalars!(
        visit_unit(),
        visit_bool(bool),
        visit_u64(u64),
        visit_i64(i64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(Self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        while object.next_entry_seed(Self, Self)?.is_some() {}
        Ok(())
    }
}
