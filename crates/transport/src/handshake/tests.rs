use std::io;

use tokio::io::AsyncReadExt as _;

use super::{enquiry::QUESTION_BYTES_MAX, *};

const OWN: Identity<'_> = Identity {
    receipt_ms: 0,
    node: NodeId(2),
    cluster: ClusterId(7),
    versions: (1, 1),
    frame_bytes_max: 1024,
    incarnation: 0,
    addresses: &[],
};

/// `OWN` with the protocol versions of this code.
const CURRENT: Identity<'_> = Identity { versions: (VERSION_MIN, VERSION_MAX), ..OWN };

/// Refuses every node whose data directory has the id 13.
#[derive(Debug)]
struct Strict;

impl Doorkeeper for Strict {
    fn recognises(&self, _: NodeId, incarnation: u64) -> io::Result<bool> {
        Ok(incarnation != 13)
    }

    fn knows_otherwise(&self, _: NodeId, incarnation: u64) -> bool {
        incarnation == 13
    }

    fn has_left(&self, cluster: ClusterId) -> bool {
        cluster == ClusterId(6)
    }

    fn about(&self) -> bytes::Bytes {
        vec![b'x'; 4096].into()
    }
}

fn strict() -> Arc<dyn Doorkeeper> {
    Arc::new(Strict)
}

async fn meet(
    dialer: Identity<'_>,
    to: NodeId,
    acceptor: Identity<'_>,
) -> (Result<Agreed, HandshakeError>, Result<(NodeId, Lane), HandshakeError>) {
    let (mut left, mut right) = tokio::io::duplex(4096);
    let strict = strict();
    tokio::join!(introduce(&mut left, &dialer, to, Lane::Bulk, &strict), async {
        match receive(&mut right, &acceptor, |node| node == NodeId(99), &strict).await? {
            Arrival::Peer(node, lane, ..) => Ok((node, lane)),
            other => panic!("expected a peer, got {other:?}"),
        }
    })
}

#[tokio::test]
async fn an_enquiry_needs_no_cluster() {
    let (mut left, mut right) = tokio::io::duplex(8192);
    let (door, enquiry) = (strict(), Enquiry::default());
    let (asked, answered) =
        tokio::join!(enquire(&mut left, &enquiry), receive(&mut right, &CURRENT, |_| false, &door));
    let about = asked.unwrap();
    assert_eq!((about.node, about.cluster, about.about.len()), (NodeId(2), ClusterId(7), 4096));
    assert!(matches!(answered, Ok(Arrival::Enquiry)));
}

#[tokio::test]
async fn an_enquiring_node_learns_that_it_was_removed_or_replaced() {
    let door = strict();
    for (node, refusal) in
        [(NodeId(5), Refusal::Replaced(NodeId(5))), (NodeId(99), Refusal::Removed(NodeId(99)))]
    {
        let (mut left, mut right) = tokio::io::duplex(8192);
        let removed = |node| node == NodeId(99);
        let enquiry = Enquiry { node, cluster: OWN.cluster, incarnation: 13, ..Enquiry::default() };
        let (asked, _) = tokio::join!(
            enquire(&mut left, &enquiry),
            receive(&mut right, &CURRENT, removed, &door)
        );
        assert!(
            matches!(asked, Err(HandshakeError::Refused(told)) if told == refusal),
            "{refusal}"
        );
    }
}

#[tokio::test]
async fn an_enquiring_node_learns_the_versions_of_the_other_one() {
    let (mut left, mut right) = tokio::io::duplex(8192);
    let newer = Identity { versions: (VERSION_MAX + 1, VERSION_MAX + 2), ..OWN };
    let (door, enquiry) = (strict(), Enquiry { cluster: OWN.cluster, ..Enquiry::default() });
    let (asked, _) =
        tokio::join!(enquire(&mut left, &enquiry), receive(&mut right, &newer, |_| false, &door));
    let expected = Refusal::Version { ours: CURRENT.versions, theirs: newer.versions };
    assert!(matches!(asked, Err(HandshakeError::Refused(told)) if told == expected), "{asked:?}");
}

#[tokio::test]
async fn a_question_needs_the_cluster_id() {
    let ask = async |cluster, length| {
        let (mut left, mut right) = tokio::io::duplex(8192);
        let enquiry =
            Enquiry { cluster, question: vec![b'?'; length].into(), ..Enquiry::default() };
        let door = strict();
        let answering = async {
            let arrival = receive(&mut right, &CURRENT, |_| false, &door).await;
            if let Ok(Arrival::Question(question)) = arrival {
                tell(&mut right, door.answer(question).await).await.unwrap();
            }
            drop(right);
        };
        let asking = async move { enquire(&mut left, &enquiry).await };
        tokio::join!(asking, answering).0
    };
    assert_eq!(ask(OWN.cluster, QUESTION_BYTES_MAX).await.unwrap().about.len(), 4096);
    let stranger = ask(ClusterId(0), 1).await.unwrap_err();
    assert!(matches!(stranger, HandshakeError::Refused(Refusal::Cluster { .. })), "{stranger}");
    assert!(
        ask(OWN.cluster, QUESTION_BYTES_MAX + 1).await.is_err(),
        "the addresses would not fit into the handshake message"
    );
}

fn refusals(
    (dialer, acceptor): (Result<Agreed, HandshakeError>, Result<(NodeId, Lane), HandshakeError>),
) -> (Refusal, Refusal) {
    match (dialer, acceptor) {
        (Err(HandshakeError::Refused(dialer)), Err(HandshakeError::Refused(acceptor))) => {
            (dialer, acceptor)
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn nodes_agree_on_the_highest_common_version() {
    let (dialer, acceptor) = meet(Identity { node: NodeId(1), ..OWN }, NodeId(2), OWN).await;
    assert_eq!(dialer.unwrap(), Agreed { version: 1, frame_bytes_max: 1024 });
    assert_eq!(acceptor.unwrap(), (NodeId(1), Lane::Bulk));
    let wide = Identity { node: NodeId(1), versions: (1, 9), ..OWN };
    let (dialer, acceptor) = meet(wide, NodeId(2), OWN).await;
    assert!(acceptor.is_ok(), "overlapping version ranges are enough");
    assert_eq!(dialer.unwrap().version, 1, "the highest version that both support");
    let newer = Identity { versions: (1, 3), ..OWN };
    assert_eq!(meet(wide, NodeId(2), newer).await.0.unwrap().version, 3);
    assert_eq!(
        meet(Identity { node: NodeId(1), ..OWN }, NodeId(2), newer).await.0.unwrap().version,
        1
    );
}

#[tokio::test]
async fn both_nodes_learn_the_reason_for_a_refusal() {
    let one = Identity { node: NodeId(1), ..OWN };
    let (ours, theirs) = (ClusterId(8), ClusterId(7));
    assert_eq!(
        refusals(meet(Identity { cluster: ours, ..one }, NodeId(2), OWN).await),
        (Refusal::Cluster { ours, theirs }, Refusal::Cluster { ours: theirs, theirs: ours })
    );
    assert_eq!(
        refusals(meet(Identity { versions: (2, 3), ..one }, NodeId(2), OWN).await),
        (
            Refusal::Version { ours: (2, 3), theirs: (1, 1) },
            Refusal::Version { ours: (1, 1), theirs: (2, 3) }
        )
    );
    let target = Refusal::Target { wanted: NodeId(3), here: NodeId(2) };
    assert_eq!(refusals(meet(one, NodeId(3), OWN).await), (target, target));
    let same = Refusal::SameId(NodeId(2));
    assert_eq!(refusals(meet(OWN, NodeId(2), OWN).await), (same, same));
    let removed = Refusal::Removed(NodeId(99));
    assert_eq!(
        refusals(meet(Identity { node: NodeId(99), ..OWN }, NodeId(2), OWN).await),
        (removed, removed)
    );
    let left = Identity { cluster: ClusterId(6), ..one };
    let removed = Refusal::Removed(NodeId(1));
    assert_eq!(
        refusals(meet(left, NodeId(2), OWN).await),
        (removed, removed),
        "a node of a former cluster"
    );
    let replaced = Refusal::Replaced(NodeId(1));
    assert_eq!(
        refusals(meet(Identity { incarnation: 13, ..one }, NodeId(2), OWN).await),
        (replaced, replaced)
    );
}

#[tokio::test]
async fn a_peer_below_protocol_10_is_refused_with_the_step_to_take() {
    let old = Identity { node: NodeId(1), versions: (VERSION_MIN, 9), ..OWN };
    let too_old = Refusal::Version { ours: CURRENT.versions, theirs: old.versions };
    assert!(too_old.to_string().contains("to 0.1.2 at commit 1b99059a and then to 0.2.0"));

    let (told, logged) = refusals(meet(old, CURRENT.node, CURRENT).await);
    assert_eq!(logged, too_old);
    assert_eq!(told, Refusal::Version { ours: old.versions, theirs: (10, VERSION_MAX) });
    assert!(told.to_string().contains("this node must run a newer version"), "{told}");

    let (dialer, _) = meet(CURRENT, old.node, old).await;
    assert!(matches!(dialer, Err(HandshakeError::Refused(why)) if why == too_old), "{dialer:?}");

    let (mut left, mut right) = tokio::io::duplex(8192);
    let (door, enquiry) = (strict(), Enquiry::default());
    let (asked, _) =
        tokio::join!(enquire(&mut left, &enquiry), receive(&mut right, &old, |_| false, &door));
    assert!(matches!(asked, Err(HandshakeError::Refused(why)) if why == too_old), "{asked:?}");
}

/// Records each promise that the handshake passes on.
#[derive(Debug, Default)]
struct Promises(parking_lot::Mutex<Vec<u32>>);

impl Doorkeeper for Promises {
    fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
        Ok(true)
    }

    fn raise_version_min(&self, version_min: u32) -> io::Result<()> {
        self.0.lock().push(version_min);
        Ok(())
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn about(&self) -> bytes::Bytes {
        bytes::Bytes::new()
    }
}

#[tokio::test]
async fn the_limit_of_protocol_10_admits_0_2_0_and_is_no_promise() {
    let kept = Identity { node: NodeId(1), versions: (3, 10), ..OWN };
    for (dialer, acceptor) in [(kept, CURRENT), (CURRENT, kept)] {
        let promises = Arc::new(Promises::default());
        let door: Arc<dyn Doorkeeper> = Arc::clone(&promises) as _;
        let (mut left, mut right) = tokio::io::duplex(4096);
        let (dialed, accepted) = tokio::join!(
            introduce(&mut left, &dialer, acceptor.node, Lane::Bulk, &door),
            receive(&mut right, &acceptor, |_| false, &door)
        );
        assert!(dialed.is_ok() && accepted.is_ok(), "{dialed:?} {accepted:?}");
        assert_eq!(*promises.0.lock(), [3, 3]);
    }
}

/// The hello with which node 1 of 0.2.0, and of `1b99059a` too, opens its bulk lane to [`CURRENT`].
const RELEASED_HELLO: &str = "434f4e434c415645e924688d24000000\
    0803100a190700000000000000210100000000000000290200000000000000300158f403";
/// The answer of 0.2.0 to this hello. Its last field announces receipts.
const RELEASED_ANSWER: &str = "434f4e434c4156453f9a47f31b000000\
    1003180a2107000000000000002902000000000000003080084001";
/// The answer of this version, which lacks that field.
const ANSWER: &str = "434f4e434c415645b7078f5a19000000\
    1003180a210700000000000000290200000000000000308008";

fn bytes_of(hex: &str) -> Vec<u8> {
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

/// All that [`CURRENT`] sends in reply to these bytes.
async fn reply_to(hello: &[u8]) -> Vec<u8> {
    let (mut left, mut right) = tokio::io::duplex(8192);
    left.write_all(hello).await.unwrap();
    receive(&mut right, &CURRENT, |_| false, &strict()).await.unwrap();
    drop(right);
    let mut reply = Vec::new();
    left.read_to_end(&mut reply).await.unwrap();
    reply
}

#[tokio::test]
async fn the_answer_to_a_lane_has_an_unannounced_receipt_at_which_1b99059a_hangs_up() {
    let answer = bytes_of(ANSWER);
    assert_eq!(reply_to(&bytes_of(RELEASED_HELLO)).await, [&answer[..], &[RECEIPT]].concat());

    let released: Hello = prost::Message::decode(&bytes_of(RELEASED_HELLO)[16..]).unwrap();
    let tunnel = Hello { lane: Purpose::TUNNEL.0, ..released.clone() };
    let question = Hello { enquires: true, question: "?".into(), ..released.clone() };
    let without_receipts = Hello { receipt_ms: 0, ..released };
    for hello in [tunnel, question, without_receipts] {
        assert_eq!(reply_to(&word(&hello)).await, answer, "{hello:?}");
    }
}

#[tokio::test]
async fn a_dialing_node_sends_the_hello_of_0_2_0_and_accepts_its_answer() {
    let (mut left, mut right) = tokio::io::duplex(4096);
    right.write_all(&bytes_of(RELEASED_ANSWER)).await.unwrap();
    let one = Identity { node: NodeId(1), receipt_ms: 500, ..CURRENT };
    let agreed = introduce(&mut left, &one, CURRENT.node, Lane::Bulk, &strict()).await;
    assert_eq!(agreed.unwrap(), Agreed { version: 10, frame_bytes_max: 1024 });
    drop(left);
    let mut hello = Vec::new();
    right.read_to_end(&mut hello).await.unwrap();
    assert_eq!(hello, bytes_of(RELEASED_HELLO));
}

#[tokio::test]
async fn a_dialing_node_refuses_a_replaced_data_directory() {
    let one = Identity { node: NodeId(1), ..OWN };
    let (dialer, acceptor) = meet(one, NodeId(2), Identity { incarnation: 13, ..OWN }).await;
    assert!(acceptor.is_ok(), "the acceptor lost its disk and knows no other node");
    match dialer {
        Err(HandshakeError::Refused(told)) => assert_eq!(told, Refusal::Replaced(NodeId(2))),
        other => panic!("{other:?}"),
    }
}

/// Recognises a node only after a signal from the test.
#[derive(Debug)]
struct Slow(parking_lot::Mutex<std::sync::mpsc::Receiver<()>>);

impl Doorkeeper for Slow {
    fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
        let told = self.0.lock().recv_timeout(std::time::Duration::from_secs(5));
        told.map(|()| true).map_err(io::Error::other)
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn about(&self) -> bytes::Bytes {
        bytes::Bytes::new()
    }
}

#[tokio::test]
async fn a_slow_disk_does_not_block_the_thread() {
    let (go_on, told) = std::sync::mpsc::channel();
    let door: Arc<dyn Doorkeeper> = Arc::new(Slow(parking_lot::Mutex::new(told)));
    let (mut left, mut right) = tokio::io::duplex(4096);
    let one = Identity { node: NodeId(1), ..OWN };
    let meet = async {
        tokio::join!(introduce(&mut left, &one, NodeId(2), Lane::Bulk, &door), async {
            let received = receive(&mut right, &OWN, |_| false, &door).await;
            drop(right);
            received
        })
    };
    let notice = async {
        for _ in 0..2 {
            tokio::task::yield_now().await;
            let _ = go_on.send(());
        }
    };
    let ((dialer, acceptor), ()) = tokio::join!(meet, notice);
    assert!(dialer.is_ok() && acceptor.is_ok(), "{dialer:?} {acceptor:?}");
}

#[tokio::test]
async fn a_node_that_is_not_admitted_gets_no_answer() {
    #[derive(Debug)]
    struct Shut;

    impl Doorkeeper for Shut {
        fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
            panic!("the node is not recorded either");
        }

        fn admits(&self, _: NodeId) -> bool {
            false
        }

        fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
            false
        }

        fn about(&self) -> bytes::Bytes {
            bytes::Bytes::new()
        }
    }

    let (door, open): (Arc<dyn Doorkeeper>, Arc<dyn Doorkeeper>) =
        (Arc::new(Shut), Arc::new(OpenDoor));
    let (mut left, mut right) = tokio::io::duplex(4096);
    let one = Identity { node: NodeId(1), ..OWN };
    let (dialer, acceptor) =
        tokio::join!(introduce(&mut left, &one, NodeId(2), Lane::Bulk, &open), async {
            let received = receive(&mut right, &OWN, |_| false, &door).await;
            drop(right);
            received
        });
    assert!(matches!(acceptor, Err(HandshakeError::Unwelcome(NodeId(1)))), "{acceptor:?}");
    assert!(matches!(dialer, Err(HandshakeError::Io(_))), "{dialer:?}");
}

#[tokio::test]
async fn a_dialing_node_sends_as_many_addresses_as_fit() {
    let addresses =
        ["one.example:2380".to_owned(), "x".repeat(ADDRESS_BYTES_MAX - 16), "y".to_owned()];
    let one = Identity { node: NodeId(1), addresses: &addresses, ..OWN };
    let (mut left, mut right) = tokio::io::duplex(4096);
    let door = strict();
    let (dialer, acceptor) = tokio::join!(
        introduce(&mut left, &one, NodeId(2), Lane::Bulk, &door),
        receive(&mut right, &OWN, |_| false, &door)
    );
    assert!(dialer.is_ok());
    match acceptor.unwrap() {
        Arrival::Peer(NodeId(1), Lane::Bulk, said, _) => assert_eq!(said, addresses[..2]),
        other => panic!("{other:?}"),
    }
}
