//! Lets `etcdctl` reach the host names of stores without DNS. `etcdctl` sends the name to the proxy
//! in `HTTPS_PROXY`, and this proxy connects to the same port on the loopback interface.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;

use anyhow::{Context, Result};

/// Starts the proxy, and returns its URL. The proxy ends with the process.
pub(crate) fn start() -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://{}", listener.local_addr()?);
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            thread::spawn(move || connect(&client));
        }
    });
    Ok(url)
}

fn connect(mut client: &TcpStream) -> Result<()> {
    // The client sends nothing after the head until it has the answer.
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: String = lines.take_while(|line| !line.is_empty()).collect();
    let target = head.split(' ').nth(1).and_then(|target| target.split_once(".stores.example:"));
    let port: u16 = target.context("not the name of a store")?.1.parse()?;
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    thread::scope(|scope| {
        for (mut from, mut to) in [(client, &server), (&server, client)] {
            scope.spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Both);
            });
        }
    });
    Ok(())
}
