//! Checks that encrypted data never appears in clear text, and that former users stay out.

use std::{
    collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration,
};

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{self as pb, auth_client::AuthClient};
use conclave_client::Client;
use conclave_tests::access::{PASSWORD, ROOT};
use testbed::elapsed;

use crate::whole::{cluster::SECOND, faults::files, model::State, operator::Operator};

/// Only stores with recipients get this value. No part of it repeats, so compression keeps it.
const SECRET: &str = "q7Zk2Xw9Jv4Hp8Ty";

/// What the model knows of the users of a store.
#[derive(Clone, Default)]
pub(crate) struct Logins {
    /// Whether each user exists, and since when.
    users: BTreeMap<String, (bool, Duration)>,
    required_since: Option<Duration>,
}

impl Logins {
    /// Allows the loss of the whole cluster to have taken the later changes with it.
    pub(crate) fn doubt_after(&mut self, time: Duration) {
        self.users.retain(|_, (_, since)| *since < time);
        self.required_since.take_if(|since| *since >= time);
    }
}

/// Whether a file has a text. A file that a node has just removed has none.
pub(crate) fn has_text(file: &Path, text: &str) -> bool {
    fs::read(file).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

pub(crate) fn check_private(file: &Path) -> Result<()> {
    let mode = file.metadata().map_or(0, |file| file.permissions().mode());
    ensure!(mode & 0o004 == 0, "check secrets: everybody can read {}", file.display());
    Ok(())
}

pub(crate) async fn add_user(root: &Client, name: &str) -> Result<()> {
    let user = pb::AuthUserAddRequest {
        name: name.into(),
        password: PASSWORD.into(),
        ..Default::default()
    };
    root.ask(user, |to, user| async { AuthClient::new(to).user_add(user).await }).await?;
    Ok(())
}

pub(crate) async fn delete_user(root: &Client, name: &str) -> Result<()> {
    let delete = |to, request| async { AuthClient::new(to).user_delete(request).await };
    root.ask(pb::AuthUserDeleteRequest { name: name.into() }, delete).await?;
    Ok(())
}

pub(crate) async fn users_of(root: &Client) -> Result<Vec<String>> {
    let list = |to, request| async { AuthClient::new(to).user_list(request).await };
    Ok(root.ask(pb::AuthUserListRequest {}, list).await?.users)
}

pub(crate) async fn require_users(root: &Client) -> Result<()> {
    if !users_of(root).await?.iter().any(|name| name == ROOT) {
        add_user(root, ROOT).await?;
    }
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    root.ask(grant, |to, grant| async { AuthClient::new(to).user_grant_role(grant).await }).await?;
    let enable = |to, request| async { AuthClient::new(to).auth_enable(request).await };
    Ok(root.ask(pb::AuthEnableRequest {}, enable).await.map(drop)?)
}

impl Operator {
    /// Writes the secret to each store that has recipients.
    pub(crate) async fn plant_secrets(&self, at: usize) -> Result<()> {
        let cluster = &self.clusters[at];
        let mut clients = Vec::new();
        if cluster.has_recipients {
            clients.push(cluster.client(None)?);
        }
        for index in self.stores_in(at, State::Active) {
            if cluster.has_recipients || self.stores[index].has_recipients {
                clients.push(self.client(index)?);
            }
        }
        for client in clients {
            // A standby refuses it, and so may any store during a fault.
            let _ = client.with_timeout(SECOND).put("secret", SECRET).await;
        }
        Ok(())
    }

    /// Looks at each new file in the archive and among the back-ups.
    pub(crate) fn check_files(&mut self, at: usize) -> Result<()> {
        let cluster = &mut self.clusters[at];
        for file in [files(&cluster.bucket()), files(&cluster.backup_dir())].concat() {
            if cluster.checked_files.insert(file.clone()) {
                check_private(&file)?;
                ensure!(!has_text(&file, SECRET), "check secrets: {file:?} has clear text");
            }
        }
        Ok(())
    }

    /// Gives a store a new user in place of the present one. Sometimes it then requires users.
    pub(crate) async fn change_users(&mut self, index: usize) -> Result<()> {
        let requires = self.one_in(3);
        let store = &self.stores[index];
        if store.source.is_some() || !self.clusters[store.cluster].was_calm_at(elapsed()) {
            return Ok(());
        }
        let root = self.client(index)?;
        let logins = &mut self.stores[index].logins;
        for (name, state) in logins.users.iter_mut().filter(|(_, (exists, _))| *exists) {
            delete_user(&root, name).await?;
            *state = (false, elapsed());
        }
        let name = format!("user-{}", elapsed().as_millis());
        add_user(&root, &name).await?;
        logins.users.insert(name, (true, elapsed()));
        if requires && logins.required_since.is_none() {
            require_users(&root).await?;
            logins.required_since = Some(elapsed());
        }
        Ok(())
    }

    pub(crate) async fn check_users(&self, index: usize) -> Result<()> {
        let store = &self.stores[index];
        if store.logins.users.is_empty() {
            return Ok(());
        }
        let root = self.client(index)?;
        let found = users_of(&root).await?;
        for (name, (exists, _)) in &store.logins.users {
            ensure!(
                found.contains(name) == *exists,
                "check access: {} has the users {found:?}, but the model differs in {name}",
                store.name
            );
        }
        let status = |to, request| async { AuthClient::new(to).auth_status(request).await };
        let is_enabled = root.ask(pb::AuthStatusRequest {}, status).await?.enabled;
        ensure!(
            is_enabled || store.logins.required_since.is_none(),
            "check access: {} no longer requires users",
            store.name
        );
        Ok(())
    }
}
