//! Reads the list `nodes` of the file, and gives the members these zones, pools and weights.
//!
//! The file never adds, drains or removes a member. A setting that it leaves out stays as it is.

use std::collections::BTreeSet;

use conclave_admin::{Failure, nodes, output::first_cause};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::{WEIGHT_MAX, ZONE_BYTES_MAX, pool_text, read_pool};
use conclave_client::{Client, Error};
use serde::Serialize;
use tonic::Code;

use super::plan::{CONFLICT, difference};
use super::yaml::{self, Node, at, entries, items, text};

const WEIGHT_DEFAULT: u32 = 1000;

/// A member as the file describes it.
#[derive(Debug, PartialEq)]
pub(super) struct WantedNode {
    /// The name of the member, or its id.
    name: String,
    zone: Option<String>,
    /// Empty for the default pool.
    pool: Option<String>,
    weight: Option<u32>,
}

/// What happens to one member, as the JSON output shows it.
#[derive(Debug, Serialize)]
pub(super) struct NodeStep {
    pub(super) node: String,
    /// `change`, `keep` or `conflict`.
    pub(super) action: &'static str,
    pub(super) details: Vec<String>,
    #[serde(skip)]
    request: Option<pb::NodeSettings>,
    /// The pool before and after the step, if the node can take replicas.
    #[serde(skip)]
    pub(super) moves: Option<(String, String)>,
}

pub(super) fn read(list: &Node<'_>) -> Result<Vec<WantedNode>, String> {
    let mut all: Vec<WantedNode> = Vec::new();
    for item in items(list) {
        let node = read_node(item)?;
        if all.iter().any(|earlier| earlier.name == node.name) {
            return Err(at(
                item,
                format_args!("{:?} has the same name as an earlier node", node.name),
            ));
        }
        all.push(node);
    }
    Ok(all)
}

fn read_node(item: &Node<'_>) -> Result<WantedNode, String> {
    let all = entries(item, &["name", "zone", "pool", "weight"])?;
    let value = |key: &str| {
        all.get(key).map(|node| yaml::quoted(node).map_or_else(|| text(node), Ok)).transpose()
    };
    let invalid = |key: &str, written: &str, expected: String| {
        at(all[key], format_args!("invalid {key} {written:?}: {expected}"))
    };
    let zone = |written: &str| {
        if written.len() <= ZONE_BYTES_MAX && !written.contains(char::is_control) {
            return Ok(written.to_owned());
        }
        let expected =
            format!("expected at most {ZONE_BYTES_MAX} bytes, and no control characters");
        Err(invalid("zone", written, expected))
    };
    let pool =
        |written| read_pool(written).map_err(|why| invalid("pool", written, why.to_string()));
    let weight = |written: &str| match written.parse() {
        Ok(weight @ 1..=WEIGHT_MAX) => Ok(weight),
        _ if written == "default" => Ok(WEIGHT_DEFAULT),
        _ => Err(invalid("weight", written, format!("expected a number from 1 to {WEIGHT_MAX}"))),
    };
    Ok(WantedNode {
        name: value("name")?.ok_or_else(|| at(item, "the node has no name"))?.to_owned(),
        zone: value("zone")?.map(zone).transpose()?,
        pool: value("pool")?.map(pool).transpose()?,
        weight: value("weight")?.map(weight).transpose()?,
    })
}

/// The word for a member in a file: its name, or its id if the name would not identify it.
pub(super) fn word(node: &pb::Node, survey: &pb::SurveyResponse) -> String {
    let namesakes = nodes::rooms(survey).filter(|(other, _)| other.name == node.name).count();
    if node.name.is_empty() || namesakes > 1 { format!("{:x}", node.id) } else { node.name.clone() }
}

/// One step for each node of the file, and one for each other member.
pub(super) fn steps(wanted: &[WantedNode], survey: &pb::SurveyResponse) -> Vec<NodeStep> {
    let remark = |node: &str, action, why: &str| NodeStep {
        node: node.to_owned(),
        action,
        details: vec![why.to_owned()],
        request: None,
        moves: None,
    };
    let mut steps = Vec::new();
    let mut listed = BTreeSet::new();
    for own in wanted {
        let by_word = nodes::rooms(survey).find(|(node, _)| word(node, survey) == own.name);
        let by_id = nodes::rooms(survey).find(|(node, _)| format!("{:x}", node.id) == own.name);
        steps.push(match by_word.or(by_id) {
            Some((node, room)) if listed.insert(node.id) => step(own, node, room),
            Some(_) => remark(&own.name, CONFLICT, "is in the file twice, by its name and its id"),
            None => remark(
                &own.name,
                CONFLICT,
                "is not the name or the id of one member: add the member, or correct the file",
            ),
        });
    }
    let others = nodes::rooms(survey).filter(|(node, _)| !listed.contains(&node.id));
    steps.extend(others.map(|(node, _)| remark(&word(node, survey), "keep", "not in the file")));
    steps
}

fn step(wanted: &WantedNode, node: &pb::Node, room: &pb::NodeRoom) -> NodeStep {
    let zone = wanted.zone.clone().filter(|zone| *zone != node.zone);
    let pool = wanted.pool.clone().filter(|pool| *pool != room.pool);
    let weight = wanted.weight.filter(|weight| *weight != node.weight);
    let details = [
        zone.as_ref().map(|new| difference("zone", &node.zone, new)),
        pool.as_ref().map(|new| difference("pool", pool_text(&room.pool), pool_text(new))),
        weight.map(|new| difference("weight", &node.weight.to_string(), &new.to_string())),
    ];
    let details = Vec::from_iter(details.into_iter().flatten());
    let is_usable = !node.draining && !node.lost;
    let moves = if is_usable { pool.clone().map(|new| (room.pool.clone(), new)) } else { None };
    let mut settings = pb::NodeSettings::default();
    let id = format!("{:x}", node.id);
    settings.node = Some(pb::SetNodeRequest { node: id, zone, weight, ..Default::default() });
    settings.pool = pool;
    let request = (!details.is_empty()).then_some(settings);
    let action = if request.is_some() { "change" } else { "keep" };
    NodeStep { node: wanted.name.clone(), action, details, request, moves }
}

/// Carries out the steps that the cluster accepts, and calls `done` after each. Returns the others,
/// each with its refusal: a node cannot leave a pool until its stores have left, or another node
/// has joined.
pub(super) async fn carry_out<'a>(
    client: &Client,
    mut steps: Vec<&'a NodeStep>,
    done: impl Fn(&NodeStep) -> Result<(), Failure>,
) -> Result<Vec<(&'a NodeStep, String)>, Failure> {
    loop {
        let mut refused = Vec::new();
        for step in &steps {
            let outcome = match &step.request {
                Some(request) => nodes::set(client, request.clone()).await.map(drop),
                None => Ok(()),
            };
            let Err(error) = outcome else {
                done(step)?;
                continue;
            };
            let why = format!("cannot change the node {:?}: {}", step.node, first_cause(&*error));
            match error.downcast_ref() {
                Some(Error::Answered { code: Code::FailedPrecondition, .. }) => {
                    refused.push((*step, why));
                }
                _ => return Err(why.into()),
            }
        }
        if refused.len() == steps.len() {
            return Ok(refused);
        }
        steps = refused.into_iter().map(|(step, _)| step).collect();
    }
}
