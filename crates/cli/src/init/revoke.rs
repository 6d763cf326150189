//! `conclave init revoke`: keeps the list of revoked keys, in the folder and in the cluster.
//!
//! The folder gets a revocation first. Each command that changes nodes or keys then gives both
//! sides the union of their lists, so it completes an interrupted revocation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    connection::{REQUEST_TIMEOUT, block_on},
    output::{Format, first_cause},
    store::{calls, credentials, observe::spare_members},
    uploads::archive_access,
};
use conclave_api::conclave::v1::ClusterChange;
use conclave_catalog::{revocation, revoked_key};
use conclave_tls::revoked_keys::{self, from_hex, to_hex};
use conclave_tls::{Certificate, KeyId};
use serde::{Deserialize, Serialize};

use super::folder::{Folder, TRUSTED, VARIABLES};
use super::running::{delete_viewer, setups};
use super::{DIR, dir, members::member_of};

pub(crate) const REVOKE: Command = Command {
    name: "init revoke",
    operands: &["WHO"],
    summary: "Revoke keys for good, and end their connections. WHO is admin, the name of a viewer \
              or of a former node, or the file of a certificate. The administrator gets a new key.",
    connects: false,
    flags: &[DIR],
    run: Run::Plain(run),
};

pub(super) const ADMIN: &str = "admin";

/// The public keys that the folder knows, each as its SHA-256 in hexadecimal form.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Keys {
    /// All keys that a directory such as `nodes/n1` has ever had. The directory can get lost.
    issued: BTreeMap<String, BTreeSet<String>>,
    revoked: BTreeSet<String>,
    /// Whether the cluster may lack a revocation.
    pub(super) are_unsent: bool,
    /// Whether an administrator's key was lost before the folder has recorded it.
    pub(super) has_unknown: bool,
    /// Whether the folder is from 0.1.2, whose `init renew` replaced lost keys without a record.
    pub(super) began_late: bool,
}

impl Keys {
    pub(super) fn knows(&self, holder: &str) -> bool {
        self.issued.contains_key(holder)
    }

    pub(super) fn of(&self, holder: &str) -> Vec<KeyId> {
        self.issued.get(holder).into_iter().flatten().filter_map(|key| from_hex(key)).collect()
    }

    pub(super) fn revoke(&mut self, key: &KeyId) {
        self.are_unsent |= self.revoked.insert(to_hex(key));
    }

    pub(super) fn is_revoked(&self, key: &KeyId) -> bool {
        self.revoked.contains(&to_hex(key))
    }

    pub(super) fn revoked(&self) -> impl Iterator<Item = KeyId> {
        self.revoked.iter().filter_map(|key| from_hex(key))
    }

    /// Takes over the revocations of the cluster.
    pub(super) fn adopt(&mut self, revoked: &BTreeSet<KeyId>) {
        self.revoked.extend(revoked.iter().map(to_hex));
    }

    /// Whether a directory has had keys, and all of them are revoked.
    pub(super) fn has_retired(&self, holder: &str) -> bool {
        self.knows(holder) && self.of(holder).iter().all(|key| self.is_revoked(key))
    }
}

pub(super) fn unknown_key(folder: &Folder) -> String {
    format!(
        "a lost key of the administrator still works, because the folder has no record of it: \
         give a copy of its tls.crt to {}, or change the authorities with {}",
        folder.command("revoke FILE"),
        folder.command("rotate begin")
    )
}

impl Folder {
    pub(super) fn remember_keys(&mut self) {
        for dir in [vec![ADMIN.to_owned()], self.below("nodes"), self.below("viewers")].concat() {
            let owner = dir.split_once('/').map_or("root", |(_, name)| name);
            for file in ["tls.crt", "server.crt", "peer.crt"] {
                // A certificate in the wrong directory must not get its owner revoked.
                if let Ok(found) = Certificate::read(&self.file(&dir).join(file))
                    && found.common_name().as_deref() == Some(owner)
                {
                    let keys = self.plan.keys.issued.entry(dir.clone()).or_default();
                    keys.insert(to_hex(&found.key_id()));
                }
            }
        }
    }

    /// The revoked keys in a file of trusted authorities, which may be missing.
    pub(super) fn listed_keys(&self, name: &str) -> Result<Vec<KeyId>, Failure> {
        let text = fs::read(self.file(name)).unwrap_or_default();
        revoked_keys::read(&text).map_err(|line| format!("{} {line}", self.shown(name)).into())
    }

    /// Adds the missing revoked keys to the files of trusted authorities.
    pub(super) fn list_revoked_keys(&self) -> Result<(), Failure> {
        let of_nodes = self.plan.nodes.iter().flat_map(|node| {
            ["ca.crt", "peer-ca.crt"].map(|file| format!("{}/{file}", node.folder()))
        });
        for file in of_nodes.chain([TRUSTED.to_owned()]) {
            let listed = self.listed_keys(&file)?;
            let missing =
                revoked_keys::write(self.plan.keys.revoked().filter(|key| !listed.contains(key)));
            if !missing.is_empty() && self.file(&file).exists() {
                self.write(&file, missing + &self.read(&file)?)?;
            }
        }
        Ok(())
    }

    /// Revokes all keys of a directory in the folder, and moves it to `retired`. It is not deleted,
    /// because a node that has run in a shell has its data there.
    pub(super) fn retire(&mut self, holder: &str) -> Result<(), Failure> {
        let exists = self.file(holder).exists();
        for key in self.plan.keys.of(holder) {
            self.plan.keys.revoke(&key);
        }
        self.plan.nodes.retain(|node| node.folder() != holder);
        self.save()?;
        if exists {
            let name = holder.replace('/', "-");
            let mut places = (1..u32::MAX).map(|number| format!("retired/{name}-{number}"));
            let place = places.find(|place| !self.file(place).exists()).unwrap_or_default();
            self.write("retired/README", "All keys here are revoked. You can delete them.\n")?;
            fs::rename(self.file(holder), self.file(&place))
                .map_err(|error| format!("cannot move {}: {error}", self.shown(holder)))?;
        }
        Ok(())
    }

    /// Gives the folder and the cluster the union of their revoked keys.
    pub(super) async fn share_revocations(&mut self) -> Result<(), Failure> {
        self.exchange_keys().await.map_err(|error| {
            let why = first_cause(&*error);
            format!("the cluster may still accept revoked keys ({why}): repeat this command")
        })?;
        self.plan.keys.are_unsent = false;
        self.save()
    }

    async fn exchange_keys(&mut self) -> Result<(), Failure> {
        if self.plan.keys.is_revoked(&Certificate::read(&self.file("admin/tls.crt"))?.key_id()) {
            let remedy = self.command("revoke admin");
            return Err(format!("the administrator first needs a new key from {remedy}").into());
        }
        let client = self.client().await?;
        let listed = calls::list(&client.with_timeout(2 * REQUEST_TIMEOUT), "").await?;
        let known = BTreeSet::from_iter(listed.tombstones.iter().filter_map(revoked_key));
        self.plan.keys.adopt(&known);
        if self.plan.keys.revoked.len() == known.len() && !self.plan.keys.are_unsent {
            return Ok(());
        }
        let mut change = ClusterChange::default();
        change.restore = self.plan.keys.revoked().map(revocation).collect();
        spare_members(&client, &change.restore).await?;
        calls::set_cluster(&client, change.clone()).await?;
        let listed = calls::list(&client, "").await?;
        if let Some(skipped) = change.restore.iter().find(|new| !listed.tombstones.contains(new)) {
            let id = credentials::id(&skipped.key);
            return Err(format!("a store has the key {id}: revoke and release it there").into());
        }
        archive_access(&client).await;
        Ok(())
    }
}

/// The directory that an operand means. `None` if the folder has never had such a one.
fn holder(keys: &Keys, who: &str) -> Result<Option<String>, Failure> {
    let who = who.trim_end_matches('/');
    if who == ADMIN || keys.knows(who) {
        return Ok(Some(who.to_owned()));
    }
    let both = ["nodes", "viewers"].map(|parent| format!("{parent}/{who}"));
    if both.iter().all(|dir| keys.knows(dir)) {
        return Err(format!("write either {}", both.join(" or ")).into());
    }
    Ok(both.into_iter().find(|dir| keys.knows(dir)))
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let who = &arguments.operands()[0];
    let words = format!("revoke {}", who.trim_end_matches('/'));
    let mut folder = Folder::open_for(dir(arguments), &words)?;
    let holder = holder(&folder.plan.keys, who)?;
    let mut text = format!("The cluster refuses the former keys of {who}.\n");
    block_on(async {
        match holder.as_deref() {
            Some(ADMIN) => {
                replace_administrator(&mut folder)?;
                if folder.plan.keys.began_late {
                    text = format!(
                        "The cluster refuses the former keys that the folder has recorded. If \
                         version 0.1.2 has ever replaced a lost admin, that key still works until \
                         you change the authorities with {}.\n",
                        folder.command("rotate begin")
                    );
                }
                if folder.file("viewers/admin").exists() {
                    let remedy = folder.command("revoke viewers/admin");
                    text += &format!("The viewer admin keeps its key until you run {remedy}.\n");
                }
                text += &format!("To use the new key:\n  . {}\n", folder.shown(VARIABLES));
            }
            Some(dir) => {
                refuse_member(&folder, dir).await?;
                folder.retire(dir)?;
            }
            None => revoke_file(&mut folder, who).await?,
        }
        folder.share_revocations().await?;
        match holder.as_deref().and_then(|dir| dir.strip_prefix("viewers/")) {
            Some(user) => delete_viewer(&folder.client().await?, user).await,
            None => Ok(()),
        }
    })?;
    if holder.as_deref() == Some(ADMIN) && folder.plan.keys.has_unknown {
        return Err(unknown_key(&folder).into());
    }
    format.print(&serde_json::json!({ "revoked": folder.plan.keys.revoked }), || text)?;
    Ok(ExitCode::SUCCESS)
}

fn replace_administrator(folder: &mut Folder) -> Result<(), Failure> {
    // Without the authorities, there would be no successor.
    let signer = folder.signer(folder.plan.days)?;
    folder.plan.keys.has_unknown |= !folder.plan.keys.knows(ADMIN);
    folder.retire(ADMIN)?;
    folder.certify_administrator(&signer)?;
    folder.save()
}

/// A member with revoked keys would still count for the quorums.
async fn refuse_member(folder: &Folder, holder: &str) -> Result<(), Failure> {
    let Some(name) = holder.strip_prefix("nodes/") else { return Ok(()) };
    let (_, all) = folder.reach().await?;
    if member_of(name, &folder.plan.nodes, &all).is_none() {
        return Ok(());
    }
    let remedy = folder.command(&format!("remove {name}"));
    let other = folder.command(&format!("replace {name} NAME=HOST"));
    Err(format!("{name} is a member: {remedy} and {other} revoke its keys").into())
}

async fn revoke_file(folder: &mut Folder, file: &str) -> Result<(), Failure> {
    let certificate = Certificate::read(file.as_ref()).map_err(|error| {
        let known = Vec::from_iter(folder.plan.keys.issued.keys().cloned()).join(", ");
        format!("{error}; name a certificate, or one of: {known}")
    })?;
    let key = certificate.key_id();
    let id = credentials::id(&key);
    let pairs = [folder.plan.signing()].into_iter().chain(folder.plan.also_trusted.clone());
    if pairs.flat_map(|pair| pair.ids).any(|own| own == id) {
        let remedy = folder.command("rotate begin");
        return Err(format!("this is an authority of the cluster: run {remedy}").into());
    }
    let keys = &folder.plan.keys;
    let holder = keys.issued.keys().find(|holder| keys.of(holder).contains(&key));
    if let (Some(holder), false) = (holder, keys.is_revoked(&key)) {
        let remedy = folder.command(&format!("revoke {holder}"));
        return Err(format!("this key belongs to {holder}: run {remedy}").into());
    }
    let is_root = holder.is_none() && certificate.common_name().as_deref() == Some("root");
    let of_peers = folder.below("nodes").into_iter().map(|dir| dir + "/peer-ca.crt");
    let files = of_peers.chain([TRUSTED.to_owned()]).map(|name| folder.file(&name));
    let trusted = files.flat_map(|file| conclave_tls::read_authorities(&file)).flatten();
    if !trusted.flat_map(|der| Certificate::parse(&der)).any(|own| certificate.is_issued_by(&own)) {
        let remedy = "for a tenant, see `conclave store credentials`";
        return Err(
            format!("the authorities of this folder have not signed {file}: {remedy}").into()
        );
    }
    let running = setups(&folder.client().await?).await?;
    if running.iter().flat_map(|setup| &setup.ports).any(|port| port.key == key[..]) {
        return Err("a member uses this key: first remove the member".into());
    }
    folder.plan.keys.has_unknown &= !is_root;
    folder.plan.keys.revoke(&key);
    folder.save()
}
