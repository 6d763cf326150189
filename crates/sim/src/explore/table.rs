//! Stores replica states, messages, and facts about earlier steps. Other modules refer to them by
//! index. The table also caches the effect of each action on each replica state.

use std::{
    collections::BTreeMap,
    hash::{Hash, Hasher},
};

use conclave_consensus::{Message, ProposalId};
use rustc_hash::FxHashMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{
    Bug,
    facts::Facts,
    replica::{Acted, Action, Replica, View},
};

/// The effect of an action on a replica's state.
#[derive(Clone, Debug)]
pub(super) enum Effect {
    Disabled,
    Broken(String),
    Done { next: u32, sent: Vec<u32>, dropped: Vec<ProposalId> },
}

#[derive(Debug, Default)]
pub(super) struct Table {
    replicas: Vec<(Replica, View)>,
    replica_numbers: FxHashMap<u128, u32>,
    messages: Vec<Message>,
    message_numbers: FxHashMap<String, u32>,
    facts: Vec<Facts>,
    facts_numbers: BTreeMap<Facts, u32>,
    effects: FxHashMap<(u32, Action, Option<Bug>), u32>,
    effect_list: Vec<Effect>,
}

/// A 128-bit hash. In practice, two different states never have the same hash.
pub(super) fn fingerprint(of: &(impl Hash + ?Sized)) -> u128 {
    let mut bytes = HashedBytes(Vec::with_capacity(256));
    of.hash(&mut bytes);
    xxh3_128(&bytes.0)
}

/// Collects the bytes that a value passes to its hasher. It is much faster to hash all bytes at
/// once than to hash each field separately.
struct HashedBytes(Vec<u8>);

impl Hasher for HashedBytes {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        xxh3_64(&self.0)
    }
}

/// Converts the length of a list to the index of its next element. This never fails in practice,
/// because memory runs out long before a list has 2^32 elements.
fn number(length: usize) -> u32 {
    u32::try_from(length).expect("fewer than 2^32 states of single replicas")
}

impl Table {
    pub(super) fn replica(&mut self, replica: Replica) -> u32 {
        let text = replica.canonical();
        let next = number(self.replicas.len());
        let found = *self.replica_numbers.entry(fingerprint(&text)).or_insert(next);
        if found == next {
            let view = replica.view();
            self.replicas.push((replica, view));
        }
        found
    }

    pub(super) fn facts(&mut self, facts: &Facts) -> u32 {
        if let Some(found) = self.facts_numbers.get(facts) {
            return *found;
        }
        let next = number(self.facts.len());
        self.facts.push(facts.clone());
        self.facts_numbers.insert(facts.clone(), next);
        next
    }

    fn message(&mut self, message: Message) -> u32 {
        let next = number(self.messages.len());
        let found = *self.message_numbers.entry(format!("{message:?}")).or_insert(next);
        if found == next {
            self.messages.push(message);
        }
        found
    }

    pub(super) fn view(&self, replica: u32) -> &View {
        &self.replicas[replica as usize].1
    }

    /// All known replica states.
    pub(super) fn views(&self) -> impl Iterator<Item = &View> {
        self.replicas.iter().map(|(_, view)| view)
    }

    pub(super) fn message_at(&self, message: u32) -> &Message {
        &self.messages[message as usize]
    }

    pub(super) fn facts_at(&self, facts: u32) -> &Facts {
        &self.facts[facts as usize]
    }

    /// The number of known replica states and of known messages.
    pub(super) fn sizes(&self) -> (usize, usize) {
        (self.replicas.len(), self.messages.len())
    }

    /// All known facts.
    pub(super) fn all_facts(&self) -> impl Iterator<Item = &Facts> {
        self.facts.iter()
    }

    /// Finds the effect of an action on a replica state, and returns the effect's index in
    /// `effect_list`. Executes the action if its effect is not known yet.
    pub(super) fn act(&mut self, replica: u32, action: Action, bug: Option<Bug>) -> u32 {
        if let Some(effect) = self.effects.get(&(replica, action, bug)) {
            return *effect;
        }
        let message = match action {
            Action::Receive(message) => Some(&self.messages[message as usize]),
            _ => None,
        };
        let effect = match self.replicas[replica as usize].0.act(action, message, bug) {
            Acted::Disabled => Effect::Disabled,
            Acted::Broken(what) => Effect::Broken(what),
            Acted::Done(next, said) => {
                let next = self.replica(*next);
                let mut sent: Vec<u32> =
                    said.sent.into_iter().map(|message| self.message(message)).collect();
                sent.sort_unstable();
                sent.dedup();
                // Skip an action that changes nothing and sends nothing. Never skip the arrival of
                // a message, because it can change the set of messages in flight.
                if next == replica && sent.is_empty() && !matches!(action, Action::Receive(_)) {
                    Effect::Disabled
                } else {
                    Effect::Done { next, sent, dropped: said.dropped }
                }
            }
        };
        let found = number(self.effect_list.len());
        self.effect_list.push(effect);
        self.effects.insert((replica, action, bug), found);
        found
    }

    pub(super) fn effect(&self, effect: u32) -> &Effect {
        &self.effect_list[effect as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;

    #[test]
    fn effects_with_and_without_a_bug_are_stored_separately() {
        let mut table = Table::default();
        let replica = table.replica(Replica::new(Engine::Raft, 1, 1).unwrap());
        let correct = table.act(replica, Action::Tick, None);
        assert_eq!(table.act(replica, Action::Tick, None), correct);
        assert_ne!(table.act(replica, Action::Tick, Some(Bug::StaleRecord)), correct);
    }
}
