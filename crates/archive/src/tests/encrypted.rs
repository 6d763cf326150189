//! Reads encrypted objects with missing keys, and in wrong places.

use conclave_catalog::Encryption;
use conclave_encryption::{Identities, new_key_pair};

use super::*;

pub(crate) fn key_pair(version: u64) -> (Encryption, Arc<Identities>) {
    let ((recipients, file), mut identities) = (new_key_pair(false), Identities::default());
    identities.add(file.as_bytes()).unwrap();
    (Encryption { recipients, version, secret: vec![1, 2, 3, 4] }, Arc::new(identities))
}

#[test]
fn the_missing_key_of_an_anchor_does_not_abort_its_transaction() {
    let (bucket, t, (encryption, identities)) = (Arc::default(), txn(17, 1), key_pair(1));
    let [mut part, mut anchor] = [16, 17].map(|id| Store::new(&bucket, id));
    part.prepare(10, t, "t").complete(50);
    anchor.open_epoch(1).decide(20, t, "t", &[16]).complete(50);
    for name in bucket.names().into_iter().filter(|name| name.contains("/17/segments/")) {
        let clear = Object { bytes: bucket.object(&name).unwrap(), name };
        let Object { name, bytes } = clear.encrypt(&encryption, anchor.about(), &[]).unwrap();
        bucket.set(&name, Some(bytes));
    }
    let error = part.restore(At::Latest).unwrap_err().to_string();
    assert!(error.contains("\"s17\" (id 17)") && error.contains(&encryption.recipients), "{error}");
    let mut archive = open(&bucket);
    archive.decrypt_with(identities);
    let cut = now(archive.plan(&[GroupId(16)], At::Latest, &Tolerance::default())).remove(0).1;
    assert_eq!(keys(now(archive.restore(&cut.unwrap())).unwrap().reader()), "t");
}

#[test]
fn a_moved_or_changed_object_is_refused_despite_a_right_checksum() {
    let (encryption, identities) = key_pair(1);
    let object = Object::seal("a1".into(), b"data").encrypt(&encryption, About::default(), &[]);
    let mut content = object.unwrap().content(2).unwrap().to_vec();
    let read = |name: &str, content: &[u8]| {
        Object::frame(name.into(), 2, content).decrypt(GroupId(16), &identities)
    };
    assert_eq!(read("a1", &content).unwrap().open().unwrap(), "data");
    for name in ["a", "b1"] {
        assert!(read(name, &content).unwrap_err().to_string().contains("another name"));
    }
    assert!((0..content.len()).step_by(7).all(|end| read("a1", &content[..end]).is_err()));
    *content.last_mut().unwrap() ^= 1;
    assert!(matches!(read("a1", &content), Err(Error::Damaged { .. })));
}
