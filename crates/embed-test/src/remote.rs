//! Brings the requests of a remote client to the nodes, and loses some of the answers.

use std::{fmt, rc::Rc, time::Duration};

use conclave_embed::{Node, State};
use tokio::time::timeout;

use crate::{group::Group, story};

/// The way from a [remote client](crate::Simulation::remote_clients) to the nodes.
pub struct Remote<S: State> {
    group: Rc<Group<S>>,
    call: u64,
}

impl<S: State> Remote<S> {
    pub(crate) fn new(group: Rc<Group<S>>, call: u64) -> Self {
        Self { group, call }
    }

    /// Runs `handler` in the process of a random node, and returns its result. Each request chooses
    /// its node anew, and takes some time, so a loop needs no pause.
    ///
    /// `None` means that the client has got no answer: no node runs, the node has stopped, or the
    /// connection has broken. The handler may have done nothing, a part, or all of its work. After
    /// a broken connection, it continues. It also continues if you drop this future.
    pub async fn request<T: Send + 'static>(
        &self,
        handler: impl AsyncFnOnce(Node<S>) -> T + Send + 'static,
    ) -> Option<T> {
        let group = &self.group;
        group.pause(1..30).await;
        let member = group.any_running()?;
        let what = format!("a request of call {} on {}", self.call, member.name);
        story::call(&format!("{what} begins"));
        let name = what.clone();
        let running = member.run(async move |node| story::named(&name, handler(node)).await)?;
        group.handlers.borrow_mut().push(running.abort_handle());
        let within = |milliseconds| Duration::from_millis(group.draw(milliseconds));
        let ended = match group.draw(0..16) {
            // The connection breaks while the handler runs, or while the answer travels.
            0 => {
                let _ = timeout(within(0..30), running).await;
                None
            }
            // A proxy gives up. Not every request has this limit, because a handler may be slow.
            1..8 => timeout(within(2_000..5_000), running).await.ok(),
            _ => Some(running.await),
        };
        let (answer, outcome) = match ended {
            Some(Ok(Some(answer))) => (Some(answer), "is answered"),
            Some(_) => (None, "ends with its node"),
            None => (None, "loses its connection"),
        };
        story::call(&format!("{what} {outcome}"));
        answer
    }
}

impl<S: State> fmt::Debug for Remote<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remote").field("call", &self.call).finish_non_exhaustive()
    }
}
