//! Serde support, for frameworks that store these types or accept them in requests.
//!
//! Deserialization checks what the constructors check. The encodings are a stored format.

use std::fmt;

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::resources::LotInfo;
use crate::{
    AgentId, ExecutorId, Fixed, FrameworkId, Lot, OfferId, Ranges, ResourceName, ResourceValue,
    Resources, Role, TaskId,
};

macro_rules! as_string {
    ($($name:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
            }
        }
    )*};
}

as_string!(AgentId, ExecutorId, FrameworkId, OfferId, Role, TaskId);

impl Serialize for Fixed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64(self.as_f64())
    }
}

impl<'de> Deserialize<'de> for Fixed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_f64(f64::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl Serialize for Ranges {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for Ranges {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ranges = Vec::<(u64, u64)>::deserialize(deserializer)?;
        match ranges.iter().find(|(start, end)| start > end) {
            Some((start, end)) => Err(D::Error::custom(format_args!(
                "the end of the range {start}-{end} is below its start"
            ))),
            None => Ok(Self::new(ranges)),
        }
    }
}

/// One element of the list encoding of [`Resources`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EncodedResource {
    name: String,
    value: ResourceValue,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lot: Option<LotInfo>,
}

/// A string such as `"cpus:1; mem:128"`, or a list if the text form would lose something, such as
/// a dynamic reservation or a volume. It needs a self-describing format, such as JSON.
impl Serialize for Resources {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.to_string();
        if text.parse().is_ok_and(|parsed: Self| parsed == *self) {
            return serializer.serialize_str(&text);
        }
        serializer.collect_seq(self.iter().map(|(name, lot, value)| EncodedResource {
            name: name.as_str().to_owned(),
            value: value.clone(),
            lot: lot.info().cloned(),
        }))
    }
}

impl<'de> Deserialize<'de> for Resources {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ResourcesVisitor)
    }
}

struct ResourcesVisitor;

impl<'de> Visitor<'de> for ResourcesVisitor {
    type Value = Resources;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("resources such as \"cpus:1; mem:128\"")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Resources, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Resources, A::Error> {
        let mut resources = Resources::EMPTY;
        while let Some(EncodedResource { name, value, lot }) = list.next_element()? {
            let (name, lot) = (
                ResourceName::from(&*name),
                Lot::new(lot.unwrap_or_default()),
            );
            if resources.get(&name, &lot).is_some() {
                return Err(A::Error::custom(format_args!("{name}{lot} is given twice")));
            }
            resources = resources.with(name, lot, value);
        }
        resources.check().map_err(A::Error::custom)?;
        Ok(resources)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, from_value, json, to_value};

    use super::*;

    #[test]
    fn plain_resources_are_text_and_volumes_survive_as_a_list() {
        let plain: Resources = "cpus:0.001; mem:128; ports:[1-2]".parse().unwrap();
        assert_eq!(to_value(&plain).unwrap(), json!(plain.to_string()));
        let disk: Resources = "disk:64".parse().unwrap();
        let volume = (disk.reserved(&"db".parse().unwrap(), Some("ops")))
            .as_volume("data", "/data", None)
            .plus(&plain);
        assert!(to_value(&volume).unwrap().is_array());
        for resources in [Resources::EMPTY, plain, volume] {
            let encoded = to_value(&resources).unwrap();
            assert_eq!(from_value::<Resources>(encoded).unwrap(), resources);
        }
    }

    #[test]
    fn invalid_values_are_rejected_with_the_cause() {
        let error = from_str::<TaskId>(r#""a/b""#).unwrap_err().to_string();
        assert!(error.contains("contains '/'"), "{error}");
        for (text, cause) in [
            (r#""cpus:many""#, "not a number"),
            (r#"[{"name":"ports","value":{"ranges":[[2,1]]}}]"#, "2-1"),
            (r#"[{"name":"cpus","value":{"scalar":-1}}]"#, "-1"),
        ] {
            let error = from_str::<Resources>(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
