//! Agent attributes: properties other than resources, which frameworks use for placement.

use std::fmt;
use std::str::FromStr;

use allotment_types::{Fixed, Ranges, ResourceValue, Resources};

use crate::mesos;

/// The value of an attribute.
#[derive(Debug, Clone, PartialEq)]
enum ParsedAttributeValue {
    Scalar(Fixed),
    Ranges(Ranges),
    Text(String),
}

/// A list of attributes. As in Mesos, names may repeat and the order is preserved.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Attributes(Vec<(String, ParsedAttributeValue)>);

/// The error for text that is not a valid attribute list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid attribute {part:?}: {reason}; write for example `rack:r7; cores:8; vlan:[1-4]`")]
pub struct AttributesError {
    part: String,
    reason: &'static str,
}

impl Attributes {
    /// Whether there is an attribute with this name.
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(held, _)| held == name)
    }

    /// Appends a text attribute.
    pub fn push_text(&mut self, name: &str, text: &str) {
        self.0
            .push((name.to_owned(), ParsedAttributeValue::Text(text.to_owned())));
    }

    /// Converts the attributes to their wire form.
    pub fn to_wire(&self) -> Vec<mesos::Attribute> {
        let wire = |(name, parsed): &(String, ParsedAttributeValue)| {
            let mut attribute = mesos::Attribute {
                name: name.clone(),
                ..Default::default()
            };
            match parsed {
                ParsedAttributeValue::Scalar(amount) => {
                    attribute.set_type(mesos::value::Type::Scalar);
                    attribute.scalar = Some(mesos::value::Scalar {
                        value: amount.as_f64(),
                    });
                }
                ParsedAttributeValue::Ranges(ranges) => {
                    attribute.set_type(mesos::value::Type::Ranges);
                    let range = ranges
                        .iter()
                        .map(|(begin, end)| mesos::value::Range { begin, end })
                        .collect();
                    attribute.ranges = Some(mesos::value::Ranges { range });
                }
                ParsedAttributeValue::Text(text) => {
                    attribute.set_type(mesos::value::Type::Text);
                    attribute.text = Some(mesos::value::Text {
                        value: text.clone(),
                    });
                }
            }
            attribute
        };
        self.0.iter().map(wire).collect()
    }
}

impl FromStr for Attributes {
    type Err = AttributesError;

    /// Parses the syntax of Mesos' `--attributes` flag: a number is a scalar, `[1-4]` is a list of
    /// ranges, and anything else is text.
    fn from_str(text: &str) -> Result<Self, AttributesError> {
        let mut attributes = Vec::new();
        for part in text.split(';').map(str::trim).filter(|p| !p.is_empty()) {
            let invalid = |reason| AttributesError {
                part: part.to_owned(),
                reason,
            };
            let (name, value) = part
                .split_once(':')
                .ok_or_else(|| invalid("the `:` is missing"))?;
            let (name, value) = (name.trim(), value.trim());
            if name.is_empty() {
                return Err(invalid("the name is empty"));
            }
            if value.is_empty() {
                return Err(invalid("the value is empty"));
            }
            let parsed = if value.starts_with('[') {
                // Attribute ranges have the same syntax as resource ranges.
                let ranges: Resources = format!("ports:{value}")
                    .parse()
                    .map_err(|_| invalid("the ranges are invalid"))?;
                ParsedAttributeValue::Ranges(ranges.ports())
            } else {
                match value.parse().map(Fixed::from_f64) {
                    Ok(Ok(amount)) => ParsedAttributeValue::Scalar(amount),
                    Ok(Err(_)) | Err(_) => ParsedAttributeValue::Text(value.to_owned()),
                }
            };
            attributes.push((name.to_owned(), parsed));
        }
        Ok(Self(attributes))
    }
}

impl fmt::Display for Attributes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (name, parsed)) in self.0.iter().enumerate() {
            let semicolon = if i == 0 { "" } else { "; " };
            let parsed = match parsed {
                ParsedAttributeValue::Scalar(amount) => ResourceValue::Scalar(*amount).to_string(),
                ParsedAttributeValue::Ranges(ranges) => ranges.to_string(),
                ParsedAttributeValue::Text(text) => text.clone(),
            };
            write!(f, "{semicolon}{name}:{parsed}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_keep_their_order_types_and_repetitions() {
        let text = "rack:r7; cores:8.5; vlan:[1-4, 7-7]; rack:r8; zone:a:b";
        let attributes: Attributes = text.parse().unwrap();
        assert_eq!(attributes.to_string(), text);
        let types: Vec<_> = attributes.to_wire().iter().map(|a| a.r#type()).collect();
        use mesos::value::Type::{Ranges, Scalar, Text};
        assert_eq!(types, [Text, Scalar, Ranges, Text, Text]);
    }

    #[test]
    fn error_names_the_invalid_attribute() {
        for text in ["rack", ":x", "rack:", "vlan:[4-1]"] {
            assert!(text.parse::<Attributes>().is_err(), "{text} was accepted");
        }
    }
}
