//! Tests `conclave get`, `put`, `del` and `watch`. The tests of the manual also compare their
//! output with that of `etcdctl`.

use testbed::until;

use crate::commands::cluster::start;
use crate::commands::init::{Made, fails, works};

#[testbed::test]
async fn an_administrator_and_a_tenant_see_the_same_keys_through_crashes() {
    let (made, mut nodes) = Made::finished().await;
    let (admin, tenant) = (made.flags("admin") + "--store shop", made.flags("stores/shop"));
    let watch = start(&format!("watch a/ --prefix --rev=1 {admin}"));
    for (at, name) in ["n1", "n2", "root"].into_iter().enumerate() {
        nodes[at].kill();
        assert_eq!(works(&format!("{tenant} put a/{at} -- -{at}")).await, "OK\n");
        nodes[at] = made.start(name);
        until("the event", async || watch.output().contains(&format!("a/{at}"))).await;
    }
    fails(&format!("{admin} del a b"), 2, "add --range").await;
    fails(&format!("{admin} del a --prefix false"), 2, "only one of").await;
    fails(&(made.flags("admin") + "watch a --store=shoq"), 1, "shoq").await;
    for (line, expected) in [
        ("get a/ --prefix --limit=2", "a/0\n-0\na/1\n-1\n"),
        ("del a/1 --from-key -w json", "{\"deleted\":2,\"header\":{\"revision\":5}}\n"),
        ("get a b --count-only", "1\n"),
        ("get a/2 --rev=4 --print-value-only", "-2\n"),
    ] {
        assert_eq!(works(&format!("{admin} {line}")).await, expected, "{line}");
    }
    assert_eq!(works(&(made.flags("admin") + "get a/ --prefix --store=default")).await, "");
    let all = "PUT\na/0\n-0\nPUT\na/1\n-1\nPUT\na/2\n-2\nDELETE\na/1\n\nDELETE\na/2\n\n";
    until("each event once", async || watch.output() == all).await;

    works(&format!("store delete shop {}", made.flags("admin"))).await;
    until("the end of the watch", async || watch.has_ended()).await;
    assert_eq!(watch.wait().await, Some(1));
}
