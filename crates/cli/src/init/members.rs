//! `conclave init add`, `init replace` and `init remove`: change the nodes of a running cluster.
//!
//! Each command observes, lets `steps` plan, and executes. A repeated command plans only the rest.

mod placement;
mod steps;

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag},
    connection::block_on,
    dangers::{self, GIVE_UP, given_up},
    output::{Format, notice},
    progress::Progress,
    store::{calls, credentials::Written},
};
use conclave_api::etcdserverpb::{Member, MemberAddRequest, cluster_client::ClusterClient};
use conclave_client::Client;
use conclave_config::layout::quoted;
use tokio::time::{Instant, sleep};

use self::steps::{Facts, Step, Wish};
pub(super) use self::{placement::Placement, steps::member_of};
use super::folder::Folder;
use super::plan::{Node, is_name};
use super::running::{has_started, setups};
use super::{DAYS, DIR, days, dir, how_to_start, how_to_tell_clients, places, report_steps};

pub(super) const DRY_RUN: Flag = Flag::switch("dry-run", "Only show the steps.");
const FORCE: Flag = Flag::switch("force", "Go on although the node's keys stay valid.");
const POOL: Flag =
    Flag::new("pool", "NAME", "The new node's pool. It gets only stores of this pool.");
const ZONE: Flag = Flag::new("zone", "NAME", "The new node's zone.");

pub(crate) const ADD: Command = Command {
    name: "init add",
    operands: &["NAME=HOST"],
    summary: "Add a member to the running cluster, and write its folder.",
    connects: false,
    flags: &[DIR, DAYS, POOL, ZONE, DRY_RUN],
    run: Run::Plain(|arguments| run(arguments, None, arguments.operands().first())),
};

pub(crate) const REPLACE: Command = Command {
    name: "init replace",
    operands: &["OLD", "NAME=HOST"],
    summary: "Replace a dead or running node, and revoke its keys. The new node needs a new name. \
              If the old one runs at another address, the command waits for the new one first.",
    connects: false,
    flags: &[DIR, DAYS, POOL, ZONE, DRY_RUN, FORCE, GIVE_UP],
    run: Run::Plain(|arguments| {
        run(arguments, arguments.operands().first(), arguments.operands().last())
    }),
};

pub(crate) const REMOVE: Command = Command {
    name: "init remove",
    operands: &["NAME"],
    summary: "Remove a dead or running node, and revoke its keys.",
    connects: false,
    flags: &[DIR, DRY_RUN, FORCE, GIVE_UP],
    run: Run::Plain(|arguments| run(arguments, arguments.operands().first(), None)),
};

/// A command fails if the new node is not ready after this time. Its repetition goes on.
const PATIENCE: Duration = Duration::from_secs(600);
/// A removal stops waiting if no replica of a dead node was rebuilt for so long.
const REPAIR_PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(1);

fn run(
    arguments: &Arguments,
    old: Option<&String>,
    new: Option<&String>,
) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let new = new.map(|operand| Node::parse(operand)).transpose()?;
    let wish = Wish {
        old: old.map(String::as_str),
        new: new.as_ref(),
        is_forced: arguments.is_on(FORCE.name),
        given_up: given_up(arguments),
    };
    let words = old.map(|name| format!("remove {name}")).unwrap_or_default();
    let mut folder = Folder::open_for(dir(arguments), &words)?;
    let days = days(arguments)?.unwrap_or(folder.plan.days);
    let mut facts = block_on(observe(&folder, &wish))?;
    let steps = steps::plan(&wish, &facts)?;
    if steps.contains(&Step::AwaitNew) {
        // The new node joins the pool before the old one leaves, and the removal checks again.
        facts.endangered.retain(|danger| danger.blocks);
    }
    dangers::permit_removal(&facts.endangered, &wish.given_up)?;
    facts.placement = block_on(placement(arguments, &folder, &wish, &facts))?;
    folder.inherited(&facts.variables)?;
    // The old node must not leave if the folder cannot make the new one.
    if let (Some(new), true) = (wish.new, steps.contains(&Step::Add)) {
        folder.signer(days)?;
        let mut plan = folder.plan.clone();
        plan.nodes.retain(|node| stays(node, new, &facts.members) && wish.old != Some(&node.name));
        plan.add(new.clone())?;
    }
    let told = Vec::from_iter(steps.iter().map(|step| describe(*step, &wish)));
    if arguments.is_on(DRY_RUN.name) {
        return super::report_dry_run(format, &told);
    }
    let text = block_on(execute(&mut folder, &wish, &steps, days, &facts))?;
    report_steps(format, &folder, &text, &told)
}

fn describe(step: Step, wish: &Wish<'_>) -> String {
    let old = wish.old.unwrap_or_default();
    let new = wish.new.map_or("", |node| &node.name);
    match step {
        Step::Add => format!("add {new}, and write its folder"),
        Step::AwaitNew => format!("wait until {new} is ready"),
        Step::Remove(id) => format!("remove {old} (id {id:x})"),
        Step::Retire => format!("revoke the keys of {old}"),
    }
}

async fn observe(folder: &Folder, wish: &Wish<'_>) -> Result<Facts, Failure> {
    let (client, members) = folder.reach().await?;
    let mut facts = Facts { nodes: folder.plan.nodes.clone(), members, ..Facts::default() };
    facts.has_new_dir = wish.new.is_some_and(|node| folder.file(&node.folder()).exists());
    // A member can be too slow to report its set-up, and this machine may not reach each member.
    let running = setups(&client).await?;
    for member in &facts.members {
        let url = member.client_ur_ls.first().map_or("", String::as_str);
        if running.iter().all(|setup| setup.id != member.id)
            && !folder.connection()?.answers(url).await
        {
            facts.down.push(member.id);
        }
    }
    facts.variables = running.into_iter().flat_map(|setup| setup.variables).collect();
    let Some(name) = wish.old else { return Ok(facts) };
    facts.knows_old_keys = folder.plan.keys.knows(&format!("nodes/{name}"));
    let Some(old) = member_of(name, &facts.nodes, &facts.members) else { return Ok(facts) };
    if let Some(url) = old.client_ur_ls.first() {
        facts.is_old_ready = folder.connection()?.is_ready(url).await;
    }
    let ids = [format!("{:x}", old.id)];
    facts.endangered = dangers::check(&folder.connection()?, "remove", &ids).await?;
    Ok(facts)
}

/// Returns what the operator must know and do.
async fn execute(
    folder: &mut Folder,
    wish: &Wish<'_>,
    steps: &[Step],
    days: u32,
    facts: &Facts,
) -> Result<String, Failure> {
    let mut text = String::new();
    if let Some(new) = wish.new.filter(|_| !steps.contains(&Step::Add)) {
        text += &place(folder, new, |_| Ok(())).await?;
        if steps.is_empty() && text.is_empty() {
            return Ok(format!("{} is a member already, so nothing has changed.\n", new.name));
        }
    }
    // The old node can be the last one that has a setting.
    folder.inherit_settings(&facts.variables)?;
    // After an interruption, the cluster may no longer know the old node.
    if let Some(new) = wish.new.filter(|_| steps.contains(&Step::Add)) {
        folder.plan.placements.insert(new.name.clone(), facts.placement.clone());
        folder.save()?;
    }
    let mut shared = folder.share_revocations().await;
    for step in steps {
        match (*step, wish.old, wish.new) {
            (Step::Add, _, Some(new)) => text += &add(folder, new, days).await?,
            (Step::AwaitNew, _, Some(new)) => {
                notice(&format!("waiting for {}. {}", new.name, std::mem::take(&mut text)));
                await_ready(folder, new).await?;
            }
            (Step::Remove(id), ..) => {
                dangers::remove(&folder.connection()?, id, &wish.given_up).await?
            }
            (Step::Retire, Some(old), _) => {
                let holder = format!("nodes/{old}");
                folder.retire(&holder)?;
                // A failure must not leave the cluster without the new node.
                shared = folder.share_revocations().await;
                let is_revoked = shared.is_ok() && folder.plan.keys.knows(&holder);
                let keys = if is_revoked { "are revoked" } else { "still work" };
                text += &format!("{old} has left the cluster. Its keys {keys}.\n");
            }
            _ => unreachable!("the plan has only steps for the nodes of the wish"),
        }
    }
    let (client, members) = folder.reach().await?;
    folder.update_members(&initial_cluster(&folder.plan.nodes, &members), wish.old.is_some())?;
    record_addresses(folder, &client).await?;
    match shared {
        Err(error) if wish.old.is_some() => return Err(format!("{text}{error}").into()),
        Err(error) => notice(&format!("warning: {error}")),
        Ok(()) => {}
    }
    if wish.new.is_none() && facts.endangered.is_empty() {
        text += &await_repairs(&client, &members).await?;
    }
    if wish.old.is_some() {
        let others = Vec::from_iter(
            folder.plan.nodes.iter().filter(|node| Some(*node) != wish.new).cloned(),
        );
        text += &format!(
            "\nThe other nodes need the new list of members if they ever lose their disks.\n\
             Copy conclave.env from each folder to its machine, and run `sudo ./install` there:\n{}",
            places(folder, &others)
        );
    }
    Ok(format!("{text}\n{}", how_to_tell_clients(folder)))
}

/// Whether a node of the plan is a member, apart from the new one.
fn stays(node: &Node, new: &Node, members: &[Member]) -> bool {
    let is_it =
        |member: &Member| member.name == node.name || member.peer_ur_ls.contains(&node.urls()[1]);
    node != new && members.iter().any(is_it)
}

async fn add(folder: &mut Folder, new: &Node, days: u32) -> Result<String, Failure> {
    let (client, mut members) = folder.reach().await?;
    let peer_ur_ls = vec![new.urls()[1].clone()];
    let is_added = members.iter().any(|member| member.peer_ur_ls.contains(&peer_ur_ls[0]));
    for gone in folder.plan.nodes.iter().filter(|node| *node != new && !stays(node, new, &members))
    {
        let remedy = folder.command(&format!("revoke {}", gone.folder()));
        notice(&format!("warning: {} is no member, but its keys work: run {remedy}", gone.name));
    }
    folder.plan.nodes.retain(|node| stays(node, new, &members));
    folder.plan.add(new.clone())?;
    if !is_added {
        members.push(Member { peer_ur_ls: peer_ur_ls.clone(), ..Member::default() });
    }
    // The plan comes first, so that a repeated command recognises the directory as its own.
    folder.save()?;
    let list = initial_cluster(&folder.plan.nodes, &members);
    let write = |folder: &mut Folder| {
        folder.write_node(&folder.signer(days)?, new, &list, "existing")?;
        folder.save()
    };
    if folder.plan.placements.get(&new.name).is_none_or(|own| *own == Placement::default()) {
        write(folder)?;
    }
    if !is_added {
        let add = |way, request| async move { ClusterClient::new(way).member_add(request).await };
        client.ask_once(MemberAddRequest { peer_ur_ls, is_learner: false }, add).await?;
    }
    let mut text = place(folder, new, write).await?;
    text += &how_to_start(folder, std::slice::from_ref(new));
    if calls::list(&client, conclave_catalog::DEFAULT_NAME).await?.archive_history != 0 {
        text += "If the other machines have /etc/conclave/archive.env, copy this file first.\n";
    }
    Ok(text)
}

/// What the new node gets: the flags come first, then the old node, then an interrupted attempt.
async fn placement(
    arguments: &Arguments,
    folder: &Folder,
    wish: &Wish<'_>,
    facts: &Facts,
) -> Result<Placement, Failure> {
    let Some(new) = wish.new else { return Ok(Placement::default()) };
    let earlier = folder.plan.placements.get(&new.name);
    let mut placement = earlier.cloned().unwrap_or_default();
    if let Some(old) = wish.old.and_then(|name| member_of(name, &facts.nodes, &facts.members)) {
        placement = Placement::of(&folder.client().await?, old.id).await?;
        // An interrupted removal has drained the old node too.
        placement.is_drained &= earlier.is_none_or(|earlier| earlier.is_drained);
    }
    if let Some(pool) = arguments.text(POOL.name) {
        placement.pool = conclave_catalog::read_pool(pool)?;
    }
    if let Some(zone) = arguments.text(ZONE.name) {
        zone.clone_into(&mut placement.zone);
    }
    Ok(placement)
}

/// Gives a member the placement that the folder has for it, and then calls `write`. The node cannot
/// start without its files, so it gets no replicas of other pools.
async fn place(
    folder: &mut Folder,
    new: &Node,
    write: impl FnOnce(&mut Folder) -> Result<(), Failure>,
) -> Result<String, Failure> {
    let placement = folder.plan.placements.get(&new.name).cloned().unwrap_or_default();
    let mut text = String::new();
    if placement != Placement::default() {
        let (client, members) = folder.reach().await?;
        let member = member_of(&new.name, &folder.plan.nodes, &members);
        let id = member.ok_or("the member is gone")?.id;
        placement.set_pool(&client, id).await?;
        let rest = placement.set_rest(&client, id).await;
        write(folder)?;
        let remedy = "repeat this command, if necessary after the start of the node";
        rest.map_err(|why| {
            format!("{} lacks its zone, weight or drain ({why}): {remedy}", new.name)
        })?;
        text = placement.describe(&new.name);
    }
    if folder.plan.placements.remove(&new.name).is_some() {
        folder.save()?;
    }
    Ok(text)
}

/// The name of a member. The list of a node that has just started can lack it.
pub(super) fn name_of(member: &Member, nodes: &[Node]) -> String {
    match nodes.iter().find(|node| member.peer_ur_ls.contains(&node.urls()[1])) {
        _ if has_started(member) && is_name(&member.name) => member.name.clone(),
        Some(node) => node.name.clone(),
        None => format!("{:x}", member.id),
    }
}

/// The value of `--initial-cluster` for these members, as a word for a shell.
fn initial_cluster(nodes: &[Node], members: &[Member]) -> String {
    let mut list = Vec::new();
    for member in members {
        let name = name_of(member, nodes);
        list.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }
    list.sort();
    quoted(list.join(","))
}

async fn await_ready(folder: &Folder, node: &Node) -> Result<(), Failure> {
    let connection = folder.connection()?;
    let _step = Progress::begin(&format!("waiting until {} runs and is ready", node.name));
    let began = Instant::now();
    while !connection.is_ready(&node.urls()[0]).await {
        if began.elapsed() > PATIENCE {
            let remedy = "start it, or see its log, and repeat this command";
            return Err(
                format!("{} is not ready, so the old node stays: {remedy}", node.name).into()
            );
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// The cluster rebuilds the replicas of a dead member only after its removal. Until then, the next
/// failure can cost a store its quorum. Returns a warning if this work goes on.
async fn await_repairs(client: &Client, members: &[Member]) -> Result<String, Failure> {
    let progress = Progress::begin("rebuilding the member's replicas");
    let is_member = |id| members.iter().any(|member| member.id == id);
    let mut fewest = usize::MAX;
    let mut rebuilt_at = Instant::now();
    loop {
        let stores = calls::list(client, "").await?.tenants.into_iter().flat_map(|it| it.store);
        let replicas = stores.flat_map(|store| store.replicas);
        let left = replicas.filter(|replica| !is_member(replica.node_id)).count();
        if left == 0 {
            return Ok(String::new());
        } else if left < fewest {
            (fewest, rebuilt_at) = (left, Instant::now());
        } else if rebuilt_at.elapsed() > REPAIR_PATIENCE {
            return Ok(format!(
                "Replicas that the cluster must still rebuild: {left}. Stop no other node until \
                 `conclave node list` shows no move.\n"
            ));
        }
        progress.set(&format!("replicas that the cluster must still rebuild: {left}"));
        sleep(PAUSE).await;
    }
}

/// Tells the cluster which addresses the tenants' credentials in the folder name now.
pub(super) async fn record_addresses(folder: &Folder, client: &Client) -> Result<(), Failure> {
    let all = calls::list(client, "").await?;
    for dir in folder.below("stores").iter().map(|dir| folder.file(dir)) {
        let written = Written(&dir);
        if let (Ok(found), Ok(urls)) = (written.find(&all), written.endpoints())
            && urls.iter().all(|url| folder.plan.addresses.contains(url))
        {
            Written::record(client, found, &urls).await?;
        }
    }
    Ok(())
}
