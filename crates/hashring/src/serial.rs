//! Implements the traits of `serde` by hand for the types that need validation. The other types
//! derive the traits.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use crate::{
    hash_ring::HashRing,
    key::{KeyError, Keyspace, Policy, Slots},
    node::{NodeId, Weight},
    planner::{Member, Slack},
    table::Table,
};

/// Serializes a weight as a number, such as `1.5`. A normal node has the weight 1.
impl Serialize for Weight {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (f64::from(self.thousandths()) / 1_000.0).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Weight {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Weight::new(f64::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Serializes a slack as a number of thousandths.
impl Serialize for Slack {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Slack {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let slack = u32::deserialize(deserializer)?;
        Slack::thousandths(slack).ok_or_else(|| {
            D::Error::custom(format_args!(
                "a slack of {slack} thousandths: at most 1000 are possible"
            ))
        })
    }
}

/// Serializes the number of slots.
impl Serialize for Slots {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.count().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Slots {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Slots::new(u32::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Serializes the bytes of [`Table::encode`].
impl Serialize for Table {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.encode().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Table {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Table::decode(&Vec::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// The serialized form of a [`Keyspace`].
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyspaceForm {
    slots: Slots,
    policies: Vec<(Vec<u8>, Policy)>,
}

impl From<Keyspace> for KeyspaceForm {
    fn from(keys: Keyspace) -> Self {
        Self { slots: keys.slots, policies: keys.policies }
    }
}

impl TryFrom<KeyspaceForm> for Keyspace {
    type Error = KeyError;

    fn try_from(form: KeyspaceForm) -> Result<Self, KeyError> {
        Keyspace::new(form.slots, form.policies)
    }
}

/// The serialized form of a [`Member`]. In formats with named fields, only the name is necessary.
#[derive(Serialize, Deserialize)]
pub(crate) struct MemberForm {
    name: String,
    #[serde(default)]
    id: Option<NodeId>,
    #[serde(default)]
    weight: Option<Weight>,
    #[serde(default)]
    zone: Option<String>,
    #[serde(default)]
    draining: bool,
}

impl From<Member> for MemberForm {
    fn from(member: Member) -> Self {
        let Member { id, name, weight, zone, draining } = member;
        Self { name, id: Some(id), weight: Some(weight), zone, draining }
    }
}

impl From<MemberForm> for Member {
    fn from(form: MemberForm) -> Self {
        let MemberForm { name, id, weight, zone, draining } = form;
        let id = id.unwrap_or_else(|| NodeId::named(&name));
        Self { id, name, weight: weight.unwrap_or(Weight::ONE), zone, draining }
    }
}

/// The serialized form of a [`HashRing`].
#[derive(Serialize, Deserialize)]
struct RingForm<N, F> {
    nodes: N,
    former: F,
}

impl<T: Serialize> Serialize for HashRing<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        RingForm { nodes: &self.nodes, former: &self.former }.serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for HashRing<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let RingForm { nodes, former } = RingForm::deserialize(deserializer)?;
        HashRing::restore(nodes, former).map_err(D::Error::custom)
    }
}
