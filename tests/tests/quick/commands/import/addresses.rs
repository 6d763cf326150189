//! Tests commands that are given several addresses. Only one of the addresses works.

use std::net::SocketAddr;

use super::running::{assert_equal, client};
use crate::commands::cluster::{Cluster, conclave};

#[testbed::test]
async fn a_command_skips_addresses_that_refuse_connections_or_never_answer() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    source.put("key", "value").await.unwrap();
    // The operating system accepts connections to these sockets, but no process answers.
    let silent = [(); 6].map(|()| testbed::listen(0));
    let refusing = (0..3).map(|_| SocketAddr::from(([127, 0, 0, 1], testbed::free_port())));
    let dead = refusing.chain(silent.iter().map(|socket| socket.local_addr().unwrap()));
    let dead: Vec<String> = dead.map(|address| address.to_string()).collect();
    let among_dead = |endpoint: String| format!("{},{endpoint}", dead.join(","));
    let (from_all, to_all) = (among_dead(from.endpoint(0)), among_dead(to.endpoint(0)));
    for command in [
        format!("import --follow --until-idle 1s --from {from_all} --endpoints {to_all}"),
        format!("status --endpoints {to_all}"),
        // This request changes the cluster. So the client retries it only when no server can have
        // applied it.
        format!("store domain stores.test --give-up=default --endpoints {to_all}"),
    ] {
        let shown = conclave(&command).await;
        // The silent addresses can cost two seconds, after which a command says why it waits.
        let is_wait = |line: &str| line.starts_with("conclave: waiting for the cluster at ");
        assert!(shown.code == 0 && shown.errors.lines().all(is_wait), "{command}: {shown:?}");
    }
    assert_equal(&source, &target).await;
    from.shutdown().await;
    to.shutdown().await;
}
