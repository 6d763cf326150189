//! Tests of tunnels between two nodes over the loopback interface.

use std::{io, sync::Arc};

use bytes::Bytes;
use conclave_consensus::NodeId;
use conclave_transport::{
    ClusterId, Doorkeeper, Inbound, Packet, Stream, TcpOptions, TcpTransport, TunnelFuture,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::{
    conformance::{ONE, TWO},
    inbox::PATIENCE,
};

/// Sends the id of the node that opened the tunnel, and then echoes every received byte.
#[derive(Debug)]
struct Echo;

impl Doorkeeper for Echo {
    fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
        Ok(true)
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn about(&self) -> Bytes {
        Bytes::new()
    }

    fn serve_tunnel(&self, node: NodeId, mut stream: Box<dyn Stream>) -> TunnelFuture<'_> {
        Box::pin(async move {
            while let Ok(byte) = stream.read_u8().await {
                if stream.write_all(&[node.0 as u8, byte]).await.is_err() {
                    return;
                }
            }
        })
    }
}

/// A receiver that never gets a packet, because tunnels carry no packets.
#[derive(Debug)]
struct Nothing;

impl Inbound for Nothing {
    fn receive(&self, _: NodeId, packets: Vec<Packet>) {
        panic!("unexpected packets: {packets:?}");
    }
}

async fn node(id: NodeId, doorkeeper: Option<Arc<dyn Doorkeeper>>) -> TcpTransport {
    let mut options = TcpOptions::new(id, ClusterId(7), vec!["127.0.0.1:0".to_owned()]);
    if let Some(doorkeeper) = doorkeeper {
        options.doorkeeper = doorkeeper;
    }
    let transport = TcpTransport::bind(options).await.expect("a free port");
    transport.start(Arc::new(Nothing));
    transport
}

async fn connect(from: &TcpTransport, id: NodeId, to: &TcpTransport) -> Box<dyn Stream> {
    from.set_peer(id, &[to.addresses()[0].to_string()]);
    from.tunnel(id).await.expect("the node answers")
}

/// Whether the other node ends the stream.
async fn ends(stream: &mut Box<dyn Stream>) -> bool {
    let read = timeout(PATIENCE, stream.read_u8()).await;
    read.expect("the stream ends").is_err()
}

#[tokio::test]
async fn a_tunnel_carries_bytes_until_the_node_is_removed() {
    let (one, two) = (node(ONE, None).await, node(TWO, Some(Arc::new(Echo))).await);
    let mut stream = connect(&one, TWO, &two).await;
    for byte in [3, 4] {
        stream.write_u8(byte).await.unwrap();
        assert_eq!([stream.read_u8().await.unwrap(), stream.read_u8().await.unwrap()], [1, byte]);
    }
    two.remove_peer(ONE);
    assert!(ends(&mut stream).await);
    let refused = one.tunnel(TWO).await.err().unwrap().to_string();
    assert!(refused.contains("removed"), "{refused}");
}

#[tokio::test]
async fn a_tunnel_ends_when_the_other_node_stops_or_serves_none() {
    let (one, two) = (node(ONE, None).await, node(TWO, Some(Arc::new(Echo))).await);
    let mut stream = connect(&one, TWO, &two).await;
    two.shutdown().await;
    assert!(ends(&mut stream).await);

    let two = node(TWO, None).await;
    let mut stream = connect(&one, TWO, &two).await;
    assert!(ends(&mut stream).await);
}

#[tokio::test]
async fn a_tunnel_to_an_unknown_node_is_an_error() {
    let one = node(ONE, None).await;
    assert_eq!(
        one.tunnel(TWO).await.err().map(|error| error.kind()),
        Some(io::ErrorKind::NotFound)
    );
}
