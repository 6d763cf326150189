//! Messages between shells that travel as a `Packet::Response` without a request. Earlier releases
//! ignore them.

/// The kinds of notices, with the id of their packets. The compiler refuses two equal ids.
#[repr(u64)]
pub(super) enum Notice {
    Greeting = u64::MAX,
    Confirmation = u64::MAX - 1,
    Refusal = u64::MAX - 2,
    Reach = u64::MAX - 3,
}
