//! Finds the node of a key with `conclave-hashring`. `cargo xtask bench-embed` measures this
//! program.

use conclave_hashring::HashRing;

fn main() {
    let mut ring = HashRing::new();
    ring.add("10.0.0.1:11211");
    ring.add("10.0.0.2:11211");
    println!("{:?}", ring.get("user/17"));
    ring.remove("10.0.0.2:11211");
    println!("{:?}", ring.get("user/17"));
}
