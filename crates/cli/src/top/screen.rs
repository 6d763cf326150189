//! Shows the view in a terminal, and waits for key presses.

#![allow(clippy::disallowed_methods, reason = "a simulated command has no terminal")]

use std::io::{self, Write as _};

use super::view::{Style, View};

/// Switches to the terminal's alternate screen, hides the cursor and turns off line wrapping.
const OPEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Returns to the normal screen, with a cursor and line wrapping.
const CLOSE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// The assumed size of a terminal that does not report its size.
const DEFAULT_SIZE: (usize, usize) = (80, 24);

/// The terminal of the command. Dropping this value restores the terminal.
pub(super) struct Screen {
    #[cfg(unix)]
    keys: keys::Keys,
    has_colour: bool,
}

/// Whether the user wants colours, see <https://no-color.org>.
fn wants_colour() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::env::var_os("TERM").is_none_or(|terminal| terminal != "dumb")
}

impl Screen {
    /// # Errors
    /// Fails if the terminal cannot be used.
    pub(super) fn open() -> io::Result<Self> {
        let screen = Self {
            #[cfg(unix)]
            keys: keys::Keys::open()?,
            has_colour: wants_colour(),
        };
        write(OPEN)?;
        Ok(screen)
    }

    pub(super) fn show(&self, view: &View) -> io::Result<()> {
        let (columns, lines) = size();
        // The last line stays free for the help.
        let style = Style { columns, lines: lines.saturating_sub(1), has_colour: self.has_colour };
        // Overwrite the old text line by line. If the command cleared the screen first, the view
        // would flicker.
        let text = view.text(style).replace('\n', "\x1b[K\n");
        write(&format!("\x1b[H{text}\x1b[J\x1b[{lines};1Hq: quit"))
    }

    /// Waits until the user ends the command.
    pub(super) async fn ended(&mut self) {
        #[cfg(unix)]
        self.keys.ended().await;
        // On systems other than Unix, Ctrl-C ends the process.
        #[cfg(not(unix))]
        std::future::pending::<()>().await;
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors, because the terminal may be closed.
        let _ = write(CLOSE);
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// The number of columns and lines.
fn size() -> (usize, usize) {
    #[cfg(unix)]
    if let Ok(size) = rustix::termios::tcgetwinsize(io::stdout())
        && size.ws_col > 0
        && size.ws_row > 0
    {
        return (size.ws_col.into(), size.ws_row.into());
    }
    DEFAULT_SIZE
}

#[cfg(unix)]
mod keys {
    use std::io::{self, IsTerminal as _, Read as _};
    use std::thread;

    use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
    use tokio::signal::unix::{Signal, SignalKind, signal};
    use tokio::sync::mpsc::{Receiver, Sender, channel};

    /// The keys that end the command: `q`, `Q`, Ctrl-C and Ctrl-D.
    const QUIT: [u8; 4] = [b'q', b'Q', 3, 4];

    /// The keyboard. Dropping this value restores the settings of the terminal.
    pub(super) struct Keys {
        /// The settings that the terminal had before the command started. `None` if the input is
        /// not a terminal.
        before: Option<Termios>,
        pressed: Receiver<()>,
        signals: [Signal; 3],
        /// Keeps the channel `pressed` open if the input is not a terminal, because a closed
        /// channel would end the command. Without a terminal, no thread reads keys, and only a
        /// signal ends the command.
        _press: Option<Sender<()>>,
    }

    impl Keys {
        pub(super) fn open() -> io::Result<Self> {
            let signals = [
                signal(SignalKind::terminate())?,
                signal(SignalKind::hangup())?,
                signal(SignalKind::interrupt())?,
            ];
            let (press, pressed) = channel(1);
            if io::stdin().is_terminal() {
                let before = tcgetattr(io::stdin())?;
                let mut raw = before.clone();
                // Use raw mode: no line buffering, no echo, and Ctrl-C arrives as a key instead of
                // a signal. The command can then restore the terminal before it ends.
                raw.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
                tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
                // This thread ends with the process.
                thread::Builder::new().name("keys".to_owned()).spawn(move || {
                    let mut keys = io::stdin().lock().bytes();
                    while let Some(Ok(key)) = keys.next() {
                        if QUIT.contains(&key) {
                            break;
                        }
                    }
                    // An error means that the command has already ended.
                    let _ = press.blocking_send(());
                })?;
                return Ok(Self { before: Some(before), pressed, signals, _press: None });
            }
            Ok(Self { before: None, pressed, signals, _press: Some(press) })
        }

        pub(super) async fn ended(&mut self) {
            let [terminate, hangup, interrupt] = &mut self.signals;
            tokio::select! {
                _ = self.pressed.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
                _ = interrupt.recv() => {}
            }
        }
    }

    impl Drop for Keys {
        fn drop(&mut self) {
            if let Some(before) = &self.before {
                // Ignore errors, because the terminal may be closed.
                let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
            }
        }
    }
}
