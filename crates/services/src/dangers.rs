//! Finds the stores that a plan for some nodes would endanger, and describes them for operators.

use conclave_api::conclave::v1 as pb;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::Member;
use conclave_backend::Stores;
use conclave_catalog::safety::{Cause, Census, Danger, Health, Plan, Redundancy, sentence};
use conclave_catalog::{FIRST, pool_text};
use tonic::Status;

use crate::ServiceContext;

/// Says which replicas do not count, such as "the replica on n2 is sick".
pub fn describe_flaws(flaws: &[(u64, Health)], members: &[Member]) -> String {
    let describe = |(node, health): &(u64, Health)| match members
        .iter()
        .find(|member| member.id == *node && !member.name.is_empty())
    {
        Some(member) => format!("the replica on {} {}", member.name, health.text()),
        None => format!("the replica on {node:x} {}", health.text()),
    };
    Vec::from_iter(flaws.iter().map(describe)).join(" and ")
}

/// Checks a plan against the present state of the cluster. `context` is that of `default`.
pub(crate) async fn check(
    context: &ServiceContext,
    stores: &dyn Stores,
    plan: Plan<'_>,
) -> Result<Vec<pb::Danger>, Status> {
    let census = census(context, stores).await?;
    Ok(describe(context, &census, plan, census.endangered(plan)))
}

/// The census includes each member and each store that a client has seen.
async fn census(context: &ServiceContext, stores: &dyn Stores) -> Result<Census, Status> {
    context.read_barrier().await?;
    stores.admin().list().await?;
    Ok(stores.health().census(None).await)
}

fn describe(
    context: &ServiceContext,
    census: &Census,
    plan: Plan<'_>,
    dangers: Vec<Danger<'_>>,
) -> Vec<pb::Danger> {
    let members = context.backend.members();
    let shown = |Danger { store, cause }: Danger<'_>| {
        let mut danger = pb::Danger::default();
        danger.name.clone_from(&store.name);
        danger.id = store.group;
        danger.is_deleted = store.is_deleted;
        danger.word = store.word();
        danger.blocks = cause.blocks();
        let flaws = store.flaws(plan.nodes());
        danger.cause = match cause {
            Cause::NoPlace => {
                let pool = pool_text(census.pools.permitted(store.group, &census.nodes));
                format!("{}, unless you add a node to the pool {pool}", cause.text())
            }
            _ if flaws.is_empty() => cause.text().to_owned(),
            _ => format!("{} while {}", cause.text(), describe_flaws(&flaws, &members)),
        };
        danger
    };
    dangers.into_iter().map(shown).collect()
}

/// Whether a running member has a replica that can never move, so that its removal would not end.
pub(crate) async fn is_stuck(stores: &dyn Stores, member: u64) -> bool {
    let runs = |(node, health)| {
        node == member && matches!(health, Health::Well | Health::Behind | Health::Sick)
    };
    let census = stores.health().census(None).await;
    let has_no_place = |store: &Redundancy| {
        store.group >= FIRST.0 && !census.places(store, &[member]).any(|node| node.can_hold())
    };
    let mut held = census.stores.iter().filter(|store| store.matters() && store.voters().any(runs));
    held.any(|store| store.is_dead() || has_no_place(store))
}

/// Refuses etcd's `MemberRemove` if it would endanger a store. That call has no override.
pub(crate) async fn check_member_remove(
    context: &ServiceContext,
    stores: &dyn Stores,
    member: u64,
) -> Result<(), Status> {
    let plan = Plan::Remove(member);
    let census = census(context, stores).await?;
    let mut dangers = census.endangered(plan);
    dangers.retain(|danger| danger.cause != Cause::MayNeedDead);
    let dangers = describe(context, &census, plan, dangers);
    if dangers.is_empty() {
        return Ok(());
    }
    let what = sentence(&dangers);
    tracing::warn!(member = format_args!("{member:x}"), "a member is not removed: {what}");
    if dangers.iter().all(|danger| danger.id < FIRST.0) {
        return Err(EtcdError::Unhealthy.into());
    }
    Err(Status::failed_precondition(format!(
        "{}: {what}; start or repair the other members, or see `conclave node remove {member:x}`",
        EtcdError::Unhealthy
    )))
}
