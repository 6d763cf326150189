//! `conclave snapshot`: saves, describes and restores snapshots in etcd's format.

mod export;
mod restore;
mod save;
mod status;

pub(super) use export::COMMAND as EXPORT;
pub(super) use restore::COMMAND as RESTORE;
pub(super) use save::COMMAND as SAVE;
pub(super) use status::COMMAND as STATUS;
