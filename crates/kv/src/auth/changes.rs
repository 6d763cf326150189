//! Executes commands that change users, roles and permissions. The errors are etcd's.

use bytes::Bytes;
use conclave_api::{
    authpb::{Permission, permission::Type},
    errors::EtcdError,
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserDeleteRequest,
        AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    },
};

use super::{
    AddUser, Auth, Change, ChangePassword, IssueToken, NAME_BYTES_MAX, Password, Permissions, ROOT,
    User, records::RecordKey,
};
use crate::interval::Interval;

/// Tries a change on an empty set of users and roles. Returns whether the change has an effect.
///
/// # Errors
/// The error that a store without users and roles returns for the change.
pub fn changes_new_store(change: &Change) -> Result<bool, EtcdError> {
    let mut auth = Auth::default();
    auth.change(change.clone())?;
    Ok(!auth.changed.is_empty())
}

impl Auth {
    /// Estimates how many permissions a change must combine again.
    pub(crate) fn steps_of(&self, change: &Change) -> usize {
        let of_role = |role: &str| self.roles.get(role).map_or(0, Permissions::len);
        let of_user = |user: &User| user.roles.iter().map(|role| 1 + of_role(role)).sum::<usize>();
        match change {
            Change::GrantRole(AuthUserGrantRoleRequest { user, role })
            | Change::RevokeRole(AuthUserRevokeRoleRequest { name: user, role }) => {
                of_role(role) + self.users.get(user.as_str()).map_or(0, of_user)
            }
            Change::DeleteRole(AuthRoleDeleteRequest { role })
            | Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role, .. })
            | Change::RevokePermission(AuthRoleRevokePermissionRequest { role, .. }) => {
                let users = self.users.values().filter(|user| user.roles.contains(role.as_str()));
                // The search for the users takes about a sixteenth of a step for each user.
                self.users.len() / 16 + users.map(of_user).sum::<usize>()
            }
            _ => 0,
        }
    }

    /// Executes a change without a check of the caller's permission.
    pub(crate) fn change(&mut self, change: Change) -> Result<(), EtcdError> {
        match change {
            Change::Enable(AuthEnableRequest {}) => self.enable(),
            Change::Disable(AuthDisableRequest {}) => {
                self.disable();
                Ok(())
            }
            Change::AddUser(user) => self.add_user(user),
            Change::DeleteUser(AuthUserDeleteRequest { name }) => self.delete_user(&name),
            Change::ChangePassword(change) => self.change_password(change),
            Change::GrantRole(AuthUserGrantRoleRequest { user, role }) => {
                self.grant_role(&user, &role)
            }
            Change::RevokeRole(AuthUserRevokeRoleRequest { name, role }) => {
                self.revoke_role(&name, &role)
            }
            Change::AddRole(AuthRoleAddRequest { name }) => self.add_role(&name),
            Change::DeleteRole(AuthRoleDeleteRequest { role }) => self.delete_role(&role),
            Change::GrantPermission(AuthRoleGrantPermissionRequest { name, perm }) => {
                self.grant_permission(&name, perm)
            }
            Change::RevokePermission(AuthRoleRevokePermissionRequest { role, key, range_end }) => {
                self.revoke_permission(&role, key, range_end)
            }
            Change::IssueToken(token) => self.issue_token(token),
        }
    }

    /// Marks a record as changed, so that the next checkpoint writes it. Also increases the auth
    /// revision.
    fn record_change(&mut self, record: RecordKey) {
        self.revision += 1;
        self.changed.extend([record, RecordKey::Settings]);
    }

    fn enable(&mut self) -> Result<(), EtcdError> {
        if !self.enabled {
            let root = self.users.get(ROOT).ok_or(EtcdError::RootUserNotExist)?;
            if !root.is_root() {
                return Err(EtcdError::RootRoleNotExist);
            }
            // As in etcd, enabling authentication does not increase the auth revision.
            self.enabled = true;
            self.changed.insert(RecordKey::Settings);
        }
        Ok(())
    }

    fn disable(&mut self) {
        if std::mem::take(&mut self.enabled) {
            self.record_change(RecordKey::Settings);
            self.tokens_from = self.revision;
        }
    }

    fn add_user(
        &mut self,
        AddUser { name, password_hash, no_password }: AddUser,
    ) -> Result<(), EtcdError> {
        check_name(&name, EtcdError::UserEmpty)?;
        if self.users.contains_key(name.as_str()) {
            return Err(EtcdError::UserAlreadyExist);
        }
        let password = if no_password { Password::None } else { Password::Hashed(password_hash) };
        self.record_change(RecordKey::User(name.as_str().into()));
        self.users.insert(name.into(), User::new(password, self.revision));
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), EtcdError> {
        if self.enabled && name == ROOT {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        self.users.remove(name).ok_or(EtcdError::UserNotFound)?;
        self.record_change(RecordKey::User(name.into()));
        Ok(())
    }

    fn change_password(
        &mut self,
        ChangePassword { name, password_hash }: ChangePassword,
    ) -> Result<(), EtcdError> {
        let user = self.users.get_mut(name.as_str()).ok_or(EtcdError::UserNotFound)?;
        if user.password != Password::None {
            user.password = Password::Hashed(password_hash);
        }
        user.password_revision = self.revision + 1;
        self.record_change(RecordKey::User(name.into()));
        Ok(())
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<(), EtcdError> {
        let user = self.users.get_mut(name).ok_or(EtcdError::UserNotFound)?;
        // As in etcd, the role `root` can be granted to a user even if this role does not exist
        // yet.
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(EtcdError::RoleNotFound);
        }
        if user.roles.insert(role.into()) {
            user.combine(&self.roles);
            self.record_change(RecordKey::User(name.into()));
        }
        Ok(())
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<(), EtcdError> {
        if self.enabled && name == ROOT && role == ROOT {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        let user = self.users.get_mut(name).ok_or(EtcdError::UserNotFound)?;
        if !user.roles.remove(role) {
            return Err(EtcdError::RoleNotGranted);
        }
        user.combine(&self.roles);
        self.record_change(RecordKey::User(name.into()));
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> Result<(), EtcdError> {
        check_name(name, EtcdError::RoleEmpty)?;
        if self.roles.contains_key(name) {
            return Err(EtcdError::RoleAlreadyExist);
        }
        self.roles.insert(name.into(), Permissions::new());
        self.record_change(RecordKey::Role(name.into()));
        Ok(())
    }

    fn delete_role(&mut self, name: &str) -> Result<(), EtcdError> {
        if self.enabled && name == ROOT {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        self.roles.remove(name).ok_or(EtcdError::RoleNotFound)?;
        for (user_name, user) in &mut self.users {
            if user.roles.remove(name) {
                user.combine(&self.roles);
                self.changed.insert(RecordKey::User(user_name.clone()));
            }
        }
        self.record_change(RecordKey::Role(name.into()));
        Ok(())
    }

    fn grant_permission(
        &mut self,
        name: &str,
        permission: Option<Permission>,
    ) -> Result<(), EtcdError> {
        let Permission { perm_type, key, range_end } =
            permission.ok_or(EtcdError::PermissionNotGiven)?;
        let allowed = Type::try_from(perm_type).map_err(|_| EtcdError::PermissionNotGiven)?;
        if key.is_empty() || Interval::new(&key, &range_end).bounds().is_none() {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        let role = self.roles.get_mut(name).ok_or(EtcdError::RoleNotFound)?;
        role.insert((key, range_end), allowed);
        self.permissions_changed(name);
        Ok(())
    }

    fn revoke_permission(
        &mut self,
        name: &str,
        key: Bytes,
        range_end: Bytes,
    ) -> Result<(), EtcdError> {
        let role = self.roles.get_mut(name).ok_or(EtcdError::RoleNotFound)?;
        role.remove(&(key, range_end)).ok_or(EtcdError::PermissionNotGranted)?;
        self.permissions_changed(name);
        Ok(())
    }

    fn permissions_changed(&mut self, role: &str) {
        for user in self.users.values_mut().filter(|user| user.roles.contains(role)) {
            user.combine(&self.roles);
        }
        self.record_change(RecordKey::Role(role.into()));
    }

    /// Adds a user's new token to a queue, which the store later passes to its token observers.
    /// Does not check the user's password, because the member that proposed the command has already
    /// checked it.
    fn issue_token(&mut self, token: IssueToken) -> Result<(), EtcdError> {
        if !self.enabled {
            return Err(EtcdError::AuthNotEnabled);
        }
        let user = self.users.get(token.user.as_str());
        let user =
            user.filter(|user| user.password != Password::None).ok_or(EtcdError::AuthFailed)?;
        if token.auth_revision < user.password_revision.max(self.tokens_from) {
            return Err(EtcdError::AuthOldRevision);
        }
        self.issued.push(token);
        Ok(())
    }
}

fn check_name(name: &str, empty: EtcdError) -> Result<(), EtcdError> {
    match name.len() {
        0 => Err(empty),
        1..=NAME_BYTES_MAX => Ok(()),
        _ => Err(EtcdError::RequestTooLarge),
    }
}
