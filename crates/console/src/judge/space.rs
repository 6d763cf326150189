//! Checks the data of a store: its alarms, its quota, and the room for it on the disks.

use conclave_api::etcdserverpb::AlarmType;
use conclave_catalog::DEFAULT;
use conclave_metrics::{ReplicaFacts, is_almost_full};

use super::{Case, Kind, NO_MEMBER, largest_replica};
use crate::problems::bytes;

/// The quota, if the replica uses most of it.
pub(super) fn near_quota(replica: ReplicaFacts) -> Option<u64> {
    replica.quota_bytes.filter(|quota| is_almost_full(replica.size_bytes, *quota))
}

impl Case<'_> {
    fn any_replica(&self, test: fn(ReplicaFacts) -> bool) -> bool {
        self.views.iter().filter_map(|view| view.facts.replica).any(test)
    }

    /// The members that an alarm of `default` names. A client can raise an alarm that names none.
    fn alarmed(&self, alarm: AlarmType) -> Vec<u64> {
        if self.store.id != DEFAULT.0 {
            return Vec::new();
        }
        let members = self.reports.members.iter();
        let alarmed = members.filter(|member| super::members::has_alarm(member, alarm));
        alarmed.map(|member| member.id).collect()
    }

    pub(super) fn corruption(&mut self) {
        if !self.any_replica(|replica| replica.is_corrupt) {
            return;
        }
        let alarmed = self.alarmed(AlarmType::Corrupt);
        if alarmed.is_empty() {
            self.add(
                Kind::Corrupt,
                "The alarm CORRUPT is active: a client has raised it, or replicas differ.",
                "See docs/operations/hash-checks.md. If the data is right, a client of the store \
                 ends the alarm with \"etcdctl alarm disarm\".",
            );
        }
        for member in alarmed {
            let name = self.reports.names.of([member]);
            let cause =
                format!("Member {name} has other data than the other members (alarm CORRUPT).");
            let remedy = "If it has stopped, start it with its usual flags and --rejoin. If it \
                          still runs, see \"Compare the data of members\" in \
                          docs/operations/hash-checks.md.";
            self.add(Kind::Corrupt, cause, remedy).member = member;
        }
    }

    pub(super) fn quota(&mut self) {
        let Some(largest) = largest_replica(self.views) else { return };
        let name = &self.store.name;
        let used =
            |quota| format!("uses {} of its quota of {}", bytes(largest.size_bytes), bytes(quota));
        let make_room = || {
            if self.store.id == DEFAULT.0 {
                return "Raise --quota-backend-bytes on all members, or delete keys and run \
                        `conclave store compact default`"
                    .to_owned();
            }
            format!(
                "Raise the quota with `conclave store set {name} --quota-bytes=BYTES`, or delete \
                 keys and run `conclave store compact {name}`"
            )
        };
        let is_full = self.any_replica(|replica| replica.is_full);
        let (kind, cause, remedy) = match (is_full, near_quota(largest)) {
            (true, Some(quota)) => (
                Kind::Full,
                format!("The store is full (alarm NOSPACE): it {}.", used(quota)),
                make_room(),
            ),
            (true, None) => (
                Kind::Full,
                "The alarm NOSPACE refuses new data, although the quota is not used up.".to_owned(),
                format!("If the alarm stays, run `conclave store compact {name}`"),
            ),
            (false, Some(quota)) => {
                (Kind::AlmostFull, format!("The store {}.", used(quota)), make_room())
            }
            (false, None) => return,
        };
        let member = self.alarmed(AlarmType::Nospace).first().copied().unwrap_or(NO_MEMBER);
        self.add(kind, cause, remedy).member = member;
    }

    pub(super) fn growth(&mut self) {
        let members = self.members(|view| view.facts.outgrows_disk);
        if !members.is_empty() {
            self.add(
                Kind::OutgrowsDisk,
                format!(
                    "New data is refused, because the store would fill the disks of {members}."
                ),
                format!(
                    "Enlarge the disks or add nodes. Or let the tenant delete most of the data, \
                     and run `conclave store compact {}`. See docs/operations/disks.md.",
                    self.store.name
                ),
            );
        }
    }
}
