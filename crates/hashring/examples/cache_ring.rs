//! Places the keys of a cache on several servers. The program saves its hash ring in a file, so it
//! finds the keys again after a restart. Then servers join and leave, and only a few keys move.
//!
//! `cargo run -p conclave-hashring --example cache_ring`

#![forbid(unsafe_code)]

use std::{env, error::Error, fs, process};

use conclave_hashring::HashRing;

const KEYS: usize = 10_000;

fn main() -> Result<(), Box<dyn Error>> {
    let file = env::temp_dir().join(format!("cache-ring-{}", process::id()));
    let ring = HashRing::from_iter(["cache-1:11211", "cache-2:11211", "cache-3:11211"]);
    fs::write(&file, ring.encode())?;
    let before = places(&ring);

    // The program starts again, and loads the ring.
    let mut ring: HashRing<String> = HashRing::decode(&fs::read(&file)?)?;
    fs::remove_file(&file)?;
    report("the program restarts", &before, &ring);

    let before = places(&ring);
    ring.add("cache-4:11211".to_owned());
    report("cache-4 joins", &before, &ring);

    let before = places(&ring);
    ring.remove("cache-2:11211");
    report("cache-2 leaves", &before, &ring);
    Ok(())
}

/// The server of each key.
fn places<T: ToString>(ring: &HashRing<T>) -> Vec<Option<String>> {
    (0..KEYS).map(|key| ring.get(format!("user/{key}")).map(T::to_string)).collect()
}

fn report(event: &str, before: &[Option<String>], ring: &HashRing<String>) {
    let moved = places(ring).iter().zip(before).filter(|(now, before)| now != before).count();
    println!("{event}: {moved} of {KEYS} keys have another server");
}
