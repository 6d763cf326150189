//! Records the data directory id of each of the other members. This member refuses a node that has
//! a known member id but a different directory id.
//!
//! A different id means that the member has lost its disk, and so has forgotten its votes. If it
//! voted again, the cluster could elect a second leader and lose acknowledged writes. So such a
//! node must come back as a new member.
//!
//! Each data directory gets a random id when it is created. Members exchange these ids when they
//! connect. Each member records the other's id before it accepts the first message.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use conclave_config::layout::{PEERS, PEERS_NEW, replace};
use conclave_consensus::NodeId;
use conclave_transport::ClusterId;
use parking_lot::Mutex;

/// Maximum number of recorded members, including removed ones. At this limit, this member refuses
/// new members. No real cluster has that many members.
const KNOWN_MAX: usize = 4_096;
/// Maximum time that a new connection waits while another connection writes the file `PEERS`. After
/// this time, the new connection fails.
const RECORD_WAIT_MAX: Duration = Duration::from_secs(2);

/// The data directory ids of the other members, and the clusters that this member has left.
#[derive(Debug)]
pub struct KnownPeers {
    /// The data directory id of each member, by member id. The map contains only ids that are
    /// already on disk. No code holds the lock during disk access.
    known: Mutex<BTreeMap<u64, u64>>,
    /// Locked while an id is written to disk.
    recording: Mutex<()>,
    directory: PathBuf,
    /// The clusters that this member has left with `--force-new-cluster`. Their members are refused
    /// with [`Refusal::Removed`](conclave_transport::Refusal::Removed).
    former_clusters: Vec<u64>,
}

impl KnownPeers {
    /// Reads the recorded ids from this member's data directory. Later calls write new ids to the
    /// same directory.
    pub fn open(directory: &Path, former_clusters: Vec<u64>) -> io::Result<Self> {
        let known = match fs::read(directory.join(PEERS)) {
            Ok(text) => read(&text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(error),
        };
        let (known, directory) = (Mutex::new(known), directory.to_owned());
        Ok(Self { known, recording: Mutex::default(), directory, former_clusters })
    }

    /// Whether this member accepts `node` with the data directory id `incarnation`. If the node is
    /// unknown, records this id. See
    /// [`Doorkeeper::recognises`](conclave_transport::Doorkeeper::recognises).
    pub(super) fn recognises(&self, node: NodeId, incarnation: u64) -> io::Result<bool> {
        if incarnation == 0 {
            // Id 0 means that the peer runs a version that sends no directory id. Accept the peer.
            return Ok(true);
        }
        if let Some(recorded) = self.known.lock().get(&node.0) {
            return Ok(*recorded == incarnation);
        }
        let late = || io::Error::other("the disk is still writing the record of another member");
        let _one_at_a_time = self.recording.try_lock_for(RECORD_WAIT_MAX).ok_or_else(late)?;
        let mut known = self.known.lock().clone();
        if let Some(recorded) = known.get(&node.0) {
            return Ok(*recorded == incarnation);
        }
        if known.len() >= KNOWN_MAX {
            return Err(io::Error::other("the record of known members is full"));
        }
        known.insert(node.0, incarnation);
        write(&self.directory, &known)?;
        *self.known.lock() = known;
        Ok(true)
    }

    /// Returns the recorded id of a node's data directory.
    pub(super) fn incarnation(&self, node: NodeId) -> Option<u64> {
        self.known.lock().get(&node.0).copied()
    }

    /// Whether this member has recorded a different data directory for this node.
    pub(super) fn knows_otherwise(&self, node: NodeId, incarnation: u64) -> bool {
        incarnation != 0 && self.incarnation(node).is_some_and(|recorded| recorded != incarnation)
    }

    /// Whether this member has left the given cluster.
    pub(super) fn has_left(&self, cluster: ClusterId) -> bool {
        self.former_clusters.contains(&cluster.0)
    }
}

fn read(text: &[u8]) -> io::Result<BTreeMap<u64, u64>> {
    let recorded: BTreeMap<String, String> = serde_json::from_slice(text)?;
    let number = |text: &str| u64::from_str_radix(text, 16).map_err(io::Error::other);
    recorded.iter().map(|(node, directory)| Ok((number(node)?, number(directory)?))).collect()
}

/// Writes the file `PEERS`. The file is durable when this function returns.
fn write(directory: &Path, known: &BTreeMap<u64, u64>) -> io::Result<()> {
    let recorded: BTreeMap<String, String> =
        known.iter().map(|(node, number)| (format!("{node:x}"), format!("{number:x}"))).collect();
    replace(&directory.join(PEERS_NEW), &directory.join(PEERS), &recorded)?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_recognized_only_by_its_first_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let open = |former| KnownPeers::open(directory.path(), former);
        let first = open(Vec::new()).unwrap();
        assert!(first.recognises(NodeId(1), 7).unwrap() && first.recognises(NodeId(2), 7).unwrap());
        assert!(!first.recognises(NodeId(1), 8).unwrap());
        assert!(first.knows_otherwise(NodeId(1), 8) && !first.knows_otherwise(NodeId(3), 8));
        assert!(first.recognises(NodeId(3), 9).unwrap(), "an enquiry does not record a member");
        assert!(first.recognises(NodeId(1), 0).unwrap(), "an older version sends no directory id");
        let again = open(vec![1]).unwrap();
        assert!(
            !again.recognises(NodeId(1), 8).unwrap() && again.recognises(NodeId(1), 7).unwrap()
        );
        assert!(again.has_left(ClusterId(1)) && !again.has_left(ClusterId(2)));
        assert!(!first.has_left(ClusterId(1)));
        fs::write(directory.path().join(PEERS), "{").unwrap();
        assert!(open(Vec::new()).is_err());
    }
}
