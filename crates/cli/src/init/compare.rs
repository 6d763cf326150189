//! Compares a folder with its cluster, before a command writes to either of them.
//!
//! The cluster is the truth, and a folder is a copy: a colleague may have changed the cluster with
//! another one. The folder takes over the cluster's revocations and host names. It cannot take over
//! private keys, so each other difference stops the command, unless this command mends it.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use conclave_admin::{
    Failure,
    connection::{Connection, REQUEST_TIMEOUT, block_on},
    output::notice,
    store::{calls, credentials::id},
};
use conclave_api::{conclave::v1::MemberSetup, etcdserverpb::Member};
use conclave_catalog::revoked_key;
use conclave_client::Client;
use conclave_tls::{Certificate, KeyId};
use futures::future::{join, join_all, join3};

use super::folder::Folder;
use super::plan::{Authorities, Node};
use super::revoke::ADMIN;
use super::running::{members, setups};

/// What the cluster has told. A part is empty or `None` if no member has told it.
#[derive(Default)]
struct Answers {
    setups: Vec<MemberSetup>,
    members: Option<Vec<Member>>,
    revoked: Option<BTreeSet<KeyId>>,
    /// The id of the authority of each node that has answered only the TLS handshake. It is `None`
    /// if the folder does not know this authority.
    issuers: Vec<Option<String>>,
}

struct Difference {
    cause: String,
    /// The commands of `conclave init` that mend the difference, such as `rotate end`.
    mended_by: Vec<String>,
}

impl Difference {
    fn new(cause: impl Into<String>, mended_by: impl IntoIterator<Item = String>) -> Self {
        Self { cause: cause.into(), mended_by: mended_by.into_iter().collect() }
    }
}

impl Answers {
    async fn of(client: Result<Client, Failure>) -> Self {
        let Ok(client) = client else { return Self::default() };
        let client = client.with_timeout(REQUEST_TIMEOUT);
        let listed = async { calls::list(&client, "").await.ok() };
        let (setups, members, listed) = join3(setups(&client), members(&client), listed).await;
        Self {
            setups: setups.unwrap_or_default(),
            members: members.ok(),
            revoked: listed.map(|all| all.tombstones.iter().filter_map(revoked_key).collect()),
            issuers: Vec::new(),
        }
    }

    fn missing(&self) -> Vec<&'static str> {
        let parts = [
            ("authorities", self.setups.is_empty()),
            ("members", self.members.is_none()),
            ("revoked keys", self.revoked.is_none()),
        ];
        parts.into_iter().filter(|(_, is_missing)| *is_missing).map(|(part, _)| part).collect()
    }
}

impl Folder {
    /// Opens a folder for a command that writes.
    pub(super) fn open(dir: &str) -> Result<Self, Failure> {
        Self::open_for(dir, "")
    }

    /// Like [`open`](Self::open), for a command that can mend a difference. `words` are its step
    /// and its operand, such as `revoke admin`.
    pub(super) fn open_for(dir: &str, words: &str) -> Result<Self, Failure> {
        let mut folder = Self::load(dir)?;
        block_on(folder.require_current(words))?;
        Ok(folder)
    }

    /// Like [`compare`](Self::compare), and says what it could not check.
    pub(super) async fn require_current(&mut self, words: &str) -> Result<(), Failure> {
        let missing = self.compare(words).await?.join(", ");
        if !missing.is_empty() {
            notice(&format!(
                "warning: could not check that this is the newest copy of the folder, because no \
                 member has told these: {missing}"
            ));
        }
        Ok(())
    }

    /// Fails if the folder is older than the cluster. Returns the parts that no member has told.
    /// Changes no file: `cluster.json` gets the news when the command saves it.
    pub(super) async fn compare(&mut self, words: &str) -> Result<Vec<&'static str>, Failure> {
        let (answers, hosts) = join(self.ask(), self.further_hosts()).await;
        let revoked = answers.revoked.clone().unwrap_or_default();
        let keys = &self.plan.keys;
        let is_lost = |holder: &str| {
            keys.of(holder).iter().any(|key| revoked.contains(key) && !keys.is_revoked(key))
        };
        // With old authorities, no other command could write usable files.
        let mut differences = Vec::from_iter(self.other_authorities(&answers, &revoked));
        if differences.is_empty() {
            let holders = [vec![ADMIN.to_owned()], self.below("nodes"), self.below("viewers")];
            let lost = holders.concat().into_iter().filter(|holder| is_lost(holder));
            differences.extend(lost.map(|holder| self.revoked_holder(&holder)));
            let members = answers.members.iter().flatten();
            differences.extend(members.filter_map(|member| self.other_member(member, &answers)));
        }
        let is_mended = differences.iter().flat_map(|all| &all.mended_by).any(|own| own == words);
        if let (Some(first), false) = (differences.first(), is_mended) {
            let other = first.mended_by.first().map(|words| self.command(words));
            let other = other.map(|command| format!(", or run {command}")).unwrap_or_default();
            let cause = &first.cause;
            return Err(format!("{cause}: use the newest copy of the folder{other}").into());
        }
        // Only the copy that has revoked the administrator's key knows its successor.
        let has_unknown = is_lost(ADMIN);
        self.plan.keys.has_unknown |= has_unknown;
        self.plan.keys.adopt(&revoked);
        for host in hosts {
            notice(&format!("the folder now has the host {host}, as the nodes do"));
            self.plan.hosts.push(host);
        }
        self.running = answers.setups.iter().map(|setup| setup.variables.clone()).collect();
        Ok(answers.missing())
    }

    async fn ask(&self) -> Answers {
        let mut answers = Answers::of(self.client().await).await;
        if !answers.setups.is_empty() {
            return answers;
        }
        let known = self.client_authorities();
        let urls = Vec::from_iter(self.plan.nodes.iter().map(|node| node.urls()[0].clone()));
        let presented = join_all(urls.iter().map(|url| Connection::certificate_at(url))).await;
        let issuer = |presented: Certificate| {
            let found = known.iter().find(|authority| presented.is_issued_by(authority));
            found.map(|authority| id(&authority.key_id()))
        };
        let issuers = Vec::from_iter(presented.into_iter().flatten().map(issuer));
        // The administrator's certificate may be lost, expired or revoked.
        if answers.members.is_none() && issuers.iter().any(Option::is_some) {
            answers = self.ask_with_new_key().await.unwrap_or(answers);
        }
        if answers.setups.is_empty() && !known.is_empty() {
            answers.issuers = issuers;
        }
        answers
    }

    /// The names that the nodes have got from the `--hosts` of another copy. Clients may use them.
    async fn further_hosts(&self) -> BTreeSet<String> {
        let Ok(connection) = self.connection() else { return BTreeSet::new() };
        let of_node = async |node: &Node| {
            let presented = connection.trusted_certificate_at(&node.urls()[0]).await?;
            let own = Certificate::read(&self.file(&node.folder()).join("server.crt")).ok()?;
            let is_same = own.key_id() == presented.key_id();
            is_same.then(|| &hosts(&presented) - &hosts(&own))
        };
        let all = join_all(self.plan.nodes.iter().map(of_node)).await;
        let all = BTreeSet::from_iter(all.into_iter().flatten().flatten());
        &all - &self.plan.known_hosts
    }

    /// Asks with a key that exists only during this call.
    async fn ask_with_new_key(&self) -> Result<Answers, Failure> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("unfinished-check-").permissions(Permissions::from_mode(0o700));
        let dir = builder.tempdir_in(&self.path)?;
        let name = dir.path().strip_prefix(&self.path)?.to_string_lossy();
        self.certify_root(&self.signer(1)?, &name)?;
        Ok(Answers::of(self.client_with(&name).await).await)
    }

    fn other_authorities(
        &self,
        answers: &Answers,
        revoked: &BTreeSet<KeyId>,
    ) -> Option<Difference> {
        let plan = &self.plan;
        let has = |pair: &Authorities, id: &String| pair.ids.contains(id);
        let ports = || answers.setups.iter().flat_map(|setup| &setup.ports);
        // A further authority on the client port alone is the operator's own.
        let trusted = ports().filter(|port| port.port == "peer").flat_map(|port| &port.trusted);
        let issuers = || ports().map(|port| &port.issuer).filter(|key| !key.is_empty());
        let is_known = |key: &[u8]| {
            has(&plan.signing(), &id(key))
                || plan.also_trusted.as_ref().is_some_and(|pair| has(pair, &id(key)))
                || KeyId::try_from(key).is_ok_and(|key| plan.keys.is_revoked(&key))
        };
        if answers.issuers.contains(&None) || !trusted.chain(issuers()).all(|key| is_known(key)) {
            let cause = "a node has an authority that this folder lacks (check --dir)";
            return Some(Difference::new(cause, None));
        }
        let other = plan.also_trusted.as_ref()?;
        let (step, is_done) = if other.generation > plan.generation {
            let mut signing =
                issuers().map(|key| id(key)).chain(answers.issuers.iter().flatten().cloned());
            ("switch", signing.any(|issuer| has(other, &issuer)))
        } else {
            ("end", revoked.iter().any(|key| has(other, &id(key))))
        };
        let cause = format!("the cluster is past the step {step} of a change of authorities");
        is_done.then(|| Difference::new(cause, [format!("rotate {step}")]))
    }

    /// `holder` is a directory such as `nodes/n1`.
    fn revoked_holder(&self, holder: &str) -> Difference {
        let cause = format!("the cluster has revoked the keys of {holder}");
        // The newest copy would not know the new key from this one, and could never revoke it.
        if holder == ADMIN && self.file(ADMIN).exists() {
            let remedy = self.command("revoke admin");
            let last_resort =
                format!("only if no newer copy is left, delete admin and run {remedy}");
            return Difference::new(format!("{cause} ({last_resort})"), None);
        }
        let mut mended_by = vec![format!("revoke {holder}")];
        if let Some((parent, name)) = holder.split_once('/') {
            mended_by.push(format!("revoke {name}"));
            if parent == "nodes" {
                mended_by.push(format!("remove {name}"));
            }
        }
        Difference::new(cause, mended_by)
    }

    fn other_member(&self, member: &Member, answers: &Answers) -> Option<Difference> {
        let keys = &self.plan.keys;
        let setup = answers.setups.iter().find(|setup| setup.id == member.id);
        let port = setup.and_then(|setup| setup.ports.iter().find(|port| port.port == "peer"));
        let key = port.and_then(|port| KeyId::try_from(&port.key[..]).ok());
        let is_it = |node: &Node| {
            let own = keys.of(&node.folder());
            (node.name == member.name || member.peer_ur_ls.contains(&node.urls()[1]))
                && key.is_none_or(|key| own.is_empty() || own.contains(&key))
        };
        if self.plan.nodes.iter().any(is_it) {
            return None;
        }
        let name = &member.name;
        if name.is_empty() {
            let (urls, id) = (member.peer_ur_ls.join(","), member.id);
            return Some(Difference::new(
                format!("the folder lacks the member {id:x} at {urls}"),
                None,
            ));
        }
        let cause = if key.is_some_and(|key| keys.is_revoked(&key)) {
            format!("the member {name} runs with a revoked key")
        } else {
            format!("the folder lacks the member {name}")
        };
        Some(Difference::new(cause, [format!("remove {name}")]))
    }
}

fn hosts(certificate: &Certificate) -> BTreeSet<String> {
    let (names, addresses) = certificate.hosts().unwrap_or_default();
    names.into_iter().chain(addresses.iter().map(ToString::to_string)).collect()
}
