//! The message descriptors as flat tables, so that the codec can convert between JSON and protobuf
//! bytes without building a tree of values.

use std::collections::BTreeMap;

use prost_reflect::{Cardinality, DescriptorPool, FieldDescriptor, Kind as ProstReflectKind};

use super::{SCHEMA, Value as _};

/// Mesos deprecates these fields, and so does not write their defaults. Marking them in the
/// `.proto` files would cause warnings in every program that uses the SDK.
const DEPRECATED: [&str; 2] = ["mesos.v1.Resource.role", "mesos.v1.FrameworkInfo.role"];

#[derive(Debug, Default)]
pub(super) struct Schema {
    shapes: Vec<MessageSchema>,
    by_name: BTreeMap<String, usize>,
}

/// One message type.
#[derive(Debug)]
pub(super) struct MessageSchema {
    pub(super) name: String,
    /// Sorted by number.
    pub(super) fields: Vec<FieldSchema>,
}

#[derive(Debug)]
pub(super) struct FieldSchema {
    pub(super) number: u32,
    pub(super) name: String,
    pub(super) kind: ProtoFieldType,
    pub(super) label: FieldCardinality,
    /// The JSON that is written when the field is not set.
    pub(super) default: Option<Vec<u8>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldCardinality {
    Optional,
    Required,
    Repeated,
    /// A repeated message with the fields `key` and `value`.
    Map,
}

#[derive(Debug)]
pub(super) enum ProtoFieldType {
    Bool,
    Double,
    Float,
    Integer(Integer),
    String,
    Bytes,
    Enum(Vec<(i32, String)>),
    Message(MessageSchemaId),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Integer {
    pub(super) is_signed: bool,
    pub(super) is_wide: bool,
    pub(super) encoding: IntegerEncoding,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IntegerEncoding {
    Varint,
    ZigZag,
    Fixed,
}

/// An index into [`SCHEMA`].
#[derive(Debug, Clone, Copy)]
pub(super) struct MessageSchemaId(usize);

impl MessageSchemaId {
    pub(super) fn shape(self) -> &'static MessageSchema {
        &SCHEMA.shapes[self.0]
    }
}

impl Schema {
    pub(super) fn new(pool: &DescriptorPool) -> Self {
        let names = pool.all_messages().map(|m| m.full_name().to_owned());
        let by_name: BTreeMap<String, usize> = names.zip(0..).collect();
        let shapes = pool.all_messages().map(|message| {
            let mut fields: Vec<FieldSchema> =
                message.fields().map(|f| field(&f, &by_name)).collect();
            fields.sort_by_key(|field| field.number);
            let name = message.full_name().to_owned();
            MessageSchema { name, fields }
        });
        let shapes = shapes.collect();
        Self { shapes, by_name }
    }

    pub(super) fn shape(&self, full_name: &str) -> Option<&MessageSchema> {
        self.shapes.get(*self.by_name.get(full_name)?)
    }
}

impl MessageSchema {
    /// A field and its position.
    pub(super) fn field_by_number(&self, number: u32) -> Option<(usize, &FieldSchema)> {
        let found = self.fields.binary_search_by_key(&number, |f| f.number);
        found.ok().map(|at| (at, &self.fields[at]))
    }

    pub(super) fn field_by_name(&self, name: &str) -> Option<&FieldSchema> {
        self.fields.iter().find(|field| field.name == name)
    }
}

fn field(field: &FieldDescriptor, shapes: &BTreeMap<String, usize>) -> FieldSchema {
    let integer = |is_signed, is_wide, encoding| {
        ProtoFieldType::Integer(Integer {
            is_signed,
            is_wide,
            encoding,
        })
    };
    let kind = match field.kind() {
        ProstReflectKind::Bool => ProtoFieldType::Bool,
        ProstReflectKind::Double => ProtoFieldType::Double,
        ProstReflectKind::Float => ProtoFieldType::Float,
        ProstReflectKind::Int32 => integer(true, false, IntegerEncoding::Varint),
        ProstReflectKind::Int64 => integer(true, true, IntegerEncoding::Varint),
        ProstReflectKind::Uint32 => integer(false, false, IntegerEncoding::Varint),
        ProstReflectKind::Uint64 => integer(false, true, IntegerEncoding::Varint),
        ProstReflectKind::Sint32 => integer(true, false, IntegerEncoding::ZigZag),
        ProstReflectKind::Sint64 => integer(true, true, IntegerEncoding::ZigZag),
        ProstReflectKind::Fixed32 => integer(false, false, IntegerEncoding::Fixed),
        ProstReflectKind::Fixed64 => integer(false, true, IntegerEncoding::Fixed),
        ProstReflectKind::Sfixed32 => integer(true, false, IntegerEncoding::Fixed),
        ProstReflectKind::Sfixed64 => integer(true, true, IntegerEncoding::Fixed),
        ProstReflectKind::String => ProtoFieldType::String,
        ProstReflectKind::Bytes => ProtoFieldType::Bytes,
        ProstReflectKind::Enum(values) => {
            let values = values.values().map(|v| (v.number(), v.name().to_owned()));
            ProtoFieldType::Enum(values.collect())
        }
        ProstReflectKind::Message(message) => {
            ProtoFieldType::Message(MessageSchemaId(shapes[message.full_name()]))
        }
    };
    let label = match field.cardinality() {
        Cardinality::Repeated if field.is_map() => FieldCardinality::Map,
        Cardinality::Repeated => FieldCardinality::Repeated,
        Cardinality::Required => FieldCardinality::Required,
        Cardinality::Optional => FieldCardinality::Optional,
    };
    let declared = field.field_descriptor_proto().default_value.as_deref();
    let declared = declared.filter(|_| !DEPRECATED.contains(&field.full_name()));
    FieldSchema {
        number: field.number(),
        name: field.name().to_owned(),
        default: declared.map(|text| default(text, &kind)),
        kind,
        label,
    }
}

/// The JSON for a default as the `.proto` file declares it.
fn default(text: &str, kind: &ProtoFieldType) -> Vec<u8> {
    let mut json = Vec::new();
    match kind {
        ProtoFieldType::Bool | ProtoFieldType::Integer(_) => {
            json.extend_from_slice(text.as_bytes())
        }
        ProtoFieldType::Double | ProtoFieldType::Float => {
            text.parse::<f64>().unwrap_or_default().write(&mut json)
        }
        ProtoFieldType::String
        | ProtoFieldType::Bytes
        | ProtoFieldType::Enum(_)
        | ProtoFieldType::Message(_) => text.write(&mut json),
    }
    json
}
