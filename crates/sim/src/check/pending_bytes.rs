//! Checks that a node stops applying entries if too much unsaved data accumulates in memory while a
//! checkpoint runs. Without this limit, the node's memory would grow while clients write faster
//! than the disk can store the data.

use super::Violation;

/// Limit for the unsaved data in memory while a checkpoint runs. To get the limit in bytes,
/// multiply this factor by the number of unsaved bytes that triggers a checkpoint. A node at the
/// limit must not apply entries.
const LIMIT: usize = 4;

/// Checks a node that applies entries while a checkpoint is running. `pending` is the number of
/// bytes that exist only in the node's memory. `due` is the number of such bytes that triggers a
/// checkpoint.
///
/// # Errors
/// If the node should have waited for the checkpoint.
pub fn check_pending_bytes(node: u64, pending: usize, due: usize) -> Result<(), Violation> {
    if pending < LIMIT * due {
        return Ok(());
    }
    let what = format!(
        "node {node} applies entries while {pending} bytes wait for the running checkpoint, which \
         is due at {due}"
    );
    Err(Violation::new("pending bytes", what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_on_entries_that_do_not_wait_for_the_checkpoint() {
        assert!(check_pending_bytes(1, 3_999, 1_000).is_ok());
        assert!(check_pending_bytes(1, 4_000, 1_000).is_err());
    }
}
