//! Decides how a node joins, leaves, or takes the place of another one. The code has no I/O.

use conclave_api::{conclave::v1::Danger, etcdserverpb::Member};
use thiserror::Error;

use super::Placement;
use crate::init::{plan::Node, running::has_started};

/// What the operator asks for.
pub(super) struct Wish<'a> {
    pub(super) old: Option<&'a str>,
    pub(super) new: Option<&'a Node>,
    pub(super) is_forced: bool,
    /// The stores that the removal may endanger.
    pub(super) given_up: Vec<String>,
}

/// What the folder and the cluster show.
#[derive(Default)]
pub(super) struct Facts {
    pub(super) nodes: Vec<Node>,
    pub(super) members: Vec<Member>,
    /// The ids of the members that do not answer.
    pub(super) down: Vec<u64>,
    pub(super) is_old_ready: bool,
    /// The settings that the members report.
    pub(super) variables: Vec<String>,
    /// What the new node gets.
    pub(super) placement: Placement,
    pub(super) knows_old_keys: bool,
    /// The stores that the removal of the old node would endanger.
    pub(super) endangered: Vec<Danger>,
    /// Whether the folder has a directory with the name of the new node.
    pub(super) has_new_dir: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Writes the folder of the new node, and adds its member if that is missing.
    Add,
    AwaitNew,
    /// Removes the member with this id.
    Remove(u64),
    /// Revokes the keys of the old node.
    Retire,
}

#[derive(Debug, PartialEq, Eq, Error)]
pub(super) enum Refusal {
    #[error("neither the folder nor the cluster has a node {0:?}")]
    Unknown(String),
    #[error("the last member cannot leave before its successor runs at another address")]
    Last,
    #[error(
        "the folder has no record of this node's keys, so they would stay valid: bring the folder \
         nodes back from your offline copy, or add --force"
    )]
    UnknownKeys,
    #[error("the member {0:?} has this address: choose another")]
    AddressTaken(String),
    #[error("another member has the name {0}: choose a new one")]
    NameTaken(String),
    #[error("{0} does not run: start it first; if it is gone, run `etcdctl member remove {1:x}`")]
    NotStarted(String, u64),
    #[error("{0} has the keys of an earlier node or attempt: choose a new name, or move it away")]
    EarlierKeys(String),
    #[error("too few members would run: first start, replace or remove those that are down")]
    TooFew,
}

/// The member with this name. One that is down can lack its name, but has its address.
pub(in crate::init) fn member_of<'a>(
    name: &str,
    nodes: &[Node],
    members: &'a [Member],
) -> Option<&'a Member> {
    let url = nodes.iter().find(|node| node.name == name).map(|node| node.urls()[1].clone());
    members.iter().find(|member| match &*member.name {
        "" => url.as_ref().is_some_and(|url| member.peer_ur_ls.contains(url)),
        own => own == name,
    })
}

/// The steps that are still missing.
pub(super) fn plan(wish: &Wish<'_>, facts: &Facts) -> Result<Vec<Step>, Refusal> {
    let steps = missing_steps(wish, facts)?;
    // The cluster refuses a new member if the running members would be no majority. The old node
    // must not leave in vain then.
    let is_new =
        |member: &Member| wish.new.is_some_and(|new| member.peer_ur_ls.contains(&new.urls()[1]));
    let Some(add) = steps.iter().position(|step| *step == Step::Add) else { return Ok(steps) };
    let votes =
        |member: &&Member| !member.is_learner && !steps[..add].contains(&Step::Remove(member.id));
    let voters = Vec::from_iter(facts.members.iter().filter(votes));
    let running = voters.iter().filter(|member| !facts.down.contains(&member.id)).count();
    if voters.len() > 1 && !voters.iter().copied().any(is_new) && 2 * running <= voters.len() + 1 {
        return Err(Refusal::TooFew);
    }
    Ok(steps)
}

fn missing_steps(wish: &Wish<'_>, facts: &Facts) -> Result<Vec<Step>, Refusal> {
    let leaving = wish.old.and_then(|name| member_of(name, &facts.nodes, &facts.members));
    let mut leave = Vec::from_iter(leaving.map(|member| Step::Remove(member.id)));
    if let Some(name) = wish.old {
        let is_listed = facts.nodes.iter().any(|node| node.name == name);
        if leaving.is_none() && !is_listed && !facts.knows_old_keys {
            return Err(Refusal::Unknown(name.to_owned()));
        }
        if !wish.is_forced && !facts.knows_old_keys {
            return Err(Refusal::UnknownKeys);
        }
        leave.push(Step::Retire);
    }
    let mut join = Vec::new();
    if let Some(new) = wish.new {
        join.extend(must_add(new, wish.old, leaving, facts)?.then_some(Step::Add));
        let is_beside = |old: &Member| {
            !old.peer_ur_ls.iter().chain(&old.client_ur_ls).any(|url| new.urls().contains(url))
        };
        // In this order, no store has fewer replicas meanwhile. But a cluster with a member that is
        // down may refuse to grow.
        if facts.is_old_ready && leaving.is_some_and(is_beside) {
            return Ok([join, vec![Step::AwaitNew], leave].concat());
        }
    }
    if leaving.is_some() && facts.members.len() == 1 {
        return Err(Refusal::Last);
    }
    Ok([leave, join].concat())
}

/// False if the new node runs already.
fn must_add(
    new: &Node,
    old: Option<&str>,
    leaving: Option<&Member>,
    facts: &Facts,
) -> Result<bool, Refusal> {
    // With the same name, a repeated command would replace the new node too.
    if old == Some(&new.name) {
        return Err(Refusal::NameTaken(new.name.clone()));
    }
    let [_, url] = new.urls();
    let staying = facts.members.iter().filter(|member| Some(*member) != leaving);
    let (same, others): (Vec<_>, Vec<_>) =
        staying.partition(|member| member.peer_ur_ls.contains(&url));
    let is_listed = facts.nodes.contains(new);
    if let Some(member) = same.iter().find(|member| has_started(member)) {
        return if is_listed { Ok(false) } else { Err(Refusal::AddressTaken(member.name.clone())) };
    }
    // A member that is down can look like one that has never started.
    let holder = facts.nodes.iter().find(|node| *node != new && node.urls()[1] == url);
    if let (Some(holder), [_, ..]) = (holder, &same[..]) {
        return Err(Refusal::AddressTaken(holder.name.clone()));
    }
    for member in others {
        // A further member would make the list in the folder of the waiting member wrong.
        if !has_started(member) {
            return Err(Refusal::NotStarted(member.peer_ur_ls.join(","), member.id));
        }
        if member.name == new.name {
            return Err(Refusal::NameTaken(new.name.clone()));
        }
    }
    // The keys of an earlier node with the same name can be stolen.
    if facts.has_new_dir && !is_listed {
        return Err(Refusal::EarlierKeys(new.folder()));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(facts: &mut Facts, id: u64) {
        let node = Node::parse(&format!("n{id}=h{id}")).unwrap();
        let [client_ur_ls, peer_ur_ls] = node.urls().map(|url| vec![url]);
        let name = node.name.clone();
        facts.members.push(Member { id, name, client_ur_ls, peer_ur_ls, ..Member::default() });
        facts.nodes.push(node);
    }

    fn lose_first(facts: &mut Facts) {
        facts.is_old_ready = false;
        facts.down.push(1);
        facts.members[0].name.clear();
        facts.members[0].client_ur_ls.clear();
    }

    #[test]
    fn each_case_has_its_steps_or_its_refusal() {
        type Change = fn(&mut Facts);
        let cases: &[(&str, Change, &str)] = &[
            ("n4=h4", |_| {}, "[Add]"),
            ("n4=h4", |facts| facts.down.push(2), "TooFew"),
            ("n1 n4=h1", |facts| facts.down.push(2), "TooFew"),
            ("n3=h3", |_| {}, "[]"),
            ("n4=h1", lose_first, "AddressTaken"),
            ("n4=h4", |facts| facts.has_new_dir = true, "EarlierKeys"),
            ("n1", |_| {}, "[Remove(1), Retire]"),
            ("n1", |facts| facts.members[0].name = "other".into(), "[Retire]"),
            ("n1", |facts| facts.members.truncate(1), "Last"),
            ("n9", |facts| facts.knows_old_keys = false, "Unknown("),
            ("n1", |facts| facts.knows_old_keys = false, "UnknownKeys"),
            ("n1 force", |facts| facts.knows_old_keys = false, "[Remove(1), Retire]"),
            ("n1 n4=h4", |_| {}, "[Add, AwaitNew, Remove(1), Retire]"),
            ("n1 n4=h4", |facts| facts.members.truncate(1), "[Add, AwaitNew, Remove(1), Retire]"),
            ("n1 n4=h4", |facts| join(facts, 4), "[AwaitNew, Remove(1), Retire]"),
            ("n1 n4=h4", lose_first, "[Remove(1), Retire, Add]"),
            ("n1 n4=h4", |facts| drop(facts.members.remove(0)), "[Retire, Add]"),
            ("n1 n4=h1", |_| {}, "[Remove(1), Retire, Add]"),
            ("n1 n4=h2", |_| {}, "AddressTaken"),
            ("n1 n1=h4", |_| {}, "NameTaken"),
            ("n2 n4=h4", lose_first, "NotStarted"),
        ];
        for (line, change, expected) in cases {
            let mut facts = Facts { is_old_ready: true, knows_old_keys: true, ..Facts::default() };
            (1..=3).for_each(|id| join(&mut facts, id));
            change(&mut facts);
            let new = line.split(' ').find_map(|word| Node::parse(word).ok());
            let old = line.split(' ').find(|word| !word.contains('='));
            let wish = Wish {
                old,
                new: new.as_ref(),
                is_forced: line.ends_with("force"),
                given_up: Vec::new(),
            };
            let found = format!("{:?}", plan(&wish, &facts));
            assert!(found.contains(expected), "{line}: {found}");
        }
    }
}
