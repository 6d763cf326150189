//! Looks into the log of the testbed.

pub(crate) use testbed::has_logged as has;

/// Waits for a line that contains all of these texts.
pub(crate) async fn wait_for(texts: &[&str]) {
    testbed::until(&texts.join(", "), async || has(texts)).await;
}
