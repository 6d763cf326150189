//! The output, the signals and the end of a process.

use std::io::{self, Write as _};

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::current;

/// Where a process prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Standard output.
    Standard,
    /// Standard error.
    Errors,
}

impl Output {
    /// Writes a text, and flushes it.
    pub fn print(self, text: &str) -> io::Result<()> {
        match (current(), self) {
            (Some(platform), _) => platform.print(self, text),
            (None, Self::Errors) => io::stderr().write_all(text.as_bytes())?,
            (None, Self::Standard) => {
                let mut out = io::stdout().lock();
                out.write_all(text.as_bytes())?;
                out.flush()?;
            }
        }
        Ok(())
    }
}

/// Ends the process at once, without destructors.
pub async fn exit(code: u8) -> ! {
    match current() {
        None => std::process::exit(code.into()),
        Some(platform) => platform.exit(code),
    }
    match std::future::pending::<std::convert::Infallible>().await {}
}

/// Receives SIGTERM and SIGINT. Once a process has created this value, they no longer end it.
#[cfg(unix)]
#[derive(Debug)]
pub enum Signals {
    /// SIGTERM and SIGINT of the operating system.
    System(Signal, Signal),
    /// The signals of a platform.
    Platform(tokio::sync::watch::Receiver<()>),
}

#[cfg(unix)]
impl Signals {
    /// Installs the handlers. Needs a runtime.
    pub fn new() -> io::Result<Self> {
        Ok(match current() {
            None => {
                Self::System(signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
            }
            Some(platform) => Self::Platform(platform.signals()),
        })
    }

    /// Waits for a signal, and returns its name.
    pub async fn next(&mut self) -> &'static str {
        match self {
            Self::System(terminate, interrupt) => tokio::select! {
                _ = terminate.recv() => "SIGTERM",
                _ = interrupt.recv() => "SIGINT",
            },
            Self::Platform(signals) => {
                let _ = signals.changed().await;
                "SIGTERM"
            }
        }
    }
}

/// Whether standard output is a terminal.
pub fn has_terminal() -> bool {
    crate::is_system() && io::IsTerminal::is_terminal(&io::stdout())
}
