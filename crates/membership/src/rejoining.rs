//! Lets a member that lost its disk return as a new replica (decision 4 in `docs/decisions`).
//!
//! The disk contained the record of the old replica's votes. So the old replica must never vote
//! again. The member chooses a new id, and asks another member to replace the old replica. The
//! leader removes the old replica and adds a new one in a single membership change. Like any other
//! new member, the new replica starts as a learner, and votes after it has caught up.
//!
//! # Invariants
//! 1. The leader never replaces a member that is still in contact with the leader.
//! 2. A change begins only if the active members can complete it and form a quorum afterwards.
//! 3. An empty directory can be a volume that is not mounted. So the replacement is refused if a
//!    store needs the old data, unless the operator gives up this store.
//! 4. The new member has the settings of the old one before it can get a replica.
//! 5. A repeated request, for example after the leader failed, has no further effect. The
//!    membership shows whether the new id already has a replica.

use std::io;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_backend::{Change, Replace};
use conclave_config::{Config, addresses::ResolvedHosts, url};
use conclave_consensus::{Membership, MembershipChange, NodeId, Progress, ReplicaId, Status};
use conclave_datadir::identity::{self, Bootstrap};
use conclave_transport::{Connector, Enquiry, HandshakeError, enquire};
use prost::Message as _;
use thiserror::Error;
use tokio::time::{Instant, sleep};

use super::{
    Members, PeerAdmission,
    changes::{has_quorums, is_active, reconfigure, register, replica_of, unregister},
    joining::{
        ClusterAnswer, JoinError, PAUSE, bootstrap, find_own_member, others, request_cluster_info,
    },
    wire::{ChangeResult, MemberInfo, PeerRequest},
};

/// Maximum time for all attempts, in election timeouts. The other members may need several
/// elections, or may be restarting.
const REJOIN_TIMEOUT_ELECTIONS: u32 = 60;
/// Maximum time for which the cluster can refuse the replacement, in election timeouts. The leader
/// must first notice that the old replica is gone. Time without a leader does not count.
const REFUSED_ELECTIONS: u32 = 10;
/// Maximum time for one attempt, in election timeouts. If the membership change has already begun,
/// it continues even after the attempt times out. The next attempt then finds the result.
const ATTEMPT_TIMEOUT_ELECTIONS: u32 = 2;

/// Why a member cannot rejoin.
#[derive(Debug, Error)]
pub enum RejoinError {
    /// The cluster does not accept the new replica.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// These stores would lose their last replica or their quorum.
    #[error(
        "these stores need the old data of this member: {}; mount its volume, or, if the data is \
         lost, add --give-up-stores={}",
        .0.join(", "),
        .0.join(",")
    )]
    Endangers(Vec<String>),
}

/// Replaces the lost replica of this member with a new one.
///
/// # Errors
/// Fails if the other members do not agree within `REJOIN_TIMEOUT_ELECTIONS` election timeouts.
/// Fails earlier if the flags select the wrong engine or name, or if a store needs the old data.
pub async fn rejoin(config: &Config, connector: &dyn Connector) -> Result<Bootstrap, RejoinError> {
    let mut others = others(config);
    if others.is_empty() {
        return Err(JoinError::NobodyElse.into());
    }
    let urls: Vec<String> =
        config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect();
    // All attempts use the same ids, so that a repeated request has no further effect.
    let by = identity::new_member_id(&urls, &config.initial_cluster_token);
    let incarnation = identity::new_incarnation();
    let mut hosts = ResolvedHosts::default();
    let until = Instant::now() + REJOIN_TIMEOUT_ELECTIONS * config.election_timeout;
    let mut has_warned = false;
    let mut accepts_loss = false;
    let mut refusals_left = REFUSED_ELECTIONS * config.election_timeout;
    loop {
        // Ask the members in turn, because one of them may be cut off from the leader.
        others.rotate_left(1);
        let began = Instant::now();
        let attempt = match request_cluster_info(&others, connector).await {
            Ok(latest) => match find_own_member(config, &latest.cluster, &mut hosts).await {
                Ok(this) if this.id == by => {
                    return Ok(bootstrap(this, &latest.cluster, &latest.about, incarnation));
                }
                Ok(former) => {
                    ask_to_replace(
                        config,
                        connector,
                        &latest,
                        former,
                        (by, incarnation),
                        accepts_loss,
                    )
                    .await
                }
                Err(error) => Err(error),
            },
            Err(error) => Err(error.map_or(JoinError::NobodyElse, JoinError::Nobody)),
        };
        match attempt {
            // The cluster now contains the new member. The next attempt finds it in the list of
            // members.
            Ok(endangered) if endangered.is_empty() => {}
            Ok(endangered) if endangered.iter().all(|it| config.give_up_stores.contains(it)) => {
                accepts_loss = true;
            }
            // The catalog learns of a store's new voter only after the store's leader. If this
            // member was that leader, the next one must report it first.
            Ok(endangered) => {
                sleep(PAUSE).await;
                let left = refusals_left.checked_sub(began.elapsed());
                refusals_left = left.ok_or(RejoinError::Endangers(endangered))?;
            }
            Err(why @ (JoinError::OtherEngine { .. } | JoinError::OtherName { .. })) => {
                return Err(why.into());
            }
            Err(why) if Instant::now() >= until => return Err(why.into()),
            Err(
                why @ (JoinError::Runs(_)
                | JoinError::NotAMember(_)
                | JoinError::TooFew(EtcdError::Unhealthy)),
            ) => {
                sleep(PAUSE).await;
                refusals_left = refusals_left.checked_sub(began.elapsed()).ok_or(why)?;
            }
            Err(why) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%why, "this member waits for a leader that can replace it");
                }
                sleep(PAUSE).await;
            }
        }
    }
}

/// Returns the stores because of which the cluster has refused, or none after the replacement.
async fn ask_to_replace(
    config: &Config,
    connector: &dyn Connector,
    latest: &ClusterAnswer,
    former: &MemberInfo,
    (by, incarnation): (u64, u64),
    accepts_loss: bool,
) -> Result<Vec<String>, JoinError> {
    let urls = || url::join(&config.initial_advertise_peer_urls);
    // The name is empty if no running member knows it.
    if !former.name.is_empty() && former.name != config.name {
        let (found, configured) = (former.name.clone(), config.name.clone());
        return Err(JoinError::OtherName { urls: urls(), found, configured });
    }
    let change = Change::Replace(Replace { former: former.id, by });
    let enquiry = Enquiry {
        node: NodeId(by),
        cluster: latest.about.cluster,
        incarnation,
        question: PeerRequest { accepts_loss, ..PeerRequest::of(change) }.encode_to_vec().into(),
    };
    let patience = ATTEMPT_TIMEOUT_ELECTIONS * config.election_timeout;
    let answer = match enquire(connector, &latest.address, &enquiry, patience).await {
        Ok(answer) => answer,
        Err(HandshakeError::Io(error)) if error.kind() == io::ErrorKind::TimedOut => {
            return Err(JoinError::TooFew(EtcdError::Timeout));
        }
        Err(error) => return Err(JoinError::Nobody(error)),
    };
    let result =
        ChangeResult::decode(answer.about).map_err(|_| JoinError::TooFew(EtcdError::Timeout))?;
    if !result.endangered.is_empty() {
        return Ok(result.endangered);
    }
    match result.outcome() {
        Ok(id) if id == by => Ok(Vec::new()),
        Ok(_) => Err(JoinError::TooFew(EtcdError::Stopped)),
        Err(EtcdError::MemberExist) => Err(JoinError::Runs(urls())),
        Err(EtcdError::MemberNotFound) => Err(JoinError::NotAMember(urls())),
        Err(error) => Err(JoinError::TooFew(error)),
    }
}

impl PeerAdmission {
    /// Answers a node that is not a member, or no longer a member. Such a node can only ask the
    /// cluster to replace its old replica.
    pub(super) async fn answer_rejoin_request(&self, question: Bytes) -> Bytes {
        let question = PeerRequest::decode(question).unwrap_or_default();
        let result = match (question.change, self.members()) {
            (Some(Change::Replace(replace)), Some(members)) => {
                members.replace_unless_needed(replace, question.accepts_loss).await
            }
            (Some(Change::Replace(_)), None) => ChangeResult::of(Err(EtcdError::Stopped)),
            _ => ChangeResult::of(Err(EtcdError::MemberNotFound)),
        };
        result.encode_to_vec().into()
    }
}

impl Members {
    async fn replace_unless_needed(&self, replace: Replace, accepts_loss: bool) -> ChangeResult {
        if !accepts_loss && let Some(succession) = self.succession() {
            let mut refusal = ChangeResult::of(Err(EtcdError::Unhealthy));
            refusal.endangered = succession.endangered_without(replace.former).await;
            if !refusal.endangered.is_empty() {
                return refusal;
            }
        }
        ChangeResult::of(self.change(Change::Replace(replace)).await)
    }

    /// Replaces a member that has lost its disk. The new member has the same addresses. If the old
    /// member was a voter or a future voter, the new member will become a voter.
    pub(super) async fn replace(
        &self,
        status: &Status,
        replace: Replace,
    ) -> Result<u64, EtcdError> {
        let Replace { former, by } = replace;
        let Some(changes) = replacement(&status.config, status.replica, &status.progress, replace)?
        else {
            return Ok(by);
        };
        let votes = status.config.voters.iter().any(|voter| status.config.nodes[voter].0 == former)
            || self.future_voters().contains(&former);
        let urls = self.addresses().remove(&former).unwrap_or_default();
        register(&self.group, by, &urls, votes).await?;
        if let Some(succession) = self.succession() {
            succession.pass_on(former, by).await?;
        }
        reconfigure(&self.group, &changes).await?;
        tracing::info!(
            former = format_args!("{former:x}"),
            by = format_args!("{by:x}"),
            "a member that lost its disk is replaced"
        );
        // Until this call succeeds, both members are registered with the same addresses. If the
        // call fails, the leader removes the old registration later.
        if let Err(error) = unregister(&self.group, former).await {
            tracing::debug!(%error, "the former member is still registered");
        }
        Ok(by)
    }
}

/// Returns the change that replaces one member with another, or `None` if the replacement is
/// already done. The removal and the addition are one change, so the member always has exactly one
/// replica.
fn replacement(
    membership: &Membership,
    leader: ReplicaId,
    others: &[Progress],
    Replace { former, by }: Replace,
) -> Result<Option<[MembershipChange; 2]>, EtcdError> {
    if replica_of(membership, by).is_some() {
        return Ok(None);
    }
    let replica = replica_of(membership, former).ok_or(EtcdError::MemberNotFound)?;
    let is_here = |replica| is_active(leader, others, replica);
    if is_here(replica) {
        return Err(EtcdError::MemberExist);
    }
    let changes = [MembershipChange::Remove(replica), MembershipChange::AddLearner(NodeId(by))];
    // After the change, the active members must be able to commit writes and also to elect a
    // leader. With custom quorum sizes, these two quorums can differ.
    if !membership.changed(&changes, ReplicaId(0)).is_ok_and(|next| has_quorums(&next, is_here)) {
        return Err(EtcdError::Unhealthy);
    }
    Ok(Some(changes))
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{Quorums, Slot};

    use super::*;

    /// Asks for the replacement of the last voter. The first voter is the leader, and the voters in
    /// `away` do not answer. Returns whether the membership must change.
    fn asked(voters: u64, quorums: Option<Quorums>, away: &[u64]) -> Result<bool, EtcdError> {
        let members = (1..=voters).map(|id| (ReplicaId(id), NodeId(id * 10)));
        let config = Membership::of_voters(members).with_quorums(quorums).unwrap();
        let other =
            |id| Progress { replica: ReplicaId(id), matched: Slot(9), active: !away.contains(&id) };
        let others: Vec<Progress> = (2..=voters).map(other).collect();
        let replace = Replace { former: voters * 10, by: 7 };
        replacement(&config, ReplicaId(1), &others, replace).map(|changes| changes.is_some())
    }

    #[test]
    fn a_member_is_replaced_only_if_it_is_down_and_the_others_keep_a_quorum() {
        let sizes = |elect, commit| Some(Quorums { elect, commit });
        assert_eq!(asked(3, None, &[3]), Ok(true));
        assert_eq!(asked(3, None, &[]), Err(EtcdError::MemberExist), "the member answers");
        assert_eq!(asked(1, None, &[]), Err(EtcdError::MemberExist), "the member leads");
        assert_eq!(asked(2, None, &[2]), Err(EtcdError::Unhealthy), "one of two is no majority");
        assert_eq!(asked(5, None, &[4, 5]), Ok(true));
        assert_eq!(asked(5, None, &[3, 4, 5]), Err(EtcdError::Unhealthy));
        assert_eq!(asked(3, sizes(2, 2), &[3]), Ok(true));
        assert_eq!(asked(5, sizes(4, 2), &[5]), Ok(true));
        assert_eq!(
            asked(5, sizes(4, 2), &[4, 5]),
            Err(EtcdError::Unhealthy),
            "the rest could not elect a leader"
        );
        assert_eq!(
            asked(3, sizes(3, 1), &[3]),
            Err(EtcdError::Unhealthy),
            "the rest could commit but not elect a leader"
        );
    }

    #[test]
    fn a_repeated_replacement_changes_nothing() {
        let config =
            Membership::of_voters([(ReplicaId(1), NodeId(10)), (ReplicaId(2), NodeId(20))]);
        let asked = |by| replacement(&config, ReplicaId(1), &[], Replace { former: 30, by });
        assert_eq!(asked(20), Ok(None));
        assert_eq!(asked(40), Err(EtcdError::MemberNotFound));
    }
}
