//! Tests keys as people give them.

use std::io::{Read as _, Write as _};

use crate::*;

#[test]
fn each_recipient_decrypts_alone_however_its_file_was_saved() {
    for is_post_quantum in [false, true] {
        let [first, second, other] = [(); 3].map(|()| new_key_pair(is_post_quantum));
        let recipients: Recipients = format!(" {},\n{}", first.0, second.0).parse().unwrap();
        let mut out = recipients.encrypt(Vec::new()).unwrap();
        out.write_all(b"data").unwrap();
        let bytes = out.finish().unwrap();
        let read = |file: &[u8], bytes: &[u8]| {
            let (mut keys, mut text) = (Identities::default(), String::new());
            keys.add(file).unwrap();
            let clear = keys.decrypt(bytes).unwrap();
            clear.map(|mut clear| clear.read_to_string(&mut text).is_ok() && text == "data")
        };
        let windows = format!("\u{feff}{}", second.1.replace('\n', " \r\n"));
        let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [first.1.as_bytes(), windows.as_bytes(), &wide] {
            assert_eq!(read(file, &bytes), Some(true));
        }
        assert_eq!(read(first.1.as_bytes(), &bytes[..bytes.len() - 1]), Some(false));
        assert_eq!(read(other.1.as_bytes(), &bytes), None);
    }
}

#[test]
fn wrong_keys_are_refused() {
    let (public, private) = new_key_pair(false);
    let nine = [(); 9].map(|()| new_key_pair(false).0).join(",");
    // The checksum of this key is right, but the key is zero.
    let zero = "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z";
    for text in ["", ",", &public[..61], "ssh-ed25519 AAAA", &nine, zero] {
        assert_eq!(Recipients::normalize(text), Err(InvalidRecipients::Malformed));
    }
    assert_eq!(Recipients::normalize(&private), Err(InvalidRecipients::Private));
    let mixed = format!("{public},{}", new_key_pair(true).0);
    assert_eq!(Recipients::normalize(&mixed), Err(InvalidRecipients::Mixed));
    assert_eq!(Recipients::normalize(&format!("{public}, {public}")).unwrap(), public);
    for text in ["", "# comment", &public] {
        assert!(Identities::default().add(text.as_bytes()).is_err());
    }
}
