//! Methods of `StateMachine` for the tests that do not need them.

/// The methods of a state machine that neither sends nor receives snapshots. With `or checkpoints`,
/// the machine also writes no checkpoints.
macro_rules! no_snapshots {
    () => {
        fn snapshot(&self) -> Option<Box<dyn conclave_storage::SnapshotSource>> {
            None
        }

        fn receive(&self, id: u64) -> Result<Box<dyn conclave_storage::SnapshotSink>, StateError> {
            Err(StateError::NoGeneration(id))
        }

        fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
            Err(StateError::NoGeneration(meta.generation))
        }
    };
    (or checkpoints) => {
        no_snapshots!();

        fn pending_bytes(&self) -> usize {
            0
        }

        fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
            None
        }

        fn checkpointed(&mut self) {}
    };
}
