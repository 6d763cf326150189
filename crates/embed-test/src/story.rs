//! Records what happens in the one seed of this process, and reports its first panic.

use std::{
    cell::RefCell,
    collections::VecDeque,
    env,
    future::poll_fn,
    panic::{self, AssertUnwindSafe, PanicHookInfo},
    path::Path,
    pin::pin,
};

use parking_lot::Mutex;

/// A report has all faults, but only this many lines about calls.
const CALL_LINES_MAX: usize = 20;
/// A longer text is cut, because the result of a call can be a whole state.
const LINE_CHARS_MAX: usize = 200;

/// Each line has its number in the whole story.
struct Story {
    events: Vec<(u64, String)>,
    calls: VecDeque<(u64, String)>,
    lines: u64,
    is_reported: bool,
}

static STORY: Mutex<Story> =
    Mutex::new(Story { events: Vec::new(), calls: VecDeque::new(), lines: 0, is_reported: false });

thread_local!(static RUNNING: RefCell<Option<String>> = const { RefCell::new(None) });

impl Story {
    fn next_line(&mut self, text: &str) -> (u64, String) {
        let line = format!("{:9.3} {}\n", testbed::elapsed().as_secs_f64(), cut(text));
        if env::var_os("CONCLAVE_LOG").is_some() {
            eprint!("{line}");
        }
        self.lines += 1;
        (self.lines, line)
    }
}

pub(crate) fn cut(text: &str) -> String {
    match text.char_indices().nth(LINE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Records a fault, a repair, or a change of the leader or of the members.
pub(crate) fn event(text: &str) {
    let mut story = STORY.lock();
    let line = story.next_line(text);
    story.events.push(line);
}

/// Records a step of a call.
pub(crate) fn call(text: &str) {
    let mut story = STORY.lock();
    let line = story.next_line(&format!("  {text}"));
    story.calls.push_back(line);
    if story.calls.len() > CALL_LINES_MAX {
        story.calls.pop_front();
    }
}

/// Runs code of the user. If the code panics, the report names it as `what`.
pub(crate) fn running<T>(what: &str, code: impl FnOnce() -> T) -> T {
    RUNNING.set(Some(what.to_owned()));
    let result = code();
    RUNNING.set(None);
    result
}

/// Runs a future of the user. If the future panics, the report names it as `what`.
pub(crate) async fn named<T>(what: &str, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|context| running(what, || future.as_mut().poll(context))).await
}

/// Runs code of the user that may panic without failing the seed. `None` after a panic.
pub(crate) fn tolerating<T>(code: impl FnOnce() -> T) -> Option<T> {
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let result = panic::catch_unwind(AssertUnwindSafe(code));
    panic::set_hook(hook);
    result.ok()
}

/// The reason and the story. `None` after the first panic, because the others follow from it.
pub(crate) fn report_of_first(panic: &PanicHookInfo<'_>) -> Option<String> {
    let mut story = STORY.lock();
    if std::mem::replace(&mut story.is_reported, true) {
        return None;
    }
    let message = panic.payload_as_str().unwrap_or("(no message)");
    let own_folder = Path::new(file!()).parent();
    let reason = match panic.location() {
        Some(place) if Path::new(place.file()).parent() != own_folder => {
            let what = RUNNING.take().unwrap_or_else(|| "a node".to_owned());
            format!("{what} has panicked at {place}:\n{message}")
        }
        _ => message.to_owned(),
    };
    let mut lines: Vec<_> = story.events.iter().chain(&story.calls).collect();
    lines.sort();
    let lines: String = lines.into_iter().map(|(_, line)| line.as_str()).collect();
    Some(format!("{reason}\n\nwhat happened, with the last calls, in virtual seconds:\n{lines}"))
}
