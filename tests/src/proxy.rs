//! Runs a TCP proxy in front of each node's peer port, so that a test can cut single links without
//! special privileges.
//!
//! Each node advertises the address of its proxy, so the other nodes connect to the proxy. The
//! proxy reads the id of the connecting node from the first bytes of a connection. From this id, it
//! knows which link the connection uses. While a link is cut, the proxy closes the connections of
//! this link and does not answer new connections. To read the id, the proxy decrypts the
//! connection with the certificate of the nodes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use conclave_platform::net::TcpStream;
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::watch,
};

use crate::{access::SERVER, secured::Certificates};

/// One direction of a link: the id of the connecting node, and the index of the target node.
type Link = (u64, usize);

/// The proxies of a cluster.
#[derive(Debug)]
pub struct Proxies {
    ports: Vec<u16>,
    cut: Arc<watch::Sender<BTreeSet<Link>>>,
    seen: Arc<Mutex<BTreeSet<u64>>>,
}

/// The field of the handshake that contains the id of the connecting node.
#[derive(Clone, PartialEq, Message)]
struct Hello {
    #[prost(fixed64, tag = "4")]
    from: u64,
}

const PREFIX_BYTES: usize = 16;
const HELLO_BYTES_MAX: usize = 1024;

impl Proxies {
    /// Starts a proxy for each of the peer ports.
    ///
    /// # Errors
    /// Fails if a socket cannot be bound.
    pub async fn start(targets: &[u16], certificates: &Certificates) -> Result<Self> {
        let cut = Arc::new(watch::Sender::new(BTreeSet::new()));
        let seen = Arc::new(Mutex::new(BTreeSet::new()));
        let mut ports = Vec::new();
        for (index, target) in targets.iter().copied().enumerate() {
            let listener =
                conclave_transport::Port::open(([127, 0, 0, 1], 0).into(), false)?.listener;
            ports.push(listener.local_addr()?.port());
            let (cut, seen) = (Arc::clone(&cut), Arc::clone(&seen));
            let certificates = certificates.clone();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let cut = cut.subscribe();
                    let (seen, certificates) = (Arc::clone(&seen), certificates.clone());
                    // Ignore errors, because connections can also fail on a real network.
                    tokio::spawn(async move {
                        drop(carry(stream, index, target, cut, &seen, &certificates).await)
                    });
                }
            });
        }
        Ok(Self { ports, cut, seen })
    }

    /// The ports that the nodes must advertise.
    #[must_use]
    pub fn ports(&self) -> &[u16] {
        &self.ports
    }

    /// The ids of all nodes that have connected.
    #[must_use]
    pub fn dialed(&self) -> Vec<u64> {
        self.seen.lock().iter().copied().collect()
    }

    /// Cuts the link from the node with the id `from` to the node with the index `to`.
    pub fn cut(&self, from: u64, to: usize) {
        self.cut.send_if_modified(|cut| cut.insert((from, to)));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.cut.send_modify(BTreeSet::clear);
    }
}

async fn carry(
    from: TcpStream,
    index: usize,
    target: u16,
    mut cut: watch::Receiver<BTreeSet<Link>>,
    seen: &Mutex<BTreeSet<u64>>,
    certificates: &Certificates,
) -> Result<()> {
    from.set_nodelay(true)?;
    let mut from = certificates.acceptor()?.accept(from).await?;
    let mut word = vec![0; PREFIX_BYTES];
    from.read_exact(&mut word).await?;
    let (_, length) = word.split_last_chunk::<4>().context("a prefix")?;
    let length = u32::from_le_bytes(*length) as usize;
    anyhow::ensure!(length <= HELLO_BYTES_MAX, "not a hello");
    word.resize(PREFIX_BYTES + length, 0);
    from.read_exact(&mut word[PREFIX_BYTES..]).await?;
    let node = Hello::decode(&word[PREFIX_BYTES..])?.from;
    seen.lock().insert(node);
    let link = (node, index);
    if cut.borrow_and_update().contains(&link) {
        // The link is cut. Imitate a broken cable: send neither an answer nor an error for a while.
        tokio::time::sleep(Duration::from_millis(300)).await;
        return Ok(());
    }
    let mut to = certificates.connect(SERVER, target).await?;
    to.write_all(&word).await?;
    to.flush().await?;
    tokio::select! {
        ended = tokio::io::copy_bidirectional(&mut from, &mut to) => { ended?; }
        _ = cut.wait_for(|cut| cut.contains(&link)) => {}
    }
    Ok(())
}
