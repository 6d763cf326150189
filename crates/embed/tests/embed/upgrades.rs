//! Tests programs whose states have different types.

use conclave_embed::{Engine, Machine, Node, Save, SaveError, StartError};
use serde::{Deserialize, Serialize};

use crate::fixture::{Group, propose, shut_down, start_each, within};

/// Defines a state machine that keeps the highest number in a field.
macro_rules! program {
    ($name:ident { $(#[$serde:meta])? $field:ident }, $version:literal $(, $migration:item)?) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $name {
            $(#[$serde])?
            $field: u64,
        }

        impl Machine for $name {
            type Command = u64;
            type Reply = ();
            const STATE_VERSION: u32 = $version;

            fn apply(&mut self, number: u64) {
                self.$field = self.$field.max(number);
            }

            $($migration)?
        }
    };
}

program! { Old { top }, 0 }
program! { Numbered { top }, 1 }
program! { Unnumbered { #[serde(default)] highest }, 0 }
program! { Careless { #[serde(default)] highest }, 1 }
program! {
    New { #[serde(default)] highest }, 2,
    fn migrate_state(version: u32, saved: &[u8]) -> Result<Self, SaveError> {
        assert!(version < 2);
        Ok(Self { highest: Old::restore(saved)?.top })
    }
}

async fn start<M: Machine + Default>(group: &Group, nth: usize) -> Result<Node<M>, StartError> {
    within(group.builder(nth).start(M::default())).await
}

/// Proposes a number, and then so many other commands that only saved states have the number.
async fn save<M: Machine<Command = u64>>(node: &Node<M>, number: u64) {
    for command in [number].into_iter().chain([0; 300]) {
        propose(node, command).await;
    }
}

#[tokio::test]
async fn a_renamed_field_is_migrated_or_refused() {
    async fn refused<M: Machine + Default>(group: &Group, told: &str) {
        let error = start::<M>(group, 0).await.unwrap_err();
        assert!(matches!(&error, StartError::Incompatible(why) if why.contains(told)), "{error}");
    }
    let group = Group::new(1, Engine::Raft);
    let node = start::<Old>(&group, 0).await.unwrap();
    save(&node, 7).await;
    node.shutdown().await;
    refused::<Careless>(&group, "lacks the saved field `top`").await;

    let node = start::<Numbered>(&group, 0).await.unwrap();
    save(&node, 0).await;
    node.shutdown().await;
    refused::<Careless>(&group, "lacks the saved field `top`").await;
    refused::<Old>(&group, "has the version 1, but this program knows only 0").await;

    let node = start::<New>(&group, 0).await.unwrap();
    assert_eq!(node.read(|state| state.highest).await.unwrap(), 7);
    node.shutdown().await;
}

/// Upgrades two nodes to `M` while the third is down, and then starts the third.
async fn upgrade_with_a_late_node<M: Machine<Command = u64> + Default>(engine: Engine) {
    let group = Group::new(3, engine);
    let old = start_each((0..3).map(|nth| (group.builder(nth), Old::default()))).await;
    save(&old[2], 7).await;
    shut_down(old).await;
    let mut new = start_each((0..2).map(|nth| (group.builder(nth), M::default()))).await;
    save(&new[0], 9).await;
    for _ in 0..2 {
        let late = start::<Old>(&group, 2).await.unwrap();
        let why = within(late.failed()).await.to_string();
        assert!(why.contains("upgrade the program") && !why.contains("damaged"), "{why}");
        assert!(late.read_local(|state| state.top).unwrap() >= 7);
        late.shutdown().await;
    }
    new.push(start(&group, 2).await.unwrap());
    let state = new[2].read(M::save).await.unwrap().unwrap();
    assert_eq!(New::restore(&state).unwrap().highest, 9);
    shut_down(new).await;
}

#[tokio::test]
async fn an_old_node_keeps_its_state_if_a_snapshot_has_a_newer_version() {
    upgrade_with_a_late_node::<New>(Engine::Raft).await;
}

#[tokio::test]
async fn an_old_node_keeps_its_state_if_a_snapshot_without_a_version_is_unreadable() {
    upgrade_with_a_late_node::<Unnumbered>(Engine::Paxos).await;
}
