//! `conclave init rebuild`: lets the nodes of a folder found the cluster again, after its loss.

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run, arguments::Arguments, connection::block_on, output::Format,
};
use futures::future::join_all;

use super::folder::Folder;
use super::members::DRY_RUN;
use super::plan::{Node, Plan};
use super::{DIR, dir, how_to_start, how_to_tell_clients, report_dry_run, report_steps};

pub(crate) const REBUILD: Command = Command {
    name: "init rebuild",
    operands: &["[NAME=HOST]..."],
    summary: "Prepare the folders of the nodes for a new start of a lost cluster. With operands, \
              the cluster gets these nodes, and the keys of all other nodes are revoked.",
    connects: false,
    flags: &[DIR, DRY_RUN],
    run: Run::Plain(run),
};

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let mut wanted = Plan::default();
    for operand in arguments.operands() {
        wanted.add(Node::parse(operand)?)?;
    }
    let mut folder = Folder::load(dir(arguments))?;
    let signer = folder.signer(folder.plan.days)?;
    // A node can run without a quorum, or refuse an expired administrator.
    let runs = async {
        let connection = folder.connection()?;
        let urls = Vec::from_iter(folder.plan.nodes.iter().map(|node| node.urls()[0].clone()));
        let answers = join_all(urls.iter().map(|url| connection.answers(url))).await;
        Ok(answers.contains(&true) || folder.reach().await.is_ok())
    };
    if block_on(runs)? {
        return Err(format!(
            "the cluster of this folder runs: stop all its nodes first, or use {}; if it has only \
             lost its quorum, see docs/operations/lost-quorum.md",
            folder.command("replace OLD NEW=HOST")
        )
        .into());
    }
    block_on(folder.require_current(""))?;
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
    folder.inherited(&[])?;
    folder.check_administrator(&signer)?;
    let leaving = former.iter().filter(|node| !is_kept(node));
    let mut steps = Vec::from_iter(leaving.map(|node| format!("revoke the keys of {}", node.name)));
    steps.extend(nodes.iter().map(|node| {
        let keys = if is_kept(&node) { "its keys" } else { "new keys" };
        format!("make {} at {} a founder, with {keys}", node.name, node.host)
    }));
    steps.push("renew all certificates".to_owned());
    if arguments.is_on(DRY_RUN.name) {
        return report_dry_run(format, &steps);
    }
    folder.inherit_settings(&[])?;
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
    report_steps(format, &folder, &text, &steps)
}
