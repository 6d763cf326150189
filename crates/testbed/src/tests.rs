//! Tests the testbed, and the platform's functions on it.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use conclave_platform::{
    clock,
    net::TcpStream,
    task::spawn,
    thread::{self, Condvar},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{sleep, timeout},
};

use crate::{Process, cut, elapsed, heal, listen, now, run_test, set_clock_error};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn threads_sleep_and_wake_each_other_in_virtual_time() {
    run_test(async || {
        let shared = Arc::new((Mutex::new(0), Condvar::default()));
        let other = Arc::clone(&shared);
        let work = move || {
            thread::run_on_many(3, &|| {
                thread::sleep(600 * SECOND);
                *other.0.lock() += 1;
            });
            other.1.notify_one();
        };
        thread::spawn("work", work).unwrap();
        let mut count = shared.0.lock();
        shared.1.wait_for(&mut count, SECOND);
        assert_eq!(*count, 0);
        shared.1.wait(&mut count);
        assert_eq!((*count, elapsed().as_secs()), (3, 600));
    });
}

#[test]
fn tasks_inherit_the_clock_of_their_process_and_end_with_it() {
    run_test(async || {
        set_clock_error("a", -60);
        let (process, held) = (Process::new("a"), Arc::new(()));
        let copy = Arc::clone(&held);
        let behind = process.run(async || {
            thread::spawn("idle", move || drop((copy, thread::sleep(900 * SECOND)))).unwrap();
            spawn(async { now().duration_since(clock::wall()).unwrap() }).await.unwrap()
        });
        assert_eq!(behind.await.unwrap(), 60 * SECOND);
        sleep(SECOND).await;
        process.kill();
        assert_eq!((process.wait().await, Arc::strong_count(&held)), (None, 1));
    });
}

#[test]
fn a_short_cut_delays_a_connection_and_a_long_cut_breaks_it() {
    run_test(async || {
        let refused = TcpStream::connect("localhost:80").await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        let listener = Process::new("a").run(async || listen(80)).await.unwrap();
        let mut client = TcpStream::connect("localhost:80").await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        cut("test", "a");
        client.write_u8(7).await.unwrap();
        assert!(timeout(5 * SECOND, server.read_u8()).await.is_err());
        heal();
        assert_eq!(server.read_u8().await.unwrap(), 7);
        cut("test", "a");
        client.write_u8(8).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap_err().kind(), ErrorKind::TimedOut);
    });
}

#[test]
#[should_panic = "a task has panicked"]
fn a_panic_that_nobody_awaits_fails_the_run() {
    run_test(async || {
        spawn(async { panic!("in the background") });
        sleep(SECOND).await;
    });
}
