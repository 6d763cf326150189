//! `conclave node ok-to-stop` and `conclave node remove`: take nodes away only if no store needs
//! them.

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag},
    connection::{Connection, block_on},
    dangers::{self, GIVE_UP, given_up},
    nodes,
    output::{Format, notice},
    progress::Progress,
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::safety::sentence;
use conclave_client::Error;
use conclave_config::layout::quoted;
use serde_json::json;

const WAIT: Flag = Flag::switch("wait", "Wait until the nodes may stop.");
const PAUSE: Duration = Duration::from_secs(1);

pub(crate) const OK_TO_STOP: Command = Command {
    name: "node ok-to-stop",
    operands: &["NODE..."],
    summary: "Check that each store keeps its quorum if these nodes stop together. The exit code \
              is 0 if they may stop.",
    connects: true,
    flags: &[WAIT, GIVE_UP],
    run: Run::Plain(ok_to_stop),
};

pub(crate) const REMOVE: Command = Command {
    name: "node remove",
    operands: &["NODE"],
    summary: "Remove a dead or running member, unless a store needs it. In a cluster from init, \
              use init remove, which also revokes its keys.",
    connects: true,
    flags: &[GIVE_UP],
    run: Run::Plain(remove),
};

fn ok_to_stop(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let connection = Connection::of(arguments)?;
    let nodes = arguments.operands();
    let given_up = given_up(arguments);
    let waits = arguments.is_on(WAIT.name);
    let (blocking, named) = block_on(async {
        let progress = Progress::begin("asking the members");
        loop {
            match dangers::check(&connection, "stop", nodes).await {
                Ok(found) => {
                    let blocks =
                        |danger: &pb::Danger| danger.blocks && !given_up.contains(&danger.word);
                    let (blocking, named): (Vec<_>, Vec<_>) = found.into_iter().partition(blocks);
                    if blocking.is_empty() || !waits {
                        return Ok((blocking, named));
                    }
                    progress.set(&format!("waiting, because {}", explain(&blocking)));
                }
                // During a rolling restart, a cluster of one or two members does not answer.
                Err(error) if waits && error.downcast_ref().is_some_and(Error::is_transient) => {
                    progress.set(&format!("waiting for the cluster: {error}"));
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(PAUSE).await;
        }
    })?;
    let shown = |danger: &pb::Danger, blocks| {
        let pb::Danger { name, id, is_deleted, cause, .. } = danger;
        json!({ "name": name, "id": id, "deleted": is_deleted, "cause": cause, "blocks": blocks })
    };
    let stores = blocking.iter().map(|danger| shown(danger, true));
    let stores = Vec::from_iter(stores.chain(named.iter().map(|danger| shown(danger, false))));
    let names = nodes.join(" and ");
    let result = json!({ "ok": blocking.is_empty(), "nodes": nodes, "stores": stores });
    format.print(&result, || match (&blocking[..], &named[..]) {
        ([], []) => format!("{names} may stop.\n"),
        ([], _) => format!("{names} may stop, but {}.\n", sentence(&named)),
        _ => String::new(),
    })?;
    if blocking.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    Err(format!("{names} must not stop, because {}", explain(&blocking)).into())
}

fn explain(blocking: &[pb::Danger]) -> String {
    let (why, flag) = (sentence(blocking), dangers::override_for(blocking));
    format!("{why}: see `conclave status`; only if that cannot be repaired, add {flag}")
}

fn remove(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let connection = Connection::of(arguments)?;
    let given_up = given_up(arguments);
    let node = block_on(async {
        // The check also refuses an unknown name, and one that several members have.
        let found = dangers::check(&connection, "remove", arguments.operands()).await?;
        dangers::permit_removal(&found, &given_up)?;
        let survey = nodes::survey(&connection.client().await?, None).await?;
        let listed = survey.list.unwrap_or_default().nodes;
        let word = &arguments.operands()[0];
        let named = listed.iter().find(|node| node.name == *word);
        let node = named
            .or_else(|| listed.iter().find(|node| u64::from_str_radix(word, 16) == Ok(node.id)));
        let node = node.ok_or("the member has left the cluster: see `conclave node list`")?;
        dangers::remove(&connection, node.id, &given_up).await?;
        Ok(node.clone())
    })?;
    let id = format!("{:x}", node.id);
    if connection.endpoints().iter().any(|url| url.starts_with("https://")) {
        notice(&format!(
            "the keys of the member still work; in a cluster from init, revoke them and update the \
             folder with `conclave init remove {}`",
            if node.name.is_empty() { "NAME".to_owned() } else { quoted(&node.name) }
        ));
    }
    let result = json!({ "name": node.name, "id": id });
    format.print(&result, || format!("The member {id} has left the cluster.\n"))?;
    Ok(ExitCode::SUCCESS)
}
