//! `conclave init rebuild`: lets the nodes of a folder found the cluster again, after its loss.

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run, arguments::Arguments, connection::block_on, output::Format,
};

use super::folder::Folder;
use super::plan::{Node, Plan};
use super::{DIR, dir, how_to_start, how_to_tell_clients, report};

pub(crate) const REBUILD: Command = Command {
    name: "init rebuild",
    operands: &["[NAME=HOST]..."],
    summary: "Prepare the folders of the nodes for a new start of a lost cluster. With operands, \
              the cluster gets these nodes, and the keys of all other nodes are revoked.",
    connects: false,
    flags: &[DIR],
    run: Run::Plain(run),
};

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let mut wanted = Plan::default();
    for operand in arguments.operands() {
        wanted.add(Node::parse(operand)?)?;
    }
    let mut folder = Folder::open(dir(arguments))?;
    let signer = folder.signer(folder.plan.days)?;
    // A member that refuses an expired administrator runs too.
    let runs = async {
        Ok(folder.reach().await.is_ok() || folder.connection()?.refusal().await.is_some())
    };
    if block_on(runs)? {
        let remedy =
            format!("stop all its nodes first, or use {}", folder.command("replace OLD NEW=HOST"));
        return Err(format!("the cluster of this folder runs: {remedy}").into());
    }
    let former = folder.plan.nodes.clone();
    let nodes = if wanted.nodes.is_empty() { former.clone() } else { wanted.nodes };
    if nodes.is_empty() {
        return Err("the folder has no nodes: name them as operands".into());
    }
    let is_kept = |node: &&Node| former.contains(node) && nodes.contains(node);
    for node in nodes.iter().filter(is_kept) {
        if !folder.file(&node.folder()).exists() {
            return Err(format!(
                "{} is missing: bring it back from your offline copy, or name other nodes with {}",
                folder.shown(&node.folder()),
                folder.command("rebuild NAME=HOST")
            )
            .into());
        }
        folder.check_node(&signer, node)?;
    }
    folder.inherit_settings(&[])?;
    folder.shared_files()?;
    // A new node must not get the keys of an earlier one with the same name.
    for node in former.iter().chain(&nodes).filter(|node| !is_kept(node)) {
        folder.retire(&node.folder())?;
    }
    folder.plan.nodes.clone_from(&nodes);
    for node in &nodes {
        folder.write_node(&signer, node, &folder.plan.members(), "new")?;
    }
    folder.renew()?;
    let text = format!(
        "Make sure that no old node runs, and that each data directory is empty.\n{}\
         Then restore the data: see docs/operations/restore-cluster.md. At the end, run {}.\n\n{}",
        how_to_start(&folder, &nodes),
        folder.command("finish"),
        if nodes == former { String::new() } else { how_to_tell_clients(&folder) }
    );
    report(format, &folder, &text)
}
