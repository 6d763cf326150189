//! Records why a node can no longer apply commands.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, OnceLock},
};

use crate::Failure;

/// The first reason wins. Clones share the reason.
#[derive(Clone, Debug, Default)]
pub(crate) struct Verdict(Arc<OnceLock<String>>);

impl Verdict {
    pub(crate) fn reason(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    pub(crate) fn record(&self, why: String) {
        tracing::error!("{why}");
        let _ = self.0.set(why);
    }

    /// Records the reason, and stops the node. Only the thread that applies commands can call this
    /// method.
    pub(crate) fn fail(&self, why: String) -> ! {
        self.record(why.clone());
        panic!("{why}");
    }

    /// Runs code of the program. If it panics, records the message, and lets the panic continue.
    /// `place` describes the work, such as "the command in slot 7".
    pub(crate) fn guard<T>(&self, place: impl FnOnce() -> String, work: impl FnOnce() -> T) -> T {
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            if self.reason().is_none() {
                self.record(format!(
                    "the state machine panicked at {}{}; correct the program, and start it again",
                    place(),
                    message_of(&*panic)
                ));
            }
            resume_unwind(panic)
        })
    }

    pub(crate) fn failure(&self) -> Failure {
        Failure::Machine(self.reason().unwrap_or("the state machine has panicked").to_owned())
    }
}

/// The message of a panic, with a colon before it. Empty if the panic has no message.
fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.map(|text| format!(": {text}")).unwrap_or_default()
}
