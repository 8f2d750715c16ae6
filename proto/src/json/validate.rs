//! The checks that prost omits: required fields, and limits on what a body expands to.

use super::schema::{FieldCardinality, MessageSchema, ProtoFieldType};
use super::wire::{self, ProtoFieldPath, RawFieldValue};
use super::{BodyError, LIST_MAX, VALUES_MAX};

/// Only container ids nest without limit. Prost accepts 100 levels.
const DEPTH_MAX: usize = 64;

/// Returns whether a message field occurs more than once. Protobuf merges the occurrences and joins
/// their lists, so the caller must check the merged message too.
pub(super) fn message(shape: &'static MessageSchema, bytes: &[u8]) -> Result<bool, BodyError> {
    let mut walk = MessageValidator {
        root: shape,
        path: ProtoFieldPath::default(),
        counts: Vec::with_capacity(64),
        n_values: 0,
        merges: false,
    };
    walk.message(shape, bytes)?;
    Ok(walk.merges)
}

struct MessageValidator {
    root: &'static MessageSchema,
    path: ProtoFieldPath,
    /// How often each field has occurred, for all messages on the path.
    counts: Vec<usize>,
    n_values: usize,
    merges: bool,
}

impl MessageValidator {
    fn message(
        &mut self,
        shape: &'static MessageSchema,
        mut bytes: &[u8],
    ) -> Result<(), BodyError> {
        if self.path.0.len() > DEPTH_MAX {
            return Err(self.malformed(&format!("is nested more than {DEPTH_MAX} levels deep")));
        }
        let first = self.counts.len();
        self.counts.resize(first + shape.fields.len(), 0);
        while !bytes.is_empty() {
            let (number, raw) =
                wire::take(&mut bytes).ok_or_else(|| self.malformed("is truncated or corrupt"))?;
            let Some((at, field)) = shape.field_by_number(number) else {
                continue;
            };
            let position = self.counts[first + at];
            let is_list = matches!(
                field.label,
                FieldCardinality::Repeated | FieldCardinality::Map
            );
            self.path.0.push((&field.name, is_list.then_some(position)));
            let n = match (&field.kind, raw) {
                // A packed list. Those in Mesos' messages hold varints.
                (ProtoFieldType::Integer(_), RawFieldValue::Bytes(list)) => {
                    list.iter().filter(|b| **b < 0x80).count()
                }
                _ => 1,
            };
            self.counts[first + at] += n;
            self.n_values += n;
            self.merges |=
                !is_list && position > 0 && matches!(field.kind, ProtoFieldType::Message(_));
            if position + n > LIST_MAX || self.n_values > VALUES_MAX {
                return Err(BodyError::TooLarge(self.path.text()));
            }
            match (&field.kind, raw) {
                (ProtoFieldType::Message(inner), RawFieldValue::Bytes(bytes)) => {
                    self.message(inner.shape(), bytes)?
                }
                (ProtoFieldType::Enum(values), RawFieldValue::Number(number))
                    if field.label == FieldCardinality::Required
                        && wire::enum_name(values, number).is_none() =>
                {
                    return Err(BodyError::Field {
                        field: self.path.text(),
                        expected: "a known value",
                        found: number.to_string(),
                    });
                }
                _ => {}
            }
            self.path.0.pop();
        }
        let mut fields = shape.fields.iter().zip(&self.counts[first..]);
        if let Some((field, _)) =
            fields.find(|(f, n)| f.label == FieldCardinality::Required && **n == 0)
        {
            self.path.0.push((&field.name, None));
            return Err(BodyError::Missing(self.path.text()));
        }
        self.counts.truncate(first);
        Ok(())
    }

    fn malformed(&self, problem: &str) -> BodyError {
        BodyError::Protobuf {
            message: self.root.name.clone(),
            reason: format!("field `{}` {problem}", self.path.text()),
        }
    }
}
