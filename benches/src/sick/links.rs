//! Cuts links between nodes, with a proxy in front of each node's peer port.
//!
//! A proxy asks the kernel which process has opened a connection, so it works with any protocol. A
//! cut link carries no more bytes, and its connections stay open.

use std::fs;
use std::future::pending;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use xtask::server::{Cluster, Server};

/// The indices of two nodes, in any order.
type Link = [usize; 2];

/// The proxies of a cluster. Dropping this value closes their connections.
pub(super) struct Links {
    cut: watch::Sender<Vec<Link>>,
    _proxies: JoinSet<()>,
}

impl Links {
    /// Passes the connections of each listener to the node with the same index.
    pub(super) fn start(listeners: Vec<TcpListener>, cluster: &Cluster) -> Self {
        let cut = watch::Sender::default();
        let mut proxies = JoinSet::new();
        for (node, listener) in listeners.into_iter().enumerate() {
            let proxy = Proxy {
                node,
                port: cluster.ports()[node].peer,
                pids: cluster.servers().iter().map(Server::pid).collect(),
                cut: cut.subscribe(),
            };
            proxies.spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((stream, _)) = listener.accept().await {
                    // After an error, the node connects again.
                    connections.spawn(proxy.clone().carry(stream));
                }
            });
        }
        Self { cut, _proxies: proxies }
    }

    /// Cuts both directions of these links.
    pub(super) fn cut(&self, links: &[Link]) {
        self.cut.send_replace(links.to_vec());
    }
}

#[derive(Clone)]
struct Proxy {
    node: usize,
    port: u16,
    pids: Vec<u32>,
    cut: watch::Receiver<Vec<Link>>,
}

impl Proxy {
    async fn carry(self, mut from: TcpStream) -> Result<()> {
        let Self { node, port, pids, mut cut } = self;
        let ports = [from.peer_addr()?.port(), from.local_addr()?.port()];
        let caller = spawn_blocking(move || owner(&pids, ports)).await?.context("no node calls")?;
        let mut to = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        from.set_nodelay(true)?;
        to.set_nodelay(true)?;
        let is_cut =
            |cut: &Vec<Link>| cut.contains(&[caller, node]) || cut.contains(&[node, caller]);
        tokio::select! {
            biased;
            _ = cut.wait_for(is_cut) => {}
            ended = copy_bidirectional(&mut from, &mut to) => return Ok(ended.map(drop)?),
        }
        pending().await
    }
}

/// The index of the process that has the socket with this local and this remote port.
fn owner(pids: &[u32], ports: [u16; 2]) -> Option<usize> {
    let [local, remote] = ports.map(|port| format!(":{port:04X}"));
    let socket = fs::read_to_string("/proc/net/tcp").ok()?.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let inode = fields.get(9)?;
        let is_wanted = fields[1].ends_with(&local) && fields[2].ends_with(&remote);
        is_wanted.then(|| format!("socket:[{inode}]"))
    })?;
    pids.iter().position(|pid| {
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|name| name == Path::new(&socket)))
    })
}
