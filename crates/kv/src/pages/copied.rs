//! Takes the part of a page that is in memory, under the lock of the state.

use bytes::Bytes;

use super::{PACKED_BYTES_MAX, PAGE_BYTES_MAX, PAGE_KEYS_MAX, Query, check};
use crate::{
    command::KvError,
    interval::Interval,
    layout::Numbers,
    state::{Seen, Shared},
};

/// The part of a page that is in memory. The reader copies this data from the map of keys while it
/// holds the lock.
#[derive(Default)]
pub(super) struct Copied {
    /// The keys and the small values, one after the other.
    pub(super) arena: Bytes,
    pub(super) keys: Vec<CopiedKey>,
    /// The number of keys that exist, but were excluded by the filter.
    pub(super) excluded: i64,
    /// The key at which the next page starts, if there may be more keys.
    pub(super) resume: Option<Bytes>,
    /// Whether the map of keys has every key in this part of the range. If false, some keys may be
    /// only in the engine.
    pub(super) complete: bool,
    /// The number of keys that still need a read from the engine. The missing data is either just
    /// the value, or the key's whole state at the revision.
    pub(super) in_engine: usize,
    /// The number of keys in the whole store.
    pub(super) live_keys: u64,
}

/// A key in the map of keys. All offsets are positions in [`Copied::arena`].
pub(super) struct CopiedKey {
    pub(super) key_at: usize,
    pub(super) value_at: usize,
    pub(super) end: usize,
    pub(super) state: KeyState,
    /// How many of the [excluded](Copied::excluded) keys come before this key.
    pub(super) excluded_before: i64,
}

pub(super) enum KeyState {
    /// The value is in the arena.
    Here(Numbers),
    Large(Numbers, Bytes),
    /// The revisions, the version and the lease of the key are known, but its value is in the
    /// engine.
    ValueInEngine {
        numbers: Numbers,
        is_large: bool,
    },
    /// The number is [`State::modified_at`](crate::state::State::modified_at).
    InEngine(Option<i64>),
    Absent,
}

impl Shared {
    /// Copies the first part of a range from the map of keys.
    pub(super) fn copy(
        &self,
        interval: &Interval,
        query: &Query,
        keys_max: usize,
    ) -> Result<Copied, KvError> {
        let Query { view, filter, values } = query;
        let state = self.state.read();
        check(&state, *view)?;
        let complete = view.revision >= state.forgotten;
        let mut copied = Copied { complete, live_keys: state.live_keys, ..Copied::default() };
        let mut arena = Vec::new();
        let (mut passed, mut large_bytes) = (0, 0);
        for (looked_at, (key, newest)) in state.range(interval).enumerate() {
            if looked_at == PAGE_KEYS_MAX
                || passed == keys_max
                || arena.len() + large_bytes >= PAGE_BYTES_MAX
            {
                copied.resume = Some(Bytes::copy_from_slice(key));
                break;
            }
            let mut value: &[u8] = &[];
            let key_state = match state.see(key, newest, view.revision) {
                Seen::Absent if complete => continue,
                Seen::Absent => KeyState::Absent,
                Seen::InEngine => KeyState::InEngine(state.modified_at(newest, view.revision)),
                // The filter excludes this key. Drop it now only if the map of keys is `complete`.
                // An incomplete map is later merged with the engine's keys. Without the excluded
                // key, that merge could return an older state of this key from the engine.
                Seen::Generation(numbers, _) if complete && !filter.passes(numbers) => {
                    copied.excluded += 1;
                    continue;
                }
                Seen::Generation(numbers, _) if !values => KeyState::Here(*numbers),
                Seen::Generation(numbers, None) => KeyState::ValueInEngine {
                    numbers: *numbers,
                    is_large: newest.is_only_in_generation(),
                },
                Seen::Generation(numbers, Some(large)) if large.len() > PACKED_BYTES_MAX => {
                    large_bytes += large.len();
                    let shared = state.share(key, newest, view.revision);
                    KeyState::Large(
                        *numbers,
                        shared.unwrap_or_else(|| Bytes::copy_from_slice(large)),
                    )
                }
                Seen::Generation(numbers, Some(in_memory)) => {
                    value = in_memory;
                    KeyState::Here(*numbers)
                }
            };
            // Keys in the state `InEngine` count towards `keys_max`, although some may not exist at
            // the revision. So the page can end up with fewer than `keys_max` keys.
            passed += usize::from(!matches!(key_state, KeyState::Absent));
            copied.in_engine += usize::from(matches!(
                key_state,
                KeyState::ValueInEngine { .. } | KeyState::InEngine(_)
            ));
            arena.reserve(key.len() + value.len());
            let key_at = arena.len();
            arena.extend_from_slice(key);
            let value_at = arena.len();
            arena.extend_from_slice(value);
            let (end, excluded_before) = (arena.len(), copied.excluded);
            copied.keys.push(CopiedKey {
                key_at,
                value_at,
                end,
                state: key_state,
                excluded_before,
            });
        }
        copied.arena = arena.into();
        Ok(copied)
    }
}
