//! `conclave init rotate`: changes both authorities of a running cluster, in three steps.
//!
//! The files of one step work together with those of the step before, so the machines can get them
//! in any order. A step is refused until every member runs with the files of the step before, and
//! while it would lock out clients.

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, UsageError},
    connection::block_on,
    output::Format,
    store::credentials::id,
};
use conclave_api::conclave::v1::PortSetup;
use conclave_config::flags::items;
use conclave_platform::clock;
use conclave_tls::Certificate;

use super::clients::{GIVE_UP, Needed};
use super::folder::Folder;
use super::members::name_of;
use super::plan::Authorities;
use super::running::setups;
use super::{DIR, dir, how_to_tell_clients, how_to_update, report};

pub(crate) const ROTATE: Command = Command {
    name: "init rotate",
    operands: &["STEP"],
    summary: "Change the authorities without an outage. The step begin adds new ones, switch lets \
              them sign all certificates, and end revokes the old ones.",
    connects: false,
    flags: &[DIR, GIVE_UP],
    run: Run::Plain(run),
};

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let step = &*arguments.operands()[0];
    let given_up = Vec::from_iter(items(arguments.text(GIVE_UP.name).unwrap_or_default()));
    let mut folder = Folder::open_for(dir(arguments), &format!("rotate {step}"))?;
    let next = match step {
        "begin" => {
            begin(&mut folder)?;
            let next = folder.command("rotate switch");
            format!("When all clients use the new ca.crt, run {next}.")
        }
        "switch" => {
            switch(&mut folder, &given_up)?;
            format!(
                "When all operators have their new tls.crt, run {}.",
                folder.command("rotate end")
            )
        }
        "end" => {
            end(&mut folder, &given_up)?;
            "The old authorities are revoked. A client trusts them until it has the new ca.crt."
                .into()
        }
        _ => return Err(UsageError::Contradiction("STEP must be begin, switch or end").into()),
    };
    let text = format!(
        "The folder has new certificates. {}\n{}\n{next}\n",
        how_to_update(&folder),
        how_to_tell_clients(&folder)
    );
    report(format, &folder, &text)
}

fn too_early(folder: &Folder, missing: &str) -> Failure {
    format!("first run {}", folder.command(&format!("rotate {missing}"))).into()
}

fn begin(folder: &mut Folder) -> Result<(), Failure> {
    folder.signer(folder.plan.days)?;
    match &folder.plan.also_trusted {
        Some(old) if old.generation < folder.plan.generation => {
            return Err(too_early(folder, "end"));
        }
        Some(_) => {}
        None => {
            folder.plan.also_trusted = Some(folder.make_authorities(folder.plan.generation + 1)?)
        }
    }
    folder.renew()
}

fn switch(folder: &mut Folder, given_up: &[&str]) -> Result<(), Failure> {
    let new = folder.plan.also_trusted.clone().ok_or_else(|| too_early(folder, "begin"))?;
    if new.generation > folder.plan.generation {
        require(folder, &new, |port, wanted| port.trusted.iter().any(|key| id(key) == wanted))?;
        block_on(folder.spare_clients(Needed::Trust(&new.ids[0]), given_up))?;
        let plan = &mut folder.plan;
        plan.token.get_or_insert_with(|| plan.authorities[0].clone());
        plan.also_trusted = Some(plan.signing());
        plan.generation = new.generation;
        plan.authorities = new.ids;
    }
    sign_all(folder)
}

/// The viewers keep their last day.
fn sign_all(folder: &mut Folder) -> Result<(), Failure> {
    for dir in folder.below("viewers") {
        let Ok(old) = Certificate::read(&folder.file(&dir).join("tls.crt")) else { continue };
        if let Ok(left) = old.expires().duration_since(clock::wall()) {
            let signer = folder.signer(left.as_secs().div_ceil(86_400).try_into()?)?;
            folder.certify_viewer(&signer, &dir, dir.trim_start_matches("viewers/"))?;
        } else {
            folder.retire(&dir)?;
        }
    }
    folder.renew()
}

fn end(folder: &mut Folder, given_up: &[&str]) -> Result<(), Failure> {
    match folder.plan.also_trusted.clone() {
        None if folder.plan.generation == 0 => return Err(too_early(folder, "begin")),
        None => {}
        Some(new) if new.generation > folder.plan.generation => {
            return Err(too_early(folder, "switch"));
        }
        Some(old) => {
            require(folder, &folder.plan.signing(), |port, wanted| id(&port.issuer) == wanted)?;
            block_on(folder.spare_clients(Needed::Certificates, given_up))?;
            // An interrupted `switch` can have left certificates of the old authority.
            sign_all(folder)?;
            for port in 0..old.ids.len() {
                let key = Certificate::parse(&folder.authority(&old, port)?.der())?.key_id();
                folder.plan.keys.revoke(&key);
            }
            folder.plan.also_trusted = None;
            folder.plan.keys.has_unknown = false;
            folder.plan.keys.began_late = false;
        }
    }
    folder.renew()?;
    block_on(folder.share_revocations())
}

/// Fails unless each port of each member `fits` its authority in `pair`.
fn require(
    folder: &Folder,
    pair: &Authorities,
    fits: fn(&PortSetup, &str) -> bool,
) -> Result<(), Failure> {
    let (setups, mut members) = block_on(async {
        let (client, members) = folder.reach().await?;
        Ok((setups(&client).await?, members))
    })?;
    let is_done = |port: &PortSetup| fits(port, &pair.ids[usize::from(port.port != "client")]);
    members.retain(|member| {
        let setup = setups.iter().find(|setup| setup.id == member.id);
        !setup.is_some_and(|setup| setup.ports.len() >= 2 && setup.ports.iter().all(is_done))
    });
    if members.is_empty() {
        return Ok(());
    }
    let late = members.iter().map(|member| {
        format!("{} at {}", name_of(member, &folder.plan.nodes), member.peer_ur_ls.join(","))
    });
    Err(format!(
        "these members lack the files of the last step, or are down: {}",
        Vec::from_iter(late).join("; ")
    )
    .into())
}
