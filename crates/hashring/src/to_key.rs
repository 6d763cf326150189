//! Converts integers and tuples to the bytes of a key.

/// A value that can be a key. Its bytes are the same on every platform and in every version of this
/// crate. `std::hash::Hash` does not promise this.
///
/// | value | bytes | example |
/// |---|---|---|
/// | a text, or bytes | unchanged | `user` |
/// | an integer of any type | its decimal form | `-17` |
/// | a tuple of up to six parts | for each part: its length, a colon, its bytes | `4:user2:17` |
///
/// ```
/// use conclave_hashring::{HashRing, ToKey};
///
/// let ring = HashRing::from_iter(["a", "b", "c"]);
/// assert_eq!(ring.get(17.to_key()), ring.get("17"));
/// assert_eq!(ring.get(("user", 17).to_key()), ring.get("4:user2:17"));
/// ```
pub trait ToKey {
    /// The bytes of the key.
    fn to_key(&self) -> Vec<u8>;
}

impl<T: ToKey + ?Sized> ToKey for &T {
    fn to_key(&self) -> Vec<u8> {
        (**self).to_key()
    }
}

impl<const N: usize> ToKey for [u8; N] {
    fn to_key(&self) -> Vec<u8> {
        self.to_vec()
    }
}

macro_rules! by_method {
    ($method:ident: $($type:ty),*) => {
        $(impl ToKey for $type {
            fn to_key(&self) -> Vec<u8> {
                self.$method().into()
            }
        })*
    };
}

by_method!(to_vec: [u8], Vec<u8>);
by_method!(as_bytes: str, String);
by_method!(to_string: u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize);

macro_rules! tuple {
    ($($part:ident $at:tt),*) => {
        impl<$($part: ToKey),*> ToKey for ($($part,)*) {
            fn to_key(&self) -> Vec<u8> {
                join(&[$(self.$at.to_key()),*])
            }
        }
    };
}

tuple!(A 0);
tuple!(A 0, B 1);
tuple!(A 0, B 1, C 2);
tuple!(A 0, B 1, C 2, D 3);
tuple!(A 0, B 1, C 2, D 3, E 4);
tuple!(A 0, B 1, C 2, D 3, E 4, F 5);

fn join(parts: &[Vec<u8>]) -> Vec<u8> {
    parts.iter().flat_map(|part| [&part.len().to_key()[..], b":", part].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_a_key_never_change() {
        assert_eq!([17.to_key(), 17_u8.to_key(), 17_usize.to_key()], [b"17"; 3]);
        assert_eq!(("ä", -1, (b"x", String::new())).to_key(), "2:ä2:-15:1:x0:".as_bytes());
        assert_ne!((1, 23).to_key(), (12, 3).to_key());
    }
}
