//! Checks that all members of a cluster see the same bucket.
//!
//! Equal URLs prove nothing: a path can be a local directory on each machine. So each member keeps
//! a *marker* in its bucket, `members/CLUSTER/MEMBER-SERIAL`, and regularly replaces it. A member
//! is *unseen* if it runs, but its marker is missing or stays the same. The second case is a copy
//! of a formerly shared directory. The check needs no agreeing clocks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use conclave_archive::{Bucket, BucketError};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Time between two checks while something is wrong or unknown.
const TICK: Duration = Duration::from_secs(3);
/// Time between two markers of a member.
const RENEW_EVERY: Duration = Duration::from_secs(300);
/// The time that a member gets for its first marker.
const FIRST_WITHIN: Duration = Duration::from_secs(9);
/// The time that a member gets for its next marker.
const NEXT_WITHIN: Duration = Duration::from_secs(900);

/// Finds the members that use another bucket than this member.
#[derive(Debug, Default)]
pub struct Probe {
    unseen: Mutex<Vec<u64>>,
    error: Mutex<Option<String>>,
}

impl Probe {
    /// The running members that write nothing to this member's bucket.
    pub fn unseen(&self) -> Vec<u64> {
        self.unseen.lock().clone()
    }

    /// Why this member's last attempt to list, create and delete has failed.
    pub fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    /// Checks the bucket until the future is dropped. `running` lists the members that run now.
    /// While all is well, the check costs three requests in five minutes.
    pub async fn run<I: IntoIterator<Item = u64>>(
        &self,
        bucket: &dyn Bucket,
        cluster: u64,
        member: u64,
        running: impl Fn() -> I,
    ) {
        let folder = format!("members/{cluster:016x}/");
        let (renew_at, others) = (Instant::now(), BTreeMap::new());
        let mut check = Check { bucket, folder, member, renew_at, others, undeleted: None };
        loop {
            let ids: Vec<u64> = running().into_iter().filter(|id| *id != member).collect();
            check.others.retain(|id, _| ids.contains(id));
            for id in ids {
                check.others.entry(id).or_insert((None, Instant::now() + FIRST_WITHIN));
            }
            if check.is_due() || self.error().is_some() {
                let error = check.look().await.err();
                if error.is_some() {
                    check.others.clear();
                }
                *self.error.lock() = error.map(|error| error.to_string());
            }
            *self.unseen.lock() = check.overdue().collect();
            sleep(TICK).await;
        }
    }
}

struct Check<'a> {
    bucket: &'a dyn Bucket,
    folder: String,
    member: u64,
    renew_at: Instant,
    /// The newest serial of each other member, and the deadline for its next one.
    others: BTreeMap<u64, (Option<u64>, Instant)>,
    /// The marker that the bucket has refused to delete. The member adds no others meanwhile.
    undeleted: Option<String>,
}

impl Check<'_> {
    fn overdue(&self) -> impl Iterator<Item = u64> {
        self.others.iter().filter(|(_, (_, until))| *until <= Instant::now()).map(|(id, _)| *id)
    }

    fn is_due(&self) -> bool {
        self.renew_at <= Instant::now()
            || self.others.values().any(|(serial, _)| serial.is_none())
            || self.overdue().next().is_some()
    }

    async fn look(&mut self) -> Result<(), BucketError> {
        if let Some(name) = &self.undeleted {
            self.bucket.delete(name).await?;
            self.undeleted = None;
        }
        let (listed, folder) = (self.bucket.list(&self.folder).await?, &self.folder);
        let stem = |member: u64| format!("{folder}{member:016x}-");
        let serials = |member| -> Vec<u64> {
            listed
                .iter()
                .filter_map(|of| of.name.strip_prefix(&stem(member))?.parse().ok())
                .collect()
        };
        for (id, known) in &mut self.others {
            let newest = serials(*id).into_iter().max();
            if newest != known.0 {
                *known = (newest, Instant::now() + NEXT_WITHIN);
            }
        }
        let (mut old, stem) = (serials(self.member), stem(self.member));
        old.sort_unstable();
        if old.is_empty() || self.renew_at <= Instant::now() {
            let serial = old.last().map_or(1, |last| last.wrapping_add(1));
            self.bucket.create(&format!("{stem}{serial}"), Bytes::from_static(b"\n")).await?;
            self.renew_at = Instant::now() + RENEW_EVERY;
        } else {
            old.pop();
        }
        for serial in old {
            let name = format!("{stem}{serial}");
            self.bucket.delete(&name).await.inspect_err(|_| self.undeleted = Some(name.clone()))?;
        }
        Ok(())
    }
}
