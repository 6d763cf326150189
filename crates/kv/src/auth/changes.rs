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
    AddUser, Auth, Change, ChangePassword, IssueToken, NAME_BYTES_MAX, Password, ROOT, Role, User,
    name_bytes, records::RecordKey, role::PERMISSION_BYTES,
};
use crate::interval::Interval;

impl Auth {
    /// Estimates how many permissions a change must examine.
    pub(crate) fn steps_of(&self, change: &Change) -> usize {
        match change {
            // The search for the role's users takes about a sixteenth of a step for each user.
            Change::DeleteRole(AuthRoleDeleteRequest { role }) => {
                let bytes = self.roles.get(role.as_str()).map_or(0, Role::size_bytes);
                self.users.len() / 16 + bytes / PERMISSION_BYTES
            }
            Change::GrantPermission(AuthRoleGrantPermissionRequest {
                name: role,
                perm: Some(Permission { key, range_end, .. }),
            })
            | Change::RevokePermission(AuthRoleRevokePermissionRequest { role, key, range_end }) => {
                self.roles.get(role.as_str()).map_or(0, |role| role.steps_without(key, range_end))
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
        let password = Password::new(&password_hash, no_password);
        self.record_change(RecordKey::User(name.as_str().into()));
        let user = User::new(password, self.revision);
        self.size_bytes += name_bytes(&name) + user.size_bytes();
        self.users.insert(name.into(), user);
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), EtcdError> {
        if self.enabled && name == ROOT {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        let user = self.users.remove(name).ok_or(EtcdError::UserNotFound)?;
        self.size_bytes -= name_bytes(name) + user.size_bytes();
        self.record_change(RecordKey::User(name.into()));
        Ok(())
    }

    fn change_password(
        &mut self,
        ChangePassword { name, password_hash }: ChangePassword,
    ) -> Result<(), EtcdError> {
        let user = self.users.get_mut(name.as_str()).ok_or(EtcdError::UserNotFound)?;
        if user.password != Password::None {
            self.size_bytes -= user.password.size_bytes();
            user.password = Password::new(&password_hash, false);
            self.size_bytes += user.password.size_bytes();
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
            self.size_bytes += name_bytes(role);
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
        self.size_bytes -= name_bytes(role);
        self.record_change(RecordKey::User(name.into()));
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> Result<(), EtcdError> {
        check_name(name, EtcdError::RoleEmpty)?;
        if self.roles.contains_key(name) {
            return Err(EtcdError::RoleAlreadyExist);
        }
        self.size_bytes +=
            name_bytes(name) + self.roles.entry(name.into()).or_default().size_bytes();
        self.record_change(RecordKey::Role(name.into()));
        Ok(())
    }

    fn delete_role(&mut self, name: &str) -> Result<(), EtcdError> {
        if self.enabled && name == ROOT {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        let role = self.roles.remove(name).ok_or(EtcdError::RoleNotFound)?;
        self.size_bytes -= name_bytes(name) + role.size_bytes();
        for (user_name, user) in &mut self.users {
            if user.roles.remove(name) {
                self.size_bytes -= name_bytes(name);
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
        self.change_role(name, |role| {
            role.grant(&key, &range_end, allowed);
            true
        })
    }

    fn revoke_permission(
        &mut self,
        name: &str,
        key: Bytes,
        range_end: Bytes,
    ) -> Result<(), EtcdError> {
        self.change_role(name, |role| role.revoke(&key, &range_end))
    }

    /// `change` returns false if the role lacks the permission that it needs.
    fn change_role(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Role) -> bool,
    ) -> Result<(), EtcdError> {
        let role = self.roles.get_mut(name).ok_or(EtcdError::RoleNotFound)?;
        let others_bytes = self.size_bytes - role.size_bytes();
        if !change(role) {
            return Err(EtcdError::PermissionNotGranted);
        }
        self.size_bytes = others_bytes + role.size_bytes();
        self.record_change(RecordKey::Role(name.into()));
        Ok(())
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
