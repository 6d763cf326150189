//! Changes the members during the faults of a round, as an operator would.

use std::{fs, rc::Rc};

use conclave_embed::{MemberError, Node, State};

use crate::{
    group::{Group, Member},
    story,
};

/// A node with an empty directory joins the group.
pub(crate) struct Change<S: State> {
    joins: Rc<Member<S>>,
    /// `None` if the group grows, or if the node has lost its directory and replaces itself.
    leaves: Option<Rc<Member<S>>>,
}

impl<S: State> Change<S> {
    /// Chooses a change for about every other round, and starts its node. The group must be whole.
    pub(crate) async fn begin(group: &Group<S>) -> Option<Self> {
        let victim = group.victim();
        let change = match group.draw(0..4) {
            // Of two voters, one alone is no quorum.
            0 if group.simulation.nodes >= 3 || victim.never_votes => {
                story::event(&format!("{} crashes, and loses its directory", victim.name));
                victim.kill().await;
                fs::remove_dir_all(&victim.directory).expect("the directory can be removed");
                Self { joins: victim, leaves: None }
            }
            1 => Self { joins: group.new_member(victim.never_votes), leaves: Some(victim) },
            _ => return None,
        };
        group.start(&change.joins);
        Some(change)
    }

    /// Starts a further non-voter.
    pub(crate) fn begin_non_voter(group: &Group<S>) -> Self {
        let joins = group.new_member(true);
        group.start(&joins);
        Self { joins, leaves: None }
    }

    /// Repeats `add`, and then `remove`, until each has succeeded.
    pub(crate) async fn carry_out(&self, group: &Group<S>) {
        group.pause(0..2_000).await;
        if self.joins.never_votes {
            let add = async |node: Node<S>, address: String| node.add_non_voter(&address).await;
            repeat(group, "add_non_voter", &self.joins, add).await;
        } else {
            repeat(group, "add", &self.joins, async |node, address| node.add(&address).await).await;
        }
        // A node refuses to start if its list has no other member that it knows. In a group of
        // two, the old list names only the node that is about to leave.
        group.update_peers();
        let Some(leaves) = &self.leaves else { return };
        leaves.expect_removal();
        repeat(group, "remove", leaves, async |node, address| match node.remove(&address).await {
            Err(MemberError::NotMember { .. }) => Ok(()),
            outcome => outcome,
        })
        .await;
    }

    /// Takes the removed member's machine away.
    pub(crate) async fn finish(self, group: &Group<S>) {
        let Some(leaves) = self.leaves else { return };
        leaves.kill().await;
        group.members.borrow_mut().retain(|member| !Rc::ptr_eq(member, &leaves));
    }
}

/// Makes a request on random other members, until it succeeds.
async fn repeat<S: State>(
    group: &Group<S>,
    verb: &str,
    subject: &Rc<Member<S>>,
    request: impl AsyncFnOnce(Node<S>, String) -> Result<(), MemberError> + Copy + Send + 'static,
) {
    story::event(&format!("the operator begins to call {verb}({})", subject.name));
    loop {
        let address = subject.address.clone();
        if let Some(member) = group.any_running()
            && !Rc::ptr_eq(&member, subject)
            && let Some(asking) = member.run(async move |node| request(node, address).await)
            && let Ok(Some(outcome)) = asking.await
        {
            let text = format!("{verb}({}) on {} returns {outcome:?}", subject.name, member.name);
            match outcome {
                Ok(()) => return story::event(&text),
                Err(_) => story::call(&text),
            }
        }
        group.pause(100..500).await;
    }
}
