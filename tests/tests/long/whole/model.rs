//! Knows what each store must contain. Each write creates a new key, so the data of a store is a
//! set of writes. All times count from the start of the run.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::ResponseHeader;
use parking_lot::Mutex;
use testbed::{Process, elapsed};

use crate::whole::secrets::Logins;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    Active,
    Deleted,
    Purged,
}

#[derive(Default)]
pub(crate) struct Store {
    pub(crate) name: String,
    /// The index of the cluster.
    pub(crate) cluster: usize,
    /// The id in the catalog.
    pub(crate) id: u64,
    pub(crate) state: State,
    /// The directories with valid credentials. Without any, the administrator's certificate works.
    pub(crate) credentials: Vec<PathBuf>,
    pub(crate) revoked: Vec<PathBuf>,
    pub(crate) logins: Logins,
    /// Whether the store has public keys of its own.
    pub(crate) has_recipients: bool,
    /// The index of the store whose credentials open this store too.
    pub(crate) home: Option<usize>,
    /// For a standby, the index of its source.
    pub(crate) source: Option<usize>,
    /// The tenant's process. For a standby, the command that follows the source.
    pub(crate) user: Option<Process>,
    /// The time at which the store has got its present id.
    pub(crate) since: Duration,
    pub(crate) data: Arc<Mutex<Data>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Write {
    pub(crate) began: Duration,
    /// When a client has learned that the store has the write, and its revision. `None` if the
    /// store may or may not have it.
    pub(crate) confirmed: Option<(Duration, i64)>,
}

#[derive(Default)]
pub(crate) struct Data {
    /// The store has no other keys than these.
    pub(crate) writes: BTreeMap<String, Write>,
    /// The headers of one client's linearizable reads, in their order.
    pub(crate) headers: Vec<ResponseHeader>,
    /// Until this time, a command may have replaced the data. `Duration::MAX` while it runs.
    pub(crate) replaced_until: Duration,
}

impl Data {
    pub(crate) fn begin(&mut self, key: &str) {
        self.writes.insert(key.to_owned(), Write { began: elapsed(), confirmed: None });
    }

    pub(crate) fn confirm(&mut self, key: &str, revision: i64) {
        // Otherwise the write may have reached the store that a command was replacing.
        if let Some(write) =
            self.writes.get_mut(key).filter(|write| write.began > self.replaced_until)
        {
            write.confirmed.get_or_insert((elapsed(), revision));
        }
    }

    /// The keys of the writes that were confirmed before this time, with their revisions.
    pub(crate) fn confirmed_before(&self, time: Duration) -> Vec<(String, i64)> {
        let all = self.writes.iter().filter_map(|(key, write)| Some((key, write.confirmed?)));
        all.filter(|(_, (at, _))| *at < time)
            .map(|(key, (_, revision))| (key.clone(), revision))
            .collect()
    }

    /// Whether a client has written since the last replacement of the data.
    pub(crate) fn has_new_writes(&self) -> bool {
        let is_new = |write: &Write| write.began > self.replaced_until && write.confirmed.is_some();
        self.writes.values().any(is_new)
    }

    /// Compares the result of a read that began at `asked`. What the read has found must stay.
    pub(crate) fn compare(&mut self, found: &BTreeMap<String, i64>, asked: Duration) -> Result<()> {
        for (key, revision) in self.confirmed_before(asked) {
            ensure!(
                found.get(&key) == Some(&revision),
                "check durability: {key} of revision {revision} is lost"
            );
        }
        for (key, revision) in found {
            let Some(write) = self.writes.get_mut(key) else {
                anyhow::bail!("check commands: {key} was discarded, or belongs to another store");
            };
            write.confirmed.get_or_insert((elapsed(), *revision));
        }
        Ok(())
    }

    /// Discards the confirmed writes above a revision, except those to the new store. Returns their
    /// keys.
    pub(crate) fn cut(&mut self, revision: i64) -> BTreeSet<String> {
        let is_later = |_: &String, write: &mut Write| {
            write.began <= self.replaced_until
                && write.confirmed.is_some_and(|(_, own)| own > revision)
        };
        self.writes.extract_if(.., is_later).map(|(key, _)| key).collect()
    }

    /// Allows the store to have any part of these writes.
    pub(crate) fn allow(&mut self, writes: &BTreeMap<String, Write>) {
        for (key, write) in writes {
            self.writes.entry(key.clone()).or_insert(Write { confirmed: None, ..*write });
        }
    }

    /// Allows the store to have lost any of its writes.
    pub(crate) fn doubt(&mut self) {
        self.writes.values_mut().for_each(|write| write.confirmed = None);
    }

    /// Allows the store to have lost the writes that were confirmed after this time.
    pub(crate) fn doubt_after(&mut self, time: Duration) {
        for write in self.writes.values_mut() {
            write.confirmed.take_if(|(at, _)| *at >= time);
        }
    }

    pub(crate) fn check_headers(&self) -> Result<()> {
        let mut last_revision = None;
        let mut terms = BTreeMap::new();
        for header in &self.headers {
            let revision = last_revision.replace(header.revision);
            let term = terms.insert((header.cluster_id, header.member_id), header.raft_term);
            ensure!(
                revision <= Some(header.revision) && term <= Some(header.raft_term),
                "check order: {header:?} follows the revision {revision:?} and the term {term:?}"
            );
        }
        Ok(())
    }
}
