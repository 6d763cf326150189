//! Reserves the directory of a generation while the generation is in use.

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use super::OpenGroup;
use crate::StateError;

/// Reserves the number and the directory of a generation. On drop, the claim first deletes the
/// directory if `delete` is set. Then the claim releases the number. This order ensures that the
/// deletion never hits a later generation with the same number.
pub(super) struct Claim {
    pub(super) group: Arc<OpenGroup>,
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) delete: AtomicBool,
}

impl Claim {
    /// Claims the generation with this number.
    ///
    /// # Errors
    /// [`StateError::InUse`] if a generation with this number is still in use.
    pub(super) fn new(group: &Arc<OpenGroup>, number: u64) -> Result<Self, StateError> {
        if !group.generations.lock().insert(number) {
            return Err(StateError::InUse(number));
        }
        let path = group.directory.generation(group.id, number);
        Ok(Self { group: group.clone(), number, path, delete: AtomicBool::new(false) })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.delete.load(Ordering::SeqCst)
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            // The engine deletes the directory when it opens the group again.
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "a replaced state generation could not be deleted"
            );
        }
        self.group.generations.lock().remove(&self.number);
    }
}
