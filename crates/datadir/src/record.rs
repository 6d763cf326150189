//! Reads and writes the identity file. This file contains the member's initial configuration, the
//! directory of the log, and the progress of `--force-new-cluster`.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use conclave_config::{
    Config, addresses,
    engine::Engine,
    layout::{IDENTITY, IDENTITY_NEW, replace},
    url::Url,
};
use conclave_consensus::Quorums;
use conclave_kv::feature::{LEVEL, LEVEL_FIRST};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    FORMAT, FORMAT_MAX,
    error::{DataDirError, failed},
    format_at, sync_directory,
};
use crate::identity::{self, Bootstrap, Identity, Peer};

/// The contents of the identity file. Ids are hexadecimal texts, because JSON numbers lose
/// precision beyond 2⁵³.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    format: u32,
    #[serde(default)]
    cluster_id: String,
    #[serde(default = "first_engine")]
    engine: String,
    #[serde(default)]
    member_id: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    token: String,
    #[serde(default)]
    founding: bool,
    #[serde(default)]
    replica: String,
    #[serde(default)]
    elect_quorum: u8,
    /// In this field and in `elect_quorum`, zero means that a quorum is a majority.
    #[serde(default)]
    commit_quorum: u8,
    #[serde(default)]
    incarnation: String,
    #[serde(default)]
    members: Vec<MemberFile>,
    /// The log's directory, if it is not inside the data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) wal_dir: Option<PathBuf>,
    /// The clusters that this member left because of `--force-new-cluster`, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_clusters: Vec<String>,
    /// The progress of `--force-new-cluster`. The flag takes effect only if this field is `None`.
    /// After the change is complete, the field returns to `None` when the member starts without the
    /// flag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) forced: Option<Forced>,
    /// Whether the other members have proved that this member's data is wrong.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) fenced: bool,
    /// Whether `--rejoin` was already set when the other members proved that the data is wrong.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) fenced_with_rejoin: bool,
    /// See [`DefaultQuota`](super::DefaultQuota).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) default_quota: bool,
}

/// The steps of `--force-new-cluster` that the identity file can record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Forced {
    /// The member has left its cluster, but the log may still contain the old members.
    Begun,
    /// The change is complete, so the member now ignores `--force-new-cluster`. The flag can have
    /// an effect again only after a start without it.
    Done,
}

/// The consensus engine if the identity file names none. The first versions had only Raft.
fn first_engine() -> String {
    Engine::Raft.name().to_owned()
}

#[derive(Debug, Serialize, Deserialize)]
struct MemberFile {
    id: String,
    name: String,
    peer_urls: Vec<String>,
    /// Id of the member's replica. Empty if the id was not recorded.
    #[serde(default)]
    replica: String,
}

pub(super) fn read(path: &Path) -> Result<Option<Record>, DataDirError> {
    let file = path.join(IDENTITY);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(DataDirError::Damaged { path: file, reason: error.to_string() });
        }
        Err(error) => return Err(failed("read the identity file", &file)(error)),
    };
    let identity: Record = serde_json::from_str(&text)
        .map_err(|error| DataDirError::Damaged { path: file, reason: error.to_string() })?;
    if !(FORMAT..=FORMAT_MAX).contains(&identity.format) {
        return Err(DataDirError::Format { path: path.to_owned(), found: identity.format });
    }
    Ok(Some(identity))
}

impl Record {
    pub(super) fn of(bootstrap: &Bootstrap, config: &Config) -> Self {
        let member = |peer: &Peer| MemberFile {
            id: format!("{:x}", peer.id),
            name: peer.name.clone(),
            peer_urls: peer.peer_urls.iter().map(ToString::to_string).collect(),
            replica: format!("{:x}", peer.replica),
        };
        Self {
            format: FORMAT,
            cluster_id: format!("{:x}", bootstrap.identity.cluster_id),
            engine: config.engine.name().to_owned(),
            member_id: format!("{:x}", bootstrap.identity.member_id),
            name: config.name.clone(),
            token: config.initial_cluster_token.clone(),
            founding: bootstrap.founding,
            replica: format!("{:x}", bootstrap.replica),
            elect_quorum: bootstrap.quorums.map_or(0, |sizes| sizes.elect),
            commit_quorum: bootstrap.quorums.map_or(0, |sizes| sizes.commit),
            incarnation: format!("{:x}", bootstrap.incarnation),
            members: bootstrap.members.iter().map(member).collect(),
            wal_dir: None,
            former_clusters: Vec::new(),
            forced: config.force_new_cluster.then_some(Forced::Done),
            fenced: false,
            fenced_with_rejoin: false,
            default_quota: false,
        }
    }

    pub(super) fn bootstrap(&self, path: &Path) -> Result<Bootstrap, DataDirError> {
        let damaged = |reason: String| DataDirError::Damaged { path: path.join(IDENTITY), reason };
        let id = |text: &str| {
            u64::from_str_radix(text, 16)
                .ok()
                .filter(|id| *id > 0)
                .ok_or_else(|| damaged(format!("{text:?} is not an id")))
        };
        let member = |member: &MemberFile| {
            let urls = member.peer_urls.iter().map(|url| Url::parse(url));
            let peer_urls =
                urls.collect::<Result<_, _>>().map_err(|error| damaged(error.to_string()))?;
            let replica = u64::from_str_radix(&member.replica, 16).unwrap_or_default();
            Ok::<_, DataDirError>(Peer {
                id: id(&member.id)?,
                name: member.name.clone(),
                peer_urls,
                replica,
            })
        };
        let mut members = self.members.iter().map(member).collect::<Result<Vec<_>, _>>()?;
        if self.founding {
            identity::number_founders(&mut members);
        }
        let identity =
            Identity { cluster_id: id(&self.cluster_id)?, member_id: id(&self.member_id)? };
        // Remove the other members from `members` only after `--force-new-cluster` is complete.
        // Until then, the membership in the log still contains them.
        if !self.former_clusters.is_empty() && self.forced != Some(Forced::Begun) {
            members.retain(|member| member.id == identity.member_id);
        }
        Ok(Bootstrap {
            identity,
            members,
            founding: self.founding,
            replica: id(&self.replica)?,
            quorums: self.quorums(),
            incarnation: id(&self.incarnation)?,
        })
    }

    fn quorums(&self) -> Option<Quorums> {
        let (elect, commit) = (self.elect_quorum, self.commit_quorum);
        (elect > 0 && commit > 0).then_some(Quorums { elect, commit })
    }

    /// The consensus engine that has written the data.
    pub(super) fn engine(&self, path: &Path) -> Result<Engine, DataDirError> {
        Engine::named(&self.engine).ok_or_else(|| DataDirError::Damaged {
            path: path.join(IDENTITY),
            reason: format!("{:?} is no engine", self.engine),
        })
    }

    /// Checks that the data was written by the same consensus engine that `config` selects.
    pub(super) fn check(&self, path: &Path, config: &Config) -> Result<(), DataDirError> {
        let engine = self.engine(path)?;
        if engine != config.engine {
            let (path, configured) = (path.to_owned(), config.engine);
            return Err(DataDirError::OtherEngine { path, found: engine, configured });
        }
        Ok(())
    }

    /// Returns the flags that contradict the member's initial configuration. They have no effect,
    /// because they matter only at the first start.
    pub(super) fn ignored(&self, bootstrap: &Bootstrap, config: &Config) -> Vec<&'static str> {
        let listed = config.initial_cluster.values().flatten().map(addresses::normalize);
        let known =
            bootstrap.members.iter().flat_map(|peer| &peer.peer_urls).map(addresses::normalize);
        let others_listed = config.initial_cluster.len() > 1;
        let flags = [
            (
                "--initial-cluster",
                others_listed && listed.collect::<BTreeSet<_>>() != known.collect::<BTreeSet<_>>(),
            ),
            ("--initial-cluster-token", self.token != config.initial_cluster_token),
            (
                "--elect-quorum and --commit-quorum",
                config.quorums.is_some() && config.quorums != self.quorums(),
            ),
        ];
        flags.into_iter().filter(|(_, differs)| *differs).map(|(flag, _)| flag).collect()
    }

    /// The clusters that this member has left, the oldest first.
    pub(super) fn former_clusters(&self) -> Vec<u64> {
        self.former_clusters.iter().filter_map(|id| u64::from_str_radix(id, 16).ok()).collect()
    }

    /// Records that this member leaves its cluster and continues alone under another cluster id.
    pub(super) fn leave_cluster(&mut self, next: u64) {
        self.former_clusters.push(std::mem::replace(&mut self.cluster_id, format!("{next:x}")));
        (self.elect_quorum, self.commit_quorum) = (0, 0);
        self.forced = Some(Forced::Begun);
    }

    /// The feature level that a version must support to open the directory.
    pub(super) fn required_level(&self) -> u32 {
        (LEVEL_FIRST..=LEVEL)
            .rev()
            .find(|level| self.format >= format_at(*level))
            .unwrap_or(LEVEL_FIRST)
    }

    /// Sets the feature level that a version must support to open the directory, and
    /// [writes](Self::write) the record.
    pub(super) fn raise_required_level(
        &mut self,
        level: u32,
        path: &Path,
    ) -> Result<(), DataDirError> {
        let before = std::mem::replace(&mut self.format, format_at(level));
        self.write(path).inspect_err(|_| self.format = before)
    }

    /// Writes the record. After a crash, the file has either its old or its new contents.
    pub(super) fn write(&mut self, path: &Path) -> Result<(), DataDirError> {
        let temporary = path.join(IDENTITY_NEW);
        replace(&temporary, &path.join(IDENTITY), self)
            .map_err(failed("write the identity file", &temporary))?;
        sync_directory(path)
    }
}

/// A shared handle to the `Record` of an open data directory. Other parts of the node use it to
/// change single values in the record.
#[derive(Debug)]
pub(super) struct SharedRecord {
    pub(super) record: Arc<Mutex<Record>>,
    path: PathBuf,
    /// The lock of the directory. After the node has released the lock, all changes of the
    /// directory are forbidden.
    lock: Weak<File>,
}

impl SharedRecord {
    pub(super) fn new(path: &Path, record: Arc<Mutex<Record>>, lock: &Arc<File>) -> Self {
        Self { record, path: path.to_owned(), lock: Arc::downgrade(lock) }
    }

    /// Calls `change` with the record and the path of the directory. `change` must write the
    /// record.
    ///
    /// # Errors
    /// The disk fails, or the node has stopped and released the directory.
    pub(super) fn change(
        &self,
        change: impl FnOnce(&mut Record, &Path) -> Result<(), DataDirError>,
    ) -> Result<(), DataDirError> {
        let Some(_locked) = self.lock.upgrade() else {
            return Err(DataDirError::Locked(self.path.clone()));
        };
        change(&mut self.record.lock(), &self.path)
    }
}
