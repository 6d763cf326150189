//! Defines the membership changes that members send to the leader.

/// A membership change that the leader must execute.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Change {
    /// Adds a member.
    #[prost(message, tag = "1")]
    Add(Add),
    /// Removes the member with this id.
    #[prost(fixed64, tag = "2")]
    Remove(u64),
    /// Changes the peer addresses of a member.
    #[prost(message, tag = "3")]
    Update(Update),
    /// Promotes the learner with this id to a voter.
    #[prost(fixed64, tag = "4")]
    Promote(u64),
    /// Replaces a member that lost its disk.
    #[prost(message, tag = "6")]
    Replace(Replace),
}

/// A new member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Add {
    /// The peer addresses of the new member.
    #[prost(string, repeated, tag = "1")]
    pub peer_urls: Vec<String>,
    /// Whether the new member stays a learner until a client promotes it.
    #[prost(bool, tag = "2")]
    pub learner: bool,
}

/// New peer addresses of a member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Update {
    /// The id of the member whose addresses change.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The addresses that replace all current peer addresses of the member.
    #[prost(string, repeated, tag = "2")]
    pub peer_urls: Vec<String>,
}

/// Replaces a member that lost its disk. A repeated request has no further effect.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Replace {
    /// The id of the lost member.
    #[prost(fixed64, tag = "1")]
    pub former: u64,
    /// The id of the new member. The new member has the same peer addresses as the lost one.
    #[prost(fixed64, tag = "2")]
    pub by: u64,
}
