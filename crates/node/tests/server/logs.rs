//! Records the log lines of all tests in this process.

use std::io::{self, Write};
use std::sync::{Mutex, Once};

use tracing::Level;
use tracing_subscriber::{filter::Targets, prelude::*};

use crate::backend::eventually;

static LINES: Mutex<String> = Mutex::new(String::new());

struct Keeper;

impl Write for Keeper {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LINES.lock().unwrap().push_str(&String::from_utf8_lossy(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts to record the log lines. Further calls have no effect.
pub(crate) fn keep() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(|| Keeper);
        let levels = Targets::new().with_default(Level::INFO).with_target("conclave", Level::DEBUG);
        tracing_subscriber::registry().with(lines.with_filter(levels)).init();
    });
}

/// Whether there is a line that contains all of these texts.
pub(crate) fn has(texts: &[&str]) -> bool {
    let lines = LINES.lock().unwrap();
    lines.lines().any(|line| texts.iter().all(|text| line.contains(text)))
}

/// Waits for a line that contains all of these texts.
pub(crate) async fn wait_for(texts: &[&str]) {
    eventually(async || has(texts)).await;
}
