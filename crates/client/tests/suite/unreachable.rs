//! A wait with a time limit names the connection if no server answers.

use std::time::Duration;

use conclave_client::{
    Client, Error, LockError, Mutex, RwLock, Semaphore, Watch, WatchError, lock_all_within,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket},
    time::timeout,
};

const LIMIT: Duration = Duration::from_millis(50);

async fn errors(client: &Client) -> Vec<Error> {
    let locks = [
        Mutex::new(client, "a").lock_within(LIMIT).await.map(drop),
        RwLock::new(client, "a").read_within(LIMIT).await.map(drop),
        Semaphore::new(client, "a", 2).acquire_within(LIMIT).await.map(drop),
        lock_all_within(&[Mutex::new(client, "a")], LIMIT).await.map(drop),
    ];
    let mut errors = Vec::from(locks.map(|outcome| match outcome {
        Err(LockError::Request(error)) => error,
        other => panic!("{other:?}"),
    }));
    match client.with_timeout(LIMIT).watch(Watch::new("a")).established().await {
        Err(WatchError::Refused(error)) => errors.push(error),
        other => panic!("{other:?}"),
    }
    errors
}

#[tokio::test]
async fn the_error_names_a_closed_port_and_a_silent_server() {
    for (listens, why) in [(false, "refused"), (true, "no answer")] {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let endpoint = socket.local_addr().unwrap().to_string();
        let _listener = if listens { Some(socket.listen(16).unwrap()) } else { None };
        let client = Client::connect([endpoint.clone()]).unwrap();
        let is_named = |error: &Error| {
            let text = error.to_string();
            assert!(error.is_transient() && text.contains(&endpoint), "{text}");
            assert!(!text.contains("TLS"), "{text}");
            text.contains(why)
        };
        // On a busy machine, the limit can pass before the system refuses the connection.
        let named = async { while !errors(&client).await.iter().all(is_named) {} };
        timeout(Duration::from_secs(60), named).await.unwrap();
    }
}

#[tokio::test]
async fn the_error_suggests_tls_if_the_server_breaks_each_connection() {
    // A server with TLS closes a plain connection, with or without an alert.
    for alert in [&[][..], &[0x15, 3, 3, 0, 2, 2, 0x32]] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::connect([listener.local_addr().unwrap().to_string()]).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read_u8().await;
                let _ = stream.write_all(alert).await;
            }
        });
        // On a busy machine, the limit can pass before the server closes the connection. So each
        // kind of call must give the hint once, but not all of them in the same round.
        let mut has_hint = [false; 6];
        let hinted = async {
            while has_hint.contains(&false) {
                let mut errors = errors(&client).await;
                errors.push(client.with_timeout(LIMIT).get("a").await.unwrap_err());
                for (error, has_hint) in errors.iter().zip(&mut has_hint) {
                    let text = error.reason();
                    let is_late = text.contains("no answer") || text.contains("within");
                    assert!(is_late || text.contains("https://"), "{text}");
                    *has_hint |= text.contains("https://");
                }
            }
        };
        timeout(Duration::from_secs(60), hinted).await.unwrap();
    }
}
