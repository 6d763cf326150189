//! A transaction that runs in the task of its caller.

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use conclave_platform::task::spawn_on;
use conclave_twopc::{Answer, TxnId, coordinator::Input};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::oneshot::{self, error::TryRecvError},
};

use crate::{CommitError, Committed, conversation::Conversation, dispatch::Dispatcher};

/// A transaction that has [begun](crate::TransactionManager::begin). The transaction makes progress
/// only while the caller awaits [`outcome`](Self::outcome) or [`finish`](Self::finish).
///
/// Dropping this value aborts the transaction if it is still undecided. A new task then does the
/// remaining work, so the participants always get the outcome. If a call to a participant or to the
/// log panics, the panic reaches the caller.
#[must_use = "the transaction makes progress only while it is awaited"]
pub struct Ongoing {
    dispatcher: Arc<Dispatcher>,
    runtime: Handle,
    txn: TxnId,
    /// `None` if the transaction is over, or if it has its own task. The mutex is never locked. It
    /// is here only to make this type `Sync`, so that the future of `TransactionManager::commit` is
    /// `Sync` too.
    conversation: Mutex<Option<Conversation>>,
    answered: oneshot::Receiver<Answer>,
    answer: Option<Answer>,
}

impl Ongoing {
    pub(crate) fn new(
        dispatcher: Arc<Dispatcher>,
        conversation: Conversation,
        answered: oneshot::Receiver<Answer>,
    ) -> Self {
        let (runtime, txn) = (Handle::current(), conversation.txn);
        let conversation = Mutex::new(Some(conversation));
        Self { dispatcher, runtime, txn, conversation, answered, answer: None }
    }

    /// The id that the participants and the log use for the transaction.
    #[must_use]
    pub fn txn(&self) -> TxnId {
        self.txn
    }

    /// Runs the transaction until its outcome is final. At that time, some participants might not
    /// have received the outcome yet. If you drop the future, the transaction pauses until you
    /// await `outcome` or `finish` again.
    ///
    /// # Errors
    /// See [`CommitError`].
    pub async fn outcome(&mut self) -> Result<Committed, CommitError> {
        match poll_fn(|context| self.poll_answer(context)).await {
            Answer::Committed { path, votes } => Ok(Committed { txn: self.txn, path, votes }),
            Answer::Aborted(cause) => Err(CommitError::Aborted(cause)),
            Answer::Unknown => Err(CommitError::Unknown),
        }
    }

    /// Aborts the transaction if an abort is still possible. [`outcome`](Self::outcome) reports
    /// whether the transaction was aborted.
    pub fn cancel(&self) {
        self.dispatcher.step(Input::Cancel(self.txn));
    }

    /// Runs the transaction until every participant has carried out the outcome. Also returns if
    /// the manager stops, or if it gives up on a participant that does not answer.
    pub async fn finish(mut self) {
        poll_fn(|context| self.poll_conversation(context)).await;
        if self.answer.is_none() {
            let _ = self.outcome().await;
        }
    }

    /// Lets the transaction continue in its own task.
    pub(crate) fn detach(&mut self) {
        if let Some(conversation) = self.conversation.get_mut().take() {
            spawn_on(&self.runtime, conversation);
        }
    }

    fn poll_conversation(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // If a participant panics, the unwinding drops the conversation. The dispatcher then starts
        // a new conversation in a separate task.
        let Some(mut conversation) = self.conversation.get_mut().take() else {
            return Poll::Ready(());
        };
        let polled = Pin::new(&mut conversation).poll(context);
        *self.conversation.get_mut() = polled.is_pending().then_some(conversation);
        polled
    }

    fn poll_answer(&mut self, context: &mut Context<'_>) -> Poll<Answer> {
        if let Some(answer) = &self.answer {
            return Poll::Ready(answer.clone());
        }
        let answer = if self.poll_conversation(context).is_pending() {
            // Use `try_recv`, which registers no waker. When the dispatcher sends the answer, it
            // already wakes the conversation. If the channel also had a waker, this task would wake
            // itself with each answer.
            match self.answered.try_recv() {
                Err(TryRecvError::Empty) => return Poll::Pending,
                received => received.ok(),
            }
        } else {
            ready!(Pin::new(&mut self.answered).poll(context)).ok()
        };
        Poll::Ready(self.answer.insert(answer.unwrap_or(Answer::Unknown)).clone())
    }
}

impl Drop for Ongoing {
    fn drop(&mut self) {
        if self.answer.is_none() {
            self.cancel();
        }
        self.detach();
    }
}

impl fmt::Debug for Ongoing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ongoing").field("txn", &self.txn).finish_non_exhaustive()
    }
}
