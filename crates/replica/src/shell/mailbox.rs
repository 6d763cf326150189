//! A bounded queue to a thread or a task. The receiver takes all items together, so one wake-up
//! serves everything that has arrived.

use std::{pin::Pin, time::Duration};

use conclave_platform::thread::Condvar;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    time::{Instant, Sleep, sleep},
};

/// A queue with many senders and one receiver. If the receiver is a thread, it waits on a
/// [`Condvar`]. If it is a task, it waits on a [`Notify`].
#[derive(Debug)]
pub(crate) struct Mailbox<T, B = Condvar> {
    state: Mutex<State<T>>,
    bell: B,
    items_max: usize,
}

/// Wakes the receiver.
pub(crate) trait Bell: Default {
    fn ring(&self);
}

impl Bell for Condvar {
    fn ring(&self) {
        self.notify_one();
    }
}

impl Bell for Notify {
    fn ring(&self) {
        self.notify_one();
    }
}

#[derive(Debug)]
struct State<T> {
    items: Vec<T>,
    closed: bool,
    waiting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    Full,
    Closed,
}

impl<T, B: Bell> Mailbox<T, B> {
    pub(crate) fn new(items_max: usize) -> Self {
        let state = State { items: Vec::new(), closed: false, waiting: false };
        Self { state: Mutex::new(state), bell: B::default(), items_max }
    }

    /// Adds an item. Returns an error if the queue is full or closed.
    pub(crate) fn offer(&self, item: T) -> Result<(), Refused> {
        self.put(item, self.items_max)
    }

    /// Adds an item even if the queue is full. Use this only for items that must not be lost. The
    /// queue stays bounded, because each such item belongs to a request, and the number of requests
    /// is limited.
    pub(crate) fn push(&self, item: T) {
        // If the mailbox is closed, there is no receiver that needs the item.
        self.push_if_open(item);
    }

    /// Like [`push`](Self::push), but returns false if the mailbox is closed.
    pub(crate) fn push_if_open(&self, item: T) -> bool {
        self.put(item, usize::MAX).is_ok()
    }

    /// Adds several items in order, like [`push`](Self::push), but locks the queue and wakes the
    /// receiver only once.
    pub(crate) fn push_all(&self, items: &mut Vec<T>) {
        self.push_all_ringing_if(items, || true);
    }

    /// Like [`push_all`](Self::push_all), but wakes the receiver only if `urgent` returns true or
    /// the queue is full. In all other cases, the receiver finds the items when it next checks the
    /// queue. `urgent` is called after the items were added.
    pub(crate) fn push_all_ringing_if(&self, items: &mut Vec<T>, urgent: impl FnOnce() -> bool) {
        if items.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        if state.closed {
            drop(state);
            items.clear();
            return;
        }
        if state.items.is_empty() {
            std::mem::swap(&mut state.items, items)
        } else {
            state.items.append(items)
        }
        // A full queue must wake the receiver now, because `offer` refuses further items without
        // waking the receiver.
        if state.items.len() >= self.items_max || urgent() {
            self.wake(state);
        }
    }

    fn put(&self, item: T, items_max: usize) -> Result<(), Refused> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(Refused::Closed);
        }
        if state.items.len() >= items_max {
            return Err(Refused::Full);
        }
        state.items.push(item);
        self.wake(state);
        Ok(())
    }

    fn wake(&self, mut state: MutexGuard<'_, State<T>>) {
        let wake = std::mem::take(&mut state.waiting);
        drop(state);
        if wake {
            self.bell.ring();
        }
    }

    /// Drops all queued items. Call this after the receiver has stopped. Dropping an item closes
    /// its answer channel, so its caller stops waiting.
    pub(crate) fn clear(&self) {
        self.state.lock().items.clear();
    }

    /// Refuses further items and wakes the receiver.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.bell.ring();
    }
}

impl<T> Mailbox<T, Condvar> {
    /// Waits for items and moves them to `into`. `wait` limits the waiting time, and `into` must be
    /// empty. Returns `false` if the mailbox is closed and empty.
    pub(crate) fn take(&self, wait: Option<Duration>, into: &mut Vec<T>) -> bool {
        debug_assert!(into.is_empty(), "the buffer for the items must be empty");
        let mut state = self.state.lock();
        if state.items.is_empty() && !state.closed {
            state.waiting = true;
            match wait {
                Some(wait) => {
                    self.bell.wait_for(&mut state, wait);
                }
                None => {
                    while state.items.is_empty() && !state.closed {
                        state.waiting = true;
                        self.bell.wait(&mut state);
                    }
                }
            }
            state.waiting = false;
        }
        std::mem::swap(&mut state.items, into);
        !(into.is_empty() && state.closed)
    }
}

/// A timer that wakes a task at the requested time or earlier. Resetting the timer can cost a
/// system call and an additional cycle of the runtime. So the timer is reset only if it would fire
/// too late or has already fired.
#[derive(Debug)]
pub(crate) struct Alarm(Pin<Box<Sleep>>);

impl Alarm {
    /// Creates a timer. Must be called inside a runtime.
    pub(crate) fn new() -> Self {
        Self(Box::pin(sleep(Duration::ZERO)))
    }

    /// Ensures that the timer fires no later than `wait` from now.
    fn within(&mut self, wait: Duration) -> Pin<&mut Sleep> {
        let at = Instant::now() + wait;
        if self.0.is_elapsed() || at < self.0.deadline() {
            self.0.as_mut().reset(at);
        }
        self.0.as_mut()
    }
}

impl<T> Mailbox<T, Notify> {
    /// The async version of the blocking `take` above. It can return early without items. Only one
    /// task may call it.
    pub(crate) async fn take(
        &self,
        alarm: &mut Alarm,
        wait: Option<Duration>,
        into: &mut Vec<T>,
    ) -> bool {
        debug_assert!(into.is_empty(), "the buffer for the items must be empty");
        let idle = {
            let mut state = self.state.lock();
            state.waiting = state.items.is_empty() && !state.closed;
            state.waiting
        };
        // A notification can arrive after `idle` is computed, but before the wait begins. `Notify`
        // stores the notification, so the wait ends immediately.
        match wait {
            // Yield even if items are waiting, so that a constant stream of items cannot starve
            // other tasks. Items that arrive meanwhile are taken too.
            _ if !idle => tokio::task::yield_now().await,
            Some(wait) => tokio::select! {
                biased;
                () = self.bell.notified() => {}
                () = alarm.within(wait) => {}
            },
            None => self.bell.notified().await,
        }
        let mut state = self.state.lock();
        state.waiting = false;
        std::mem::swap(&mut state.items, into);
        !(into.is_empty() && state.closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_mailbox_refuses_offers_but_accepts_pushes() {
        let mailbox = Mailbox::<_, Condvar>::new(1);
        assert_eq!(mailbox.offer(1), Ok(()));
        assert_eq!(mailbox.offer(2), Err(Refused::Full));
        mailbox.push(3);
        let mut taken = Vec::new();
        assert!(mailbox.take(None, &mut taken));
        assert_eq!(taken, [1, 3]);
    }

    #[test]
    fn several_items_are_added_in_order_and_none_after_the_close() {
        let mailbox = Mailbox::<_, Condvar>::new(1);
        mailbox.push_all(&mut vec![1, 2]);
        mailbox.push_all(&mut vec![3, 4]);
        mailbox.push_all(&mut Vec::new());
        let mut taken = Vec::new();
        assert!(mailbox.take(None, &mut taken));
        assert_eq!(std::mem::take(&mut taken), [1, 2, 3, 4]);
        mailbox.close();
        let mut late = vec![5];
        mailbox.push_all(&mut late);
        assert!(late.is_empty() && !mailbox.take(None, &mut taken));
    }

    #[test]
    fn a_closed_mailbox_returns_its_items_and_then_ends() {
        let mailbox = Mailbox::<_, Condvar>::new(8);
        mailbox.push(1);
        mailbox.close();
        assert_eq!(mailbox.offer(2), Err(Refused::Closed));
        let mut taken = Vec::new();
        assert!(mailbox.take(None, &mut taken));
        taken.clear();
        assert!(!mailbox.take(None, &mut taken));
    }

    #[tokio::test]
    async fn items_that_are_not_urgent_wake_the_receiver_only_if_the_mailbox_is_full() {
        let mailbox = Mailbox::<_, Notify>::new(3);
        let (alarm, mut taken) = (&mut Alarm::new(), Vec::new());
        for (pushed, urgent, rings) in
            [(1, false, false), (1, true, true), (2, false, false), (3, false, true)]
        {
            {
                let mut taking = std::pin::pin!(mailbox.take(alarm, None, &mut taken));
                assert!(futures::poll!(&mut taking).is_pending());
                mailbox.push_all_ringing_if(&mut vec![7; pushed], || urgent);
                assert_eq!(futures::poll!(&mut taking).is_ready(), rings, "{pushed} {urgent}");
            }
            mailbox.clear();
            taken.clear();
        }
    }

    #[tokio::test]
    async fn an_alarm_fires_in_time_and_not_too_often() {
        let mailbox = Mailbox::<u32, Notify>::new(8);
        let (alarm, mut taken) = (&mut Alarm::new(), Vec::new());
        for _ in 0..2 {
            // This call sets the timer to one hour from now. The later calls must set the timer to
            // an earlier time.
            let mut late =
                std::pin::pin!(mailbox.take(alarm, Some(Duration::from_secs(3600)), &mut taken));
            assert!(futures::poll!(&mut late).is_pending());
        }
        let (begun, span) = (Instant::now(), Duration::from_millis(20));
        let mut turns = 0;
        while let Some(left) = span.checked_sub(begun.elapsed()) {
            mailbox.take(alarm, Some(left), &mut taken).await;
            turns += 1;
        }
        assert!(turns <= 3, "{turns} turns");
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_wakes_for_an_item_a_timeout_and_the_close() {
        let mailbox = std::sync::Arc::new(Mailbox::<u32, Notify>::new(8));
        let sender = std::sync::Arc::clone(&mailbox);
        let mut taken = Vec::new();
        let sending = tokio::spawn(async move {
            sleep(Duration::from_millis(5)).await;
            sender.push(1);
        });
        let alarm = &mut Alarm::new();
        assert!(mailbox.take(alarm, None, &mut taken).await);
        assert_eq!(std::mem::take(&mut taken), [1]);
        sending.await.unwrap();
        assert!(mailbox.take(alarm, Some(Duration::from_millis(1)), &mut taken).await);
        assert!(taken.is_empty());
        mailbox.push(2);
        mailbox.close();
        assert!(mailbox.take(alarm, None, &mut taken).await);
        taken.clear();
        assert!(!mailbox.take(alarm, None, &mut taken).await);
    }
}
