//! Reads the parts of a snapshot: for a store that [follows](crate::following) and needs a second
//! copy of its source, and for a store that gets old keys but keeps its users.

use std::io::{Read, Seek};

use conclave_api::mvccpb::KeyValue;
use conclave_bolt::Database;
use prost::Message as _;

use super::{
    import::{self, ImportError},
    schema::{ChangeKey, KEY},
};
use crate::{auth::EtcdAuth, following::Users, reader::Reader};

impl From<EtcdAuth> for Users {
    fn from(EtcdAuth { enabled, revision, users, roles }: EtcdAuth) -> Self {
        Self { enabled, revision, users, roles }
    }
}

impl From<Users> for EtcdAuth {
    fn from(Users { enabled, revision, users, roles }: Users) -> Self {
        Self { enabled, revision, users, roles }
    }
}

impl Reader {
    /// All users and roles, with the hashes of the passwords. Does not load an idle store.
    #[doc(hidden)]
    #[must_use]
    pub fn all_users(&self) -> Users {
        self.shared.state.peek().auth.to_etcd().into()
    }
}

/// Reads the users and roles of a database.
///
/// # Errors
/// See [`ImportError`].
pub fn read_users<R: Read + Seek>(database: &mut Database<R>) -> Result<Users, ImportError> {
    Ok(import::users(database)?.into())
}

/// Reads the changes of a database, in the order of their revisions. A deletion has the version 0.
///
/// # Errors
/// See [`ImportError`].
pub fn read_changes<R: Read + Seek>(
    database: &mut Database<R>,
) -> Result<impl Iterator<Item = Result<KeyValue, ImportError>>, ImportError> {
    let bucket = database.buckets()?.into_iter().find(|bucket| bucket.name == KEY.as_bytes());
    let mut entries = database.entries(&bucket.ok_or(ImportError::NotEtcd(KEY))?)?;
    let mut next = move || -> Result<_, ImportError> {
        while let Some((key, value)) = entries.next()? {
            let (Some((mod_revision, _, is_deletion)), Ok(change)) =
                (ChangeKey::decode(key), KeyValue::decode(value))
            else {
                let key = key.escape_ascii().to_string();
                return Err(ImportError::Damaged { bucket: KEY, key, why: "it is malformed" });
            };
            // `etcdutl snapshot restore --bump-revision` writes an entry without a key.
            if !change.key.is_empty() {
                let version = if is_deletion { 0 } else { change.version };
                return Ok(Some(KeyValue { mod_revision, version, ..change }));
            }
        }
        Ok(None)
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}
