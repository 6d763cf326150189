//! Runs blocking code as a future, on a stack of its own.

use std::{
    cell::RefCell,
    marker::PhantomData,
    mem::ManuallyDrop,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
    thread::{self, ThreadId},
    time::Duration,
};

use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};

use crate::world::random;

/// Only the used pages take memory.
const STACK_BYTES: usize = 8 << 20;

/// The means to suspend a coroutine, and the waker that resumes it.
type Running = (*const Yielder<Waker, ()>, Waker);

thread_local!(static RUNNING: RefCell<Option<Running>> = const { RefCell::new(None) });

/// A simulated thread. Dropping it unwinds its stack.
pub(crate) struct Thread<'a> {
    coroutine: ManuallyDrop<Coroutine<Waker, (), ()>>,
    home: ThreadId,
    borrows: PhantomData<&'a ()>,
}

// SAFETY: `poll` and `drop` are the only uses of the coroutine, and both check the thread first.
unsafe impl Send for Thread<'_> {}

impl<'a> Thread<'a> {
    pub(crate) fn new(work: Box<dyn FnOnce() + Send + 'a>) -> Self {
        let stack = DefaultStack::new(STACK_BYTES).expect("there is memory for a stack");
        let body = |yielder: &Yielder<_, _>, waker| {
            RUNNING.set(Some((yielder, waker)));
            wait_for_core();
            work();
        };
        // SAFETY: `borrows` keeps the coroutine from running after the borrows of `work` have
        // ended.
        let coroutine = ManuallyDrop::new(unsafe { Coroutine::with_stack_unchecked(stack, body) });
        Self { coroutine, home: thread::current().id(), borrows: PhantomData }
    }

    /// Hides the calling coroutine until the result is dropped, because coroutines can nest.
    fn switch(&self) -> impl Drop + use<> {
        struct Outer(Option<Running>);
        impl Drop for Outer {
            fn drop(&mut self) {
                RUNNING.set(self.0.take());
            }
        }
        assert_eq!(thread::current().id(), self.home, "a coroutine stays on its thread");
        Outer(RUNNING.take())
    }
}

impl Future for Thread<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let _outer = self.switch();
        match self.coroutine.resume(cx.waker().clone()) {
            CoroutineResult::Yield(()) => Poll::Pending,
            CoroutineResult::Return(()) => Poll::Ready(()),
        }
    }
}

impl Drop for Thread<'_> {
    fn drop(&mut self) {
        let _outer = self.switch();
        // SAFETY: nothing uses the field afterwards.
        unsafe { ManuallyDrop::drop(&mut self.coroutine) }
    }
}

/// Suspends the calling coroutine until the future is complete.
pub(crate) fn block_on(future: Pin<&mut dyn Future<Output = ()>>) {
    suspend_for(future);
    wait_for_core();
}

/// A real thread does not always run at once. The delay lets other work overtake this thread.
fn wait_for_core() {
    if random(|draw| draw.u8(..8)) == 0 {
        suspend_for(pin!(tokio::time::sleep(Duration::from_millis(1))));
    }
}

fn suspend_for(mut future: Pin<&mut dyn Future<Output = ()>>) {
    let running = || RUNNING.with_borrow(Clone::clone).expect("only a thread may block, no task");
    while future.as_mut().poll(&mut Context::from_waker(&running().1)).is_pending() {
        let yielder = running().0;
        // SAFETY: `RUNNING` holds the yielder of the coroutine that executes this code. `Thread`
        // removes it whenever the coroutine stops.
        let waker = unsafe { &*yielder }.suspend(());
        RUNNING.set(Some((yielder, waker)));
    }
}
