//! Serde adapters for the parts of a task that have no encoding of their own. Keyed tasks store
//! them, so they are a stored format.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

fn decode<'de, D: Deserializer<'de>>(text: &str) -> Result<Vec<u8>, D::Error> {
    BASE64_STANDARD.decode(text).map_err(D::Error::custom)
}

/// Bytes as Base64.
pub(crate) mod binary {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(data: &[u8], to: S) -> Result<S::Ok, S::Error> {
        BASE64_STANDARD.encode(data).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<bytes::Bytes, D::Error> {
        Ok(decode::<D>(&String::deserialize(from)?)?.into())
    }
}

/// A protobuf message as Base64.
pub(crate) mod message {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        message: &impl prost::Message,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        binary::serialize(&message.encode_to_vec(), to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, M: prost::Message + Default>(
        from: D,
    ) -> Result<M, D::Error> {
        M::decode(binary::deserialize(from)?).map_err(D::Error::custom)
    }
}

/// An optional protobuf message.
pub(crate) mod optional_message {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        message: &Option<impl prost::Message>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let bytes = message.as_ref().map(prost::Message::encode_to_vec);
        bytes
            .map(|encoded| BASE64_STANDARD.encode(encoded))
            .serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, M: prost::Message + Default>(
        from: D,
    ) -> Result<Option<M>, D::Error> {
        let read = |text: String| M::decode(&*decode::<D>(&text)?).map_err(D::Error::custom);
        Option::deserialize(from)?.map(read).transpose()
    }
}

/// Resource limits. The amounts are strings, because JSON has no infinity.
pub(crate) mod limits {
    use std::collections::BTreeMap;

    use allotment_types::ResourceName;

    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        limits: &BTreeMap<ResourceName, f64>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let limits = limits.iter();
        to.collect_map(limits.map(|(name, amount)| (name.as_str(), amount.to_string())))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<BTreeMap<ResourceName, f64>, D::Error> {
        let read = |(name, amount): (String, String)| {
            Ok((
                ResourceName::from(&*name),
                amount.parse().map_err(D::Error::custom)?,
            ))
        };
        BTreeMap::deserialize(from)?.into_iter().map(read).collect()
    }
}

/// An optional task policy.
pub(crate) mod policy {
    use std::time::Duration;

    use super::*;
    use crate::demand::{RunTime, TaskPolicy};

    #[derive(Serialize, Deserialize)]
    #[serde(remote = "RunTime", rename_all = "snake_case")]
    enum EncodedRunTime {
        Unknown,
        Finite,
        AtMost(Duration),
        Unlimited,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(remote = "TaskPolicy")]
    struct PolicyFields {
        priority: i32,
        #[serde(with = "EncodedRunTime")]
        run_time: RunTime,
        demand: Option<String>,
        budget: Option<String>,
    }

    #[derive(Serialize, Deserialize)]
    struct EncodedPolicy(#[serde(with = "PolicyFields")] TaskPolicy);

    pub(crate) fn serialize<S: Serializer>(
        policy: &Option<TaskPolicy>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        policy.clone().map(EncodedPolicy).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<TaskPolicy>, D::Error> {
        Ok(Option::deserialize(from)?.map(|EncodedPolicy(policy)| policy))
    }
}
