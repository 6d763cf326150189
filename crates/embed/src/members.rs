//! Shows, adds and removes the members of a running group.

use std::collections::BTreeMap;

use conclave_consensus::{MEMBERS_MAX, Membership, NodeId};
use tokio::time::timeout;

use crate::{
    MemberError, Node, RequestError, State,
    door::ask,
    entry::encode_members,
    roster::{Roster, RosterChange, has},
    upkeep::GROUP,
};

/// A member of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The address.
    pub address: String,
    /// Whether the member votes. A member from [`Node::add`] votes as soon as it has caught up.
    pub votes: bool,
    /// Whether the member is a non-voter, from [`Node::add_non_voter`].
    pub never_votes: bool,
    /// Whether the member leads the group.
    pub leads: bool,
    /// Whether the group has recorded the removal of the member, but has not completed it. Keep
    /// such a member running, because the group may need its vote.
    pub leaves: bool,
}

impl<S: State> Node<S> {
    /// The members of the group, as far as this node knows, ordered by address. A removed member
    /// stays in this list until its removal is complete.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let Ok((roster, membership)) = self.known_members() else { return Vec::new() };
        let leader = self.handle().ok().and_then(|handle| handle.role(GROUP)?.borrow().leader);
        let votes = |node| {
            let mut voters = membership.voters.iter().chain(&membership.outgoing);
            voters.any(|voter| membership.nodes.get(voter) == Some(&node))
        };
        let members = by_address(&roster, &membership).into_iter().map(|(address, node)| Member {
            address,
            votes: votes(node),
            never_votes: roster.never_votes(node),
            leads: leader == Some(node),
            leaves: !roster.has_node(node),
        });
        members.collect()
    }

    /// The address of the leader, as far as this node knows. After a pause, this can be a former
    /// leader. For work that only one node may do, use [`leaders`](Self::leaders).
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        self.members().into_iter().find(|member| member.leads).map(|member| member.address)
    }

    /// Adds the node at an address to the group. First [start](crate::Builder::start) the new node
    /// with an empty directory. The new node waits until it is added. There are two special cases:
    ///
    /// - If the address belongs to a member that has lost its directory, the new node replaces that
    ///   member.
    /// - If the node's [removal](Self::remove) is still incomplete, this call cancels the removal.
    ///
    /// This call waits until the node is a member. The node becomes a voter as soon as it has
    /// caught up.
    ///
    /// # Errors
    /// See [`MemberError`]. After an error, you can repeat the call.
    pub async fn add(&self, address: &str) -> Result<(), MemberError> {
        self.admit(address, false).await
    }

    /// Like [`add`](Self::add), but the node becomes a *non-voter*. It gets all commands, serves
    /// reads and back-ups, and forwards proposals. It never votes, never leads, and counts for no
    /// quorum, so the group does not wait for it.
    ///
    /// Use this method instead of `add` also to replace a non-voter that has lost its directory,
    /// and to cancel its removal. All members must run while the group gets its first non-voter,
    /// because this node checks that none of them has version 0.2.0 of this crate.
    ///
    /// # Errors
    /// See [`MemberError`]. After an error, you can repeat the call.
    pub async fn add_non_voter(&self, address: &str) -> Result<(), MemberError> {
        self.admit(address, true).await
    }

    async fn admit(&self, address: &str, never_votes: bool) -> Result<(), MemberError> {
        let to_absent = |why| MemberError::Absent { address: address.to_owned(), why };
        let transport = self.transport()?;
        let answer = ask(transport.connector(), address).await.map_err(to_absent)?;
        drop(transport);
        let (node, group) = (answer.node, answer.about.group.map(|group| group.assignment.group));
        if group.is_some_and(|group| group != self.inner.group) {
            return Err(MemberError::OtherGroup(address.to_owned()));
        }
        let (roster, membership) = self.newest_members().await?;
        if roster.has_other_role(node, never_votes) {
            return Err(MemberError::OtherRole(address.to_owned()));
        }
        if !roster.has_node(node) {
            let members = roster.listed.len();
            if members >= MEMBERS_MAX && !roster.listed.contains_key(address) {
                return Err(MemberError::TooMany(members));
            }
            if never_votes && !roster.has_voter_besides(address) {
                return Err(MemberError::OnlyMember(address.to_owned()));
            }
            if never_votes || roster.has_non_voters() {
                check_version(address, Ok(answer.about.knows_non_voters))?;
            }
            // After the first non-voter, the check above keeps the old version out.
            if never_votes && !roster.has_non_voters() {
                self.check_versions(by_address(&roster, &membership)).await?;
            }
            if group.is_none() && !has(&membership, node) {
                let address = address.to_owned();
                let change = if never_votes {
                    RosterChange::PutNonVoter { address, node: node.0 }
                } else {
                    RosterChange::Put { address, node: node.0 }
                };
                self.change(&change).await?;
            } else {
                self.change(&RosterChange::Keep { node: node.0 }).await?;
                if !self.known_members()?.0.has_node(node) {
                    return Err(MemberError::Removed(address.to_owned()));
                }
            }
        }
        self.wait_for(|roster, membership| {
            if !roster.has_node(node) {
                return Some(Err(MemberError::Reversed(address.to_owned())));
            }
            if roster.has_other_role(node, never_votes) {
                return Some(Err(MemberError::OtherRole(address.to_owned())));
            }
            (has(membership, node) && !membership.is_joint()).then_some(Ok(()))
        })
        .await
    }

    /// Asks each other member whether its version knows non-voters.
    async fn check_versions(&self, members: BTreeMap<String, NodeId>) -> Result<(), MemberError> {
        let transport = self.transport()?;
        for address in members.keys().filter(|address| *address != self.address()) {
            let answer = ask(transport.connector(), address).await;
            check_version(address, answer.map(|answer| answer.about.knows_non_voters))?;
        }
        Ok(())
    }

    /// Removes the member at an address from the group. This also works if the member is down. The
    /// removed node stops with [`Failure::Removed`](crate::Failure::Removed), and you can then
    /// delete its directory.
    ///
    /// To complete a removal, the group needs more than half of the remaining voters to be
    /// running. As long as too few are running, the member that you remove still votes, and this
    /// call returns [`MemberError::Incomplete`] after its time limit. Repeat the call to wait
    /// longer, or call [`add`](Self::add) to keep the member.
    ///
    /// # Errors
    /// See [`MemberError`]. After an error, you can repeat the call. If the group has completed the
    /// removal in the meantime, the repeated call returns [`MemberError::NotMember`].
    pub async fn remove(&self, address: &str) -> Result<(), MemberError> {
        let (roster, membership) = self.newest_members().await?;
        let members = by_address(&roster, &membership);
        let Some(node) = members.get(address).copied() else {
            let (address, members) = (address.to_owned(), members.into_keys().collect());
            return Err(MemberError::NotMember { address, members });
        };
        if roster.has_node(node) && roster.has_voter_besides(address) {
            self.change(&RosterChange::Remove { node: node.0 }).await?;
        }
        self.wait_for(|roster, membership| {
            match (roster.has_node(node), roster.has_voter_besides(address)) {
                (true, false) => Some(Err(MemberError::OnlyMember(address.to_owned()))),
                (true, true) => Some(Err(MemberError::Reversed(address.to_owned()))),
                (false, _) => {
                    let is_gone =
                        roster.members(membership).iter().all(|(_, other)| *other != node);
                    (is_gone && !membership.is_joint()).then_some(Ok(()))
                }
            }
        })
        .await
    }

    /// Changes the roster, which lists the members that the group should have. The leader then
    /// adapts the membership to the roster.
    async fn change(&self, change: &RosterChange) -> Result<(), MemberError> {
        let command = encode_members(change).map_err(RequestError::from)?;
        Ok(self.replicate(command, None).await.map(drop)?)
    }

    /// Waits until `outcome` returns the outcome of a change, or until the time limit expires.
    async fn wait_for(
        &self,
        outcome: impl Fn(&Roster, &Membership) -> Option<Result<(), MemberError>>,
    ) -> Result<(), MemberError> {
        let mut roster = self.inner.shared.roster.subscribe();
        let mut membership = self.handle()?.membership(GROUP).ok_or(MemberError::Incomplete)?;
        let waiting = async {
            let mut has_stopped = false;
            loop {
                let applied = membership.borrow_and_update().clone();
                let found = outcome(&roster.borrow_and_update(), &applied);
                if found.is_some() || has_stopped {
                    return found;
                }
                has_stopped = tokio::select! {
                    changed = roster.changed() => changed.is_err(),
                    changed = membership.changed() => changed.is_err(),
                };
            }
        };
        let found = timeout(self.inner.limits.request_timeout, waiting).await;
        found.ok().flatten().unwrap_or(Err(MemberError::Incomplete))
    }

    /// The current members. If any node has acknowledged a change before this call, the result
    /// includes that change.
    async fn newest_members(&self) -> Result<(Roster, Membership), RequestError> {
        self.barrier().await?;
        self.known_members()
    }

    pub(crate) fn known_members(&self) -> Result<(Roster, Membership), RequestError> {
        // Read the membership first and the roster second. A new node enters the roster before it
        // enters the membership. So the roster has the address of every node in the membership that
        // we read.
        let membership = self.handle()?.membership(GROUP).map(|now| now.borrow().clone());
        Ok((self.inner.shared.roster.borrow().clone(), membership.unwrap_or_default()))
    }
}

fn check_version(address: &str, knows_non_voters: Result<bool, String>) -> Result<(), MemberError> {
    let why = match knows_non_voters {
        Ok(true) => return Ok(()),
        Ok(false) => "runs an older version".to_owned(),
        Err(why) => format!("does not tell its version ({why})"),
    };
    Err(MemberError::Outdated { address: address.to_owned(), why })
}

/// Maps each address to its node. While a new node replaces an old one, the address maps to the new
/// node.
pub(crate) fn by_address(roster: &Roster, membership: &Membership) -> BTreeMap<String, NodeId> {
    let mut members = BTreeMap::new();
    members.extend(roster.members(membership));
    members
}
