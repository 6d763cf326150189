//! Implements the traits of `serde` by hand for the types that need validation. The other types
//! derive the traits.
//!
//! Each type refuses unknown fields. Otherwise a member with `"wieght": 2` would get the weight 1.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use crate::{
    hash_ring::HashRing,
    key::{KeyError, Keyspace, Policy, Slot, Slots},
    node::{Node, NodeId, Weight},
    planner::{Member, Move, Reason, Slack},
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
#[serde(deny_unknown_fields)]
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

/// A copy of a large id as a text. JavaScript rounds numbers above 2⁵³, but keeps texts. Binary
/// formats and CSV have no copy.
#[derive(Default, Serialize)]
#[serde(transparent)]
struct ExactId(Option<String>);

impl ExactId {
    fn of(id: Option<NodeId>, serializer: &impl Serializer) -> Self {
        let large = id.filter(|id| id.0 > 1 << 53 && takes_optional_fields(serializer));
        Self(large.map(|id| id.to_string()))
    }

    fn is_absent(&self) -> bool {
        self.0.is_none()
    }

    fn id(&self) -> Option<NodeId> {
        self.0.as_ref()?.parse().ok().map(NodeId)
    }
}

/// Whether the values of one type can have different fields in this format. All rows of a CSV file
/// need the same columns. Serde cannot ask a format about this, so the name of its crate decides.
/// Writing each field in all formats would change the stored forms of both JSON and CSV.
fn takes_optional_fields<S: Serializer>(serializer: &S) -> bool {
    serializer.is_human_readable() && !std::any::type_name::<S::Error>().starts_with("csv")
}

impl<'de> Deserialize<'de> for ExactId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // A format without names of fields asks for each field, also for one that was not written.
        if !deserializer.is_human_readable() {
            return Ok(Self(None));
        }
        Option::deserialize(deserializer).map(Self)
    }
}

/// Returns `exact` if `read` is its rounded form. Programs print a rounded number with all its
/// digits, or with the fewest digits that identify it. Any other id is the choice of the author.
fn unrounded(read: NodeId, exact: Option<NodeId>) -> NodeId {
    let is_origin = |exact: &NodeId| {
        let rounded = exact.0 as f64;
        read.0 == rounded as u64 || read.to_string() == rounded.to_string()
    };
    exact.filter(is_origin).unwrap_or(read)
}

/// The serialized form of a [`Node`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Node", deny_unknown_fields)]
pub(crate) struct NodeForm {
    id: NodeId,
    weight: Weight,
    #[serde(default, skip_serializing_if = "ExactId::is_absent")]
    exact_id: ExactId,
}

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let exact_id = ExactId::of(Some(self.id), &serializer);
        NodeForm { id: self.id, weight: self.weight, exact_id }.serialize(serializer)
    }
}

impl From<NodeForm> for Node {
    fn from(form: NodeForm) -> Self {
        Self { id: unrounded(form.id, form.exact_id.id()), weight: form.weight }
    }
}

/// The serialized form of a [`Move`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Move", deny_unknown_fields)]
pub(crate) struct MoveForm {
    slot: Slot,
    from: Option<NodeId>,
    to: NodeId,
    reason: Reason,
    bytes: u64,
    #[serde(default, skip_serializing_if = "ExactId::is_absent")]
    exact_from: ExactId,
    #[serde(default, skip_serializing_if = "ExactId::is_absent")]
    exact_to: ExactId,
}

impl Serialize for Move {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { slot, from, to, reason, bytes } = *self;
        let [exact_from, exact_to] = [from, Some(to)].map(|id| ExactId::of(id, &serializer));
        MoveForm { slot, from, to, reason, bytes, exact_from, exact_to }.serialize(serializer)
    }
}

impl From<MoveForm> for Move {
    fn from(form: MoveForm) -> Self {
        let MoveForm { slot, from, to, reason, bytes, exact_from, exact_to } = form;
        let from = from.map(|from| unrounded(from, exact_from.id()));
        Self { slot, from, to: unrounded(to, exact_to.id()), reason, bytes }
    }
}

/// The serialized form of a [`Member`]. In formats with named fields, only the name is necessary.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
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
    #[serde(default, skip_serializing_if = "ExactId::is_absent")]
    exact_id: ExactId,
}

impl Serialize for Member {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { id, name, weight, zone, draining } = self.clone();
        // The reader can compute the usual id from the name.
        let exact_id = ExactId::of((id != NodeId::named(&name)).then_some(id), &serializer);
        let (id, weight) = (Some(id), Some(weight));
        MemberForm { name, id, weight, zone, draining, exact_id }.serialize(serializer)
    }
}

impl From<MemberForm> for Member {
    fn from(form: MemberForm) -> Self {
        let MemberForm { name, id, weight, zone, draining, exact_id } = form;
        let named = NodeId::named(&name);
        let id = id.map_or(named, |id| unrounded(id, exact_id.id().or(Some(named))));
        Self { id, name, weight: weight.unwrap_or(Weight::ONE), zone, draining }
    }
}

/// The serialized form of a [`HashRing`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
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
