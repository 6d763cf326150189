//! `conclave node`: lists the nodes of a cluster, and controls which nodes get replicas of stores.

mod leaving;

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    advice::with_connection,
    arguments::{Arguments, Flag, UsageError},
    connection::block_on,
    nodes,
    output::{Format, bytes, notice, table},
    progress::{FOR_CLUSTER, Progress},
    store::client,
};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::nodes_client::NodesClient;
use conclave_catalog::{WEIGHT_MAX, pool_text, read_pool};
use serde::Serialize;
use tokio::time::Instant;

pub(super) use self::leaving::{OK_TO_STOP, REMOVE};

const WEIGHT: &str = "weight";
const ZONE: &str = "zone";
const POOL: &str = "pool";
const WAIT: Flag = Flag::switch("wait", "Wait until the node has no replicas of stores.");
/// The pause between two looks at a draining node.
const PAUSE: Duration = Duration::from_secs(1);
/// The wait for a drain fails if the cluster has planned no move for this long.
const STILL_MAX: Duration = Duration::from_secs(60);

/// The flag that makes a command only show the effect of a change, without making the change.
const PREVIEW: Flag = Flag::switch("dry-run", "Only show what would move.");

pub(super) const LIST: Command = Command {
    name: "node list",
    operands: &[],
    summary: "List the nodes of a cluster, with their replicas, moves, disks, memory and load.",
    connects: true,
    flags: &[],
    run: Run::Plain(list),
};

pub(super) const DRAIN: Command = Command {
    name: "node drain",
    operands: &["NODE"],
    summary: "Move all replicas of stores away from a node. A replica without another place \
              stays, but does not lead. NODE is the name or the id of a member.",
    connects: true,
    flags: &[PREVIEW, WAIT],
    run: Run::Plain(drain),
};

pub(super) const UNDRAIN: Command = Command {
    name: "node undrain",
    operands: &["NODE"],
    summary: "Let a node have replicas of stores again.",
    connects: true,
    flags: &[PREVIEW],
    run: Run::Plain(undrain),
};

pub(super) const SET_WEIGHT: Command = Command {
    name: "node weight",
    operands: &["NODE", "WEIGHT"],
    summary: "Set a node's share of the replicas of stores. The usual weight is 1000.",
    connects: true,
    flags: &[PREVIEW],
    run: Run::Plain(set_weight),
};

pub(super) const SET: Command = Command {
    name: "node set",
    operands: &["NODE"],
    summary: "Change which replicas of stores a node gets.",
    connects: true,
    flags: &[
        Flag::new(WEIGHT, "NUMBER", "The node's share of replicas. The usual weight is 1000."),
        Flag::new(ZONE, "NAME", "The node's zone. Stores have their replicas in different zones."),
        Flag::new(
            POOL,
            "NAME",
            "The node's pool, or default. It serves only the stores of this pool.",
        ),
        PREVIEW,
    ],
    run: Run::Plain(set),
};

pub(super) const STOP: Command = Command {
    name: "node stop-moves",
    operands: &[],
    summary: "Stop all moves of replicas between nodes.",
    connects: true,
    flags: &[],
    run: Run::Plain(|arguments| set_moves(arguments, true)),
};

pub(super) const RESUME: Command = Command {
    name: "node resume-moves",
    operands: &[],
    summary: "Resume the moves of replicas between nodes.",
    connects: true,
    flags: &[],
    run: Run::Plain(|arguments| set_moves(arguments, false)),
};

/// A node, as the JSON output shows it.
#[derive(Serialize)]
struct Node {
    name: String,
    /// The id in hexadecimal form.
    id: String,
    /// The node's zone. Empty if the node has none.
    zone: String,
    weight: u32,
    draining: bool,
    replicas: u32,
    arriving: u32,
    leaving: u32,
    /// The number of stores that the node leads. `None` if the node does not answer.
    leaders: Option<u32>,
    lost: bool,
    pool: String,
    /// Each of the following figures is `None` if the node does not report it.
    disk_used_bytes: Option<u64>,
    disk_free_bytes: Option<u64>,
    stores_bytes: Option<u64>,
    memory_used_bytes: Option<u64>,
    memory_limit_bytes: Option<u64>,
    load: Option<f64>,
}

#[derive(Serialize)]
struct List {
    nodes: Vec<Node>,
    moves_stopped: bool,
    /// The number of stores that keep a replica on a draining node, for lack of another place.
    reduced_stores: u32,
}

impl Node {
    fn new(node: pb::Node, room: &pb::NodeRoom) -> Self {
        Self {
            name: node.name,
            id: format!("{:x}", node.id),
            zone: node.zone,
            weight: node.weight,
            draining: node.draining,
            replicas: node.replicas,
            arriving: node.arriving,
            leaving: node.leaving,
            leaders: node.leaders,
            lost: node.lost,
            pool: pool_text(&room.pool).to_owned(),
            disk_used_bytes: room.disk_used_bytes,
            disk_free_bytes: room.disk_free_bytes,
            stores_bytes: room.stores_bytes,
            memory_used_bytes: room.memory_used_bytes,
            memory_limit_bytes: room.memory_limit_bytes,
            load: room.load,
        }
    }

    fn row(&self) -> [String; 14] {
        let state = match self {
            Node { lost: true, .. } => "lost",
            Node { draining: true, .. } => "draining",
            Node { .. } => "active",
        };
        let or_none = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
        let part = |used: u64, all: u64| {
            format!("{:.0}% of {}", 100.0 * used as f64 / all.max(1) as f64, bytes(all))
        };
        let disk = self.disk_used_bytes.zip(self.disk_free_bytes);
        let memory = match (self.memory_used_bytes, self.memory_limit_bytes) {
            (Some(used), Some(limit)) => part(used, limit),
            (used, _) => used.map(bytes).unwrap_or_default(),
        };
        [
            or_none(&self.name),
            self.id.clone(),
            or_none(&self.zone),
            self.weight.to_string(),
            state.to_owned(),
            self.leaders.map_or("-".to_owned(), |leaders| leaders.to_string()),
            self.replicas.to_string(),
            self.arriving.to_string(),
            self.leaving.to_string(),
            self.pool.clone(),
            or_none(&self.stores_bytes.map(bytes).unwrap_or_default()),
            or_none(
                &disk.map(|(used, free)| part(used, used.saturating_add(free))).unwrap_or_default(),
            ),
            or_none(&memory),
            or_none(&self.load.map(|load| format!("{load:.2}")).unwrap_or_default()),
        ]
    }
}

fn text(nodes: &[Node]) -> String {
    let header = [
        "NAME", "ID", "ZONE", "WEIGHT", "STATE", "LEADERS", "REPLICAS", "ARRIVING", "LEAVING",
        "POOL", "DATA", "DISK", "MEMORY", "LOAD",
    ];
    let rows: Vec<_> =
        [header.map(str::to_owned)].into_iter().chain(nodes.iter().map(Node::row)).collect();
    table(&rows)
}

fn list(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let found = block_on(async { nodes::survey(&client(arguments).await?, None).await })?;
    show(&found, arguments, format)
}

fn show(
    found: &pb::SurveyResponse,
    arguments: &Arguments,
    format: Format,
) -> Result<ExitCode, Failure> {
    warn_of_drains(found, arguments);
    nodes::zone_warnings(found).iter().for_each(|warning| notice(warning));
    let pb::ListNodesResponse { moves_stopped, reduced_stores, .. } =
        found.list.clone().unwrap_or_default();
    let nodes = nodes::rooms(found).map(|(node, room)| Node::new(node.clone(), room)).collect();
    let list = List { nodes, moves_stopped, reduced_stores };
    format.print(&list, || {
        let hint = match moves_stopped {
            true => "The moves are stopped. To resume them: `conclave node resume-moves`\n",
            false => "",
        };
        text(&list.nodes) + &with_connection(hint, arguments)
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Warns the operator of each drain that cannot end.
fn warn_of_drains(found: &pb::SurveyResponse, arguments: &Arguments) {
    let draining =
        nodes::rooms(found).map(|(node, _)| node).filter(|node| node.draining && !node.lost);
    for node in draining.filter(|node| node.replicas > node.leaving) {
        notice(&with_connection(&format!("warning: {}", staying(node, found)), arguments));
    }
}

/// Says why replicas stay on a draining node.
fn staying(node: &pb::Node, found: &pb::SurveyResponse) -> String {
    let pb::Node { name, id, replicas, leaving, .. } = node;
    let undrain = format!("or run `conclave node undrain {id:x}`");
    let room = found.rooms.iter().find(|room| room.id == *id);
    let pool = pool_text(room.map_or("", |room| &room.pool));
    let why = if found.list.as_ref().is_none_or(|list| list.reduced_stores == 0) {
        "for example because no other disk has room: see `conclave status`".to_owned()
    } else if found.rooms.iter().all(|room| room.pool.is_empty()) {
        format!("because too few nodes remain: add a member, {undrain}")
    } else {
        format!("because too few nodes remain in the pool {pool}: add a node to it, {undrain}")
    };
    format!("{} of the replicas on {name} stay, {why}", replicas - leaving)
}

/// Stops or resumes all moves of replicas, and prints the nodes.
fn set_moves(arguments: &Arguments, stopped: bool) -> Result<ExitCode, Failure> {
    block_on(async {
        let set =
            |channel, request| async move { NodesClient::new(channel).set_moves(request).await };
        let request = pb::SetMovesRequest { stopped };
        Ok(client(arguments).await?.ask_once(request, set).await?)
    })?;
    list(arguments)
}

/// Changes the node given as the operand, and prints that node. With `--dry-run`, only prints all
/// nodes as they would be after the change.
fn change(arguments: &Arguments, change: pb::SetNodeRequest) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let waits = change.draining == Some(true) && arguments.is_on(WAIT.name);
    let mut settings = pb::NodeSettings::default();
    settings.node = Some(pb::SetNodeRequest { node: arguments.operands()[0].clone(), ..change });
    let invalid = |text: &str, why: conclave_catalog::AmendError| UsageError::InvalidValue {
        flag: POOL,
        value: text.to_owned(),
        expected: why.to_string(),
    };
    let pool = arguments.text(POOL).map(|text| read_pool(text).map_err(|why| invalid(text, why)));
    settings.pool = pool.transpose()?;
    // The command needs this preview to warn about replicas that stay. Request the preview
    // before the change. If the preview failed after the change, the operator would think that the
    // change had failed.
    let preview =
        block_on(async { nodes::survey(&client(arguments).await?, Some(settings.clone())).await })?;
    if arguments.is_on(PREVIEW.name) {
        notice("dry run, without changes: this is how the nodes would be");
        return show(&preview, arguments, format);
    }
    let mut node = block_on(async { nodes::set(&client(arguments).await?, settings).await })?;
    if !waits {
        warn_of_drains(&preview, arguments);
    }
    nodes::zone_warnings(&preview).iter().for_each(|warning| notice(warning));
    let mut survey = preview;
    if waits {
        survey = block_on(await_empty(arguments, node.id))?;
    }
    let found = nodes::rooms(&survey).find(|(listed, _)| listed.id == node.id);
    if let Some((listed, _)) = found.filter(|_| waits) {
        node = listed.clone();
    }
    let node = Node::new(node, &found.map(|(_, room)| room.clone()).unwrap_or_default());
    format.print(&node, || text(std::slice::from_ref(&node)))?;
    Ok(ExitCode::SUCCESS)
}

/// Waits until a draining node has no replicas. Fails if an operator must act first.
async fn await_empty(arguments: &Arguments, id: u64) -> Result<pb::SurveyResponse, Failure> {
    let progress = Progress::begin(FOR_CLUSTER);
    let (client, mut moved_at) = (client(arguments).await?, Instant::now());
    loop {
        let survey = nodes::survey(&client, None).await?;
        let found = survey.list.clone().unwrap_or_default();
        let node = found.nodes.iter().find(|node| node.id == id);
        let node = node.ok_or("the node has left the cluster: see `conclave node list`")?;
        if !node.draining {
            return Err("another command has ended the drain: see `conclave node list`".into());
        }
        let left = node.replicas + node.arriving;
        if left == 0 {
            return Ok(survey);
        }
        if found.moves_stopped {
            return Err("the drain cannot end: first run `conclave node resume-moves`".into());
        }
        if node.leaving + node.arriving > 0 || found.nodes.iter().any(|node| node.arriving > 0) {
            moved_at = Instant::now();
        } else if found.reduced_stores > 0 || moved_at.elapsed() > STILL_MAX {
            return Err(staying(node, &survey).into());
        }
        progress.set(&format!("replicas that must still leave {}: {left}", node.name));
        tokio::time::sleep(PAUSE).await;
    }
}

fn drain(arguments: &Arguments) -> Result<ExitCode, Failure> {
    change(arguments, pb::SetNodeRequest { draining: Some(true), ..pb::SetNodeRequest::default() })
}

fn undrain(arguments: &Arguments) -> Result<ExitCode, Failure> {
    change(arguments, pb::SetNodeRequest { draining: Some(false), ..pb::SetNodeRequest::default() })
}

fn set_weight(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let not_a_number = |_| UsageError::NotInRange { operand: "WEIGHT", max: WEIGHT_MAX };
    let weight = Some(arguments.operands()[1].parse().map_err(not_a_number)?);
    change(arguments, pb::SetNodeRequest { weight, ..pb::SetNodeRequest::default() })
}

fn set(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (weight, zone) = (arguments.value(WEIGHT)?, arguments.text(ZONE).map(str::to_owned));
    if weight.is_none() && zone.is_none() && arguments.text(POOL).is_none() {
        let hint = "there is nothing to change: use --weight, --zone or --pool";
        return Err(UsageError::Contradiction(hint).into());
    }
    change(arguments, pb::SetNodeRequest { weight, zone, ..pb::SetNodeRequest::default() })
}
