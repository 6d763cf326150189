//! Tests `HashRing`, the ring whose nodes are values of the caller's own type.

use std::collections::BTreeSet;

use conclave_hashring::{
    HashRing, KeyHash, Lookup, Member, Node, NodeId, Ring, RingDecodeError, RingError, Weight,
};

use super::Rng;

fn texts(count: u64) -> impl Iterator<Item = String> {
    (0..count).map(|key| format!("user/{key}"))
}

fn weight(weight: f64) -> Weight {
    Weight::new(weight).unwrap()
}

/// Programs of different versions must find the same nodes for a key. So these answers must never
/// change.
#[test]
fn answers_never_change() {
    let ring = HashRing::from_iter(["a", "b", "c", "d", "e"]);
    let answers: String = texts(32).map(|key| *ring.get(key).unwrap()).collect();
    assert_eq!(answers, "eeaabeabbeeedeececdbcddaeeccdbda");
    let three: Vec<String> =
        texts(6).map(|key| ring.get_n(key, 3).into_iter().copied().collect()).collect();
    assert_eq!(three, ["eda", "eca", "abc", "aec", "bde", "eab"]);
}

/// After any joins and removals, a `HashRing` maps each key to the same node as a new `Ring` with
/// the same nodes.
#[test]
fn the_history_of_a_ring_does_not_matter() {
    let mut rng = Rng::new(3);
    let mut ring = HashRing::new();
    let mut nodes: Vec<(u64, f64)> = Vec::new();
    for event in 0..300 {
        let number = rng.below(20);
        nodes.retain(|(node, _)| *node != number);
        if rng.below(3) > 0 {
            let heavy = [0.01, 0.5, 1.0, 3.0][rng.index(4)];
            nodes.push((number, heavy));
            let member = Member::new(&format!("n{number}")).weighing(weight(heavy));
            ring.insert(member, number).unwrap();
        } else {
            ring.remove(format_args!("n{number}"));
        }
        assert_eq!(ring.len(), nodes.len());
        if nodes.is_empty() {
            assert_eq!((ring.get("a"), ring.get_n("a", 3).len()), (None, 0));
            continue;
        }
        let id = |number: u64| NodeId::named(&format!("n{number}"));
        let same: Vec<Node> = nodes
            .iter()
            .map(|(number, heavy)| Node::weighing(id(*number), weight(*heavy)))
            .collect();
        let fresh = Ring::new(&same).unwrap();
        for key in texts(200) {
            let expected = fresh.node(KeyHash::of(key.as_bytes()));
            assert_eq!(ring.get(&key).map(|number| id(*number)), Some(expected), "event {event}");
            assert_eq!(ring.get_n(&key, 1), [ring.get(&key).unwrap()]);
        }
    }
}

#[test]
fn only_the_keys_of_a_changed_node_move() {
    let mut ring: HashRing<String> = (0..10).map(|number| format!("n{number}")).collect();
    let before = ring.clone();
    assert_eq!(ring.add("new".to_owned()), None);
    let moved = texts(10_000).filter(|key| ring.get(key) != before.get(key)).collect::<Vec<_>>();
    assert!(moved.iter().all(|key| ring.get(key).unwrap() == "new"));
    assert!((600..1_300).contains(&moved.len()), "{} of 10,000 keys moved", moved.len());
    assert_eq!(ring.remove("new"), Some("new".to_owned()));
    assert!(texts(10_000).all(|key| ring.get(&key) == before.get(&key)));
    assert_eq!(ring.remove("new"), None);
}

#[test]
fn a_node_with_a_known_name_replaces_the_old_node() {
    let mut ring = HashRing::new();
    assert_eq!(ring.insert(Member::new("a"), 1), Ok(None));
    assert_eq!(ring.insert(Member::new("b"), 2), Ok(None));
    assert_eq!(ring.insert(Member::new("a").in_zone("z"), 3), Ok(Some(1)));
    assert_eq!(ring.insert(Member::new("a").weighing(weight(9.0)), 4), Ok(Some(3)));
    let heavy = texts(1_000).filter(|key| ring.get(key) == Some(&4)).count();
    assert!((800..980).contains(&heavy), "{heavy} of 1,000 keys");
    assert_eq!(ring.insert(Member::new("a").draining(), 5), Ok(Some(4)));
    assert!(texts(100).all(|key| ring.get_n(key, 2) == [&2]), "a draining node gets no keys");
    assert_eq!((ring.len(), ring.node(NodeId::named("a"))), (2, Some(&5)));
    assert_eq!(ring.remove("b"), Some(2));
    assert_eq!((ring.get("key"), ring.is_empty()), (None, false));
}

#[test]
fn a_ring_refuses_nodes_that_need_too_much_memory() {
    let mut ring = HashRing::new();
    ring.insert(Member::new("a"), 0).unwrap();
    let error = ring.insert(Member::new("b").weighing(weight(1_000.5)), 1).unwrap_err();
    assert_eq!(error.to_string(), "b has the weight 1000.5: at most 1000 is possible");
    assert!(ring.insert(Member::new("a").weighing(Weight::MAX), 2).is_err());
    assert_eq!((ring.len(), ring.get("key")), (1, Some(&0)));
    for number in 0..65 {
        let member = Member::new(&number.to_string()).weighing(weight(1_000.0)).draining();
        ring.insert(member, number).unwrap();
    }
    let error = ring.insert(Member::new("b").weighing(weight(534.0)), 1);
    assert_eq!(error, Err(RingError::Full));
    assert_eq!(ring.insert(Member::new("b").weighing(weight(533.0)), 1), Ok(None));
}

/// Checks that `get_n` spreads the nodes of a key over the zones as evenly as possible. Also checks
/// that a shorter result of `get_n` is a prefix of a longer one.
#[test]
fn several_nodes_are_spread_over_the_zones() {
    let mut rng = Rng::new(8);
    for case in 0..60 {
        let mut ring = HashRing::new();
        let mut sizes = vec![0_usize; 1 + rng.index(4)];
        for number in 0..rng.between(1, 12) {
            let member = Member::new(&format!("n{number}"));
            let zone = rng.index(sizes.len() + 1);
            if zone == sizes.len() {
                // A node without a zone counts as a zone of its own.
                ring.insert(member, 100 + number as usize).unwrap();
            } else {
                sizes[zone] += 1;
                ring.insert(member.in_zone(&format!("z{zone}")), zone).unwrap();
            }
        }
        let alone = ring.iter().filter(|(_, zone)| **zone >= 100).count();
        for key in texts(20) {
            let all = ring.get_n(&key, 99);
            assert_eq!(all.len(), ring.len());
            for count in 0..=ring.len() {
                let some = ring.get_n(&key, count);
                assert_eq!(some, all[..count]);
                let reached =
                    |limit: usize| alone + sizes.iter().map(|size| limit.min(*size)).sum::<usize>();
                let limit = (1..).find(|limit| reached(*limit) >= count).unwrap();
                let most =
                    (0..sizes.len()).map(|z| some.iter().filter(|zone| ***zone == z).count());
                assert!(most.max() <= Some(limit), "case {case}: {some:?}");
            }
        }
    }
}

#[test]
fn a_ring_decodes_as_encoded() {
    let mut ring = HashRing::new();
    ring.insert(Member::new("a").in_zone("ä").weighing(weight(2.5)), 1).unwrap();
    ring.insert(Member::new("b").draining(), 2).unwrap();
    ring.insert(Member { id: NodeId(7), ..Member::new("c") }, 3).unwrap();
    ring.add(4);
    ring.remove("4");
    let bytes = ring.encode();
    let copy: HashRing<i32> = HashRing::decode(&bytes).unwrap();
    assert!(ring.iter().eq(copy.iter()));
    assert!(texts(100).all(|key| ring.get_n(&key, 3) == copy.get_n(&key, 3)));
    assert_eq!(copy.encode(), bytes);
    let texts: HashRing<String> = HashRing::decode(&bytes).unwrap();
    assert_eq!(texts.node(NodeId(7)), Some(&"3".to_owned()));

    let error = HashRing::<bool>::decode(&bytes).unwrap_err();
    assert!(matches!(&error, RingDecodeError::Node(_)), "{error}");
    assert_eq!(HashRing::<i32>::decode(b"no").unwrap_err(), RingDecodeError::Foreign);
    for at in 0..bytes.len() {
        assert!(HashRing::<i32>::decode(&bytes[..at]).is_err());
        let mut flipped = bytes.clone();
        flipped[at] ^= 1 << (at % 8);
        assert!(HashRing::<i32>::decode(&flipped).is_err(), "byte {at}");
    }
}

/// Programs of other versions read these bytes, so the encoding must never change.
#[test]
fn the_encoding_never_changes() {
    let mut ring = HashRing::new();
    ring.insert(Member::new("a").in_zone("z").weighing(weight(2.0)), "x").unwrap();
    ring.insert(Member::new("b"), "y").unwrap();
    ring.remove("b");
    let hex: String = ring.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        hex,
        "434b48520101000000010000001f4e961eb632c6e6d0070000020100000061010000007a01000000783f84d8441c0b5a57e80300000001000000629aa564352968cb7c"
    );
}

/// Corrupts bytes and then recomputes the checksum, so that the input reaches the decoder's later
/// checks.
#[test]
#[ignore = "long: many random cases"]
fn the_decoder_never_panics() {
    let mut ring: HashRing<String> = ["a", "b", "c"].map(str::to_owned).into_iter().collect();
    ring.insert(Member::new("d").in_zone("z"), "e".to_owned()).unwrap();
    ring.remove("a");
    let bytes = ring.encode();
    let mut rng = Rng::new(21);
    let mut accepted = 0;
    for _ in 0..20_000 {
        let mut changed = bytes[..bytes.len() - 8].to_vec();
        let at = rng.index(changed.len());
        changed[at] = rng.bits() as u8;
        let checksum = KeyHash::of(&changed).0;
        changed.extend_from_slice(&checksum.to_le_bytes());
        if let Ok(ring) = HashRing::<String>::decode(&changed) {
            accepted += 1;
            let all: BTreeSet<_> = ring.get_n("key", 9).into_iter().collect();
            assert!(all.len() <= ring.len());
        }
    }
    assert!(accepted > 1_000, "{accepted} changes are valid rings");
}
