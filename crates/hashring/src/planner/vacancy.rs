//! Decides how many replicas of each slot get a node if there are too few nodes or zones.

use std::{collections::BTreeSet, fmt};

use super::{Cluster, PlanError};
use crate::table::Table;

/// Reports that some places of each slot get no node, because there are too few nodes or zones.
///
/// These places stay as they are: they are vacant, or they keep a node that is draining or no
/// longer a member. As soon as another node joins, a new plan fills them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Vacancy {
    /// The number of replicas that each slot should have.
    pub replicas: u8,
    /// For each slot, the number of replicas that get a node.
    pub placed: u8,
    /// True if the cause is too few zones: there are more nodes, but their zones already have a
    /// replica of the slot.
    pub lacks_zones: bool,
}

impl Vacancy {
    /// Compares the table with the nodes of the cluster. Returns `None` if each replica can get a
    /// node.
    pub(super) fn of(table: &Table, cluster: &Cluster) -> Option<Self> {
        let takers = || cluster.members.iter().filter(|member| !member.draining);
        let named: BTreeSet<&str> = takers().filter_map(|member| member.zone.as_deref()).collect();
        let nodes = takers().count();
        let zones = named.len() + takers().filter(|member| member.zone.is_none()).count();
        let replicas = usize::from(table.replicas);
        let placed = if cluster.may_share_zones { nodes } else { zones };
        (placed < replicas).then_some(Self {
            replicas: table.replicas,
            placed: placed as u8,
            lacks_zones: placed < nodes,
        })
    }
}

impl fmt::Display for Vacancy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { replicas, placed, lacks_zones } = self;
        let what = if *lacks_zones { "zones" } else { "nodes" };
        write!(
            f,
            "{placed} of {replicas} replicas of each slot get a node: there are too few {what}"
        )
    }
}

/// Shortens each row to `placed` places, and keeps the nodes with the lowest `rank`. Nodes of rank
/// 0 always stay.
///
/// # Errors
/// [`PlanError::TooFewZones`] if a row has more than `placed` nodes of rank 0. The cluster has at
/// least `placed` zones, so this can happen only if some of these nodes share a zone.
pub(super) fn leave_places(
    cells: &[u16],
    replicas: usize,
    placed: usize,
    rank: impl Fn(u16) -> u8,
) -> Result<Vec<u16>, PlanError> {
    let mut kept = Vec::with_capacity(cells.len() / replicas * placed);
    for row in cells.chunks(replicas) {
        let mut places: Vec<usize> = (0..replicas).collect();
        places.sort_by_key(|place| rank(row[*place]));
        if rank(row[places[placed]]) == 0 {
            return Err(PlanError::TooFewZones { replicas: replicas as u8, zones: placed });
        }
        places.truncate(placed);
        places.sort_unstable();
        kept.extend(places.into_iter().map(|place| row[place]));
    }
    Ok(kept)
}
