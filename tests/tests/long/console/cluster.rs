//! Tests the view "Cluster": nodes, moves of replicas, transactions across stores, and back-ups.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use xtask::gateway::encoded as base64;
use xtask::server::Ports;

use crate::console::access::{create_reader_of_all, create_users, log_in};
use crate::console::site::{Nodes, Site};

/// Creates a store with one replica. Returns the index of the node that has the replica.
pub(crate) fn create_single(site: &Site, name: &str) -> Result<usize> {
    site.node.call("stores/create", &json!({"name": name, "replica_count": 1}))?;
    let find = |method: &str, rows: &str, field: &str, wanted: &Value| -> Result<Value> {
        let answer = site.node.call(method, &json!({}))?;
        let mut rows = answer[rows].as_array().into_iter().flatten();
        rows.find(|row| row[field] == *wanted).cloned().with_context(|| format!("{answer}"))
    };
    let store = find("console/placement", "stores", "name", &json!(name))?;
    let node = find("nodes/list", "nodes", "id", &store["nodes"][0])?;
    let servers = site.nodes.servers();
    servers.servers().iter().position(|server| node["name"] == server.name()).context("no node")
}

/// Opens the dialog that adds a node, and fills it in. The node never starts. Returns the node's
/// peer URL, which has an unused port.
fn describe_node(site: &Site) -> Result<String> {
    let url = format!("http://127.0.0.1:{}", Ports::free(1)[0].peer);
    site.page.click("button", "Add a node")?;
    site.page.fill("dialog input", "new")?;
    site.page.fill("dialog input[type=url]", &url)?;
    Ok(url)
}

fn member_count(site: &Site) -> Result<usize> {
    let listed = site.node.call("cluster/member/list", &json!({"linearizable": true}))?;
    Ok(listed["members"].as_array().context("no members")?.len())
}

#[test]
fn a_node_is_drained_after_a_preview() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "tenant-7"}))?;
    site.open("cluster")?;
    site.page.until("pick('.picture a', 'tenant-7')")?;
    site.page.until("pick('.picture tbody').innerText.includes('★')")?;
    site.page.click("td button", "Drain… n3")?;
    site.page.until("pick('dialog tr', 'n3')?.innerText.trim().endsWith('0')")?;
    let warning = "'▲ Too few nodes remain, so the replicas of 1 store stay on draining nodes.'";
    site.page.until(&format!("pick('dialog p', {warning})"))?;
    site.page.until("pick('dialog .notice', 'The store tenant-7 would have no other node')")?;
    let nodes = site.node.call("nodes/list", &json!({}))?;
    ensure!(!nodes.to_string().contains("draining"), "drained without a confirmation");
    site.page.click("dialog button", "Drain")?;
    site.page.until("pick('td', '▲ Draining')")?;
    site.page.until(&format!("!pick('dialog') && pick('p', {warning})"))?;
    site.page.click("td button", "Use again… n3")?;
    site.page.click("dialog button", "Use again")?;
    site.page.until("!pick('dialog') && !pick('td', '▲ Draining') && !pick('td', '○ Drained')")?;
    site.check()
}

#[test]
fn a_drain_that_would_harm_a_store_waits_until_the_user_gives_the_store_up() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "shop"}))?;
    site.open("cluster")?;
    site.page.click("td button", "Drain… n3")?;
    site.page.until("pick('dialog .notice.warn', 'The store shop') && !pick('dialog input')")?;
    // The cluster only warns of this drain. Make its next answer a refusal.
    site.intercept(
        "room/check",
        "const answer = await (await send()).json(); answer.stores[0].blocks = true; return \
         Response.json(answer);",
    )?;
    site.page.click("dialog button", "Drain")?;
    site.page
        .until("pick('dialog .error', 'Nothing was changed, because this would harm shop')")?;
    let nodes = site.node.call("nodes/list", &json!({}))?;
    ensure!(!nodes.to_string().contains("draining"), "drained against the refusal");
    site.page.click("dialog label", "Give up shop")?;
    site.page.click("dialog button", "Drain")?;
    site.page.until("!pick('dialog') && pick('td', '▲ Draining')")?;
    site.check()
}

#[test]
fn a_node_is_added_after_a_preview_and_only_once() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    for store in ["a", "b", "c", "d"] {
        site.node.call("stores/create", &json!({"name": store}))?;
    }
    site.open("cluster")?;
    let url = describe_node(&site)?;
    // Four nodes would share twelve replicas, so the preview shows three replicas for the new node.
    site.page.until(
        r"pick('dialog tr', 'the new node')?.innerText.replace(/\s+/g, ' ').trim() ===
          'the new node 0 3 0'",
    )?;
    ensure!(member_count(&site)? == 3, "added without a confirmation");
    site.intercept(
        "cluster/member/add",
        "window.isRepeated ||= window.isAdded; const answer = await send(); if (!answer.ok) \
         return answer; window.isAdded = true; throw new TypeError('the connection is lost');",
    )?;
    site.page.click("dialog button", "Add")?;
    site.page.until(&format!("text('.command')?.includes('new={url}')"))?;
    ensure!(site.page.run("return !window.isRepeated")? == true && member_count(&site)? == 4);
    ensure!(site.node.call("nodes/list", &json!({}))?.get("moves_stopped").is_none());
    site.check()
}

#[test]
fn a_node_that_could_not_start_is_not_added() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.open("cluster")?;
    describe_node(&site)?;
    for (name, why) in [
        ("n2", "another member has the name \"n2\""),
        (" n3 ", "another member has the name \"n3\""),
        ("a,b", "the name of a node has no comma"),
    ] {
        site.page.fill("dialog input", name)?;
        site.page.click("dialog button", "Add")?;
        site.page.until(&format!("pick('dialog .error', '{why}')"))?;
        ensure!(member_count(&site)? == 3, "{name} was added");
    }
    site.page.fill("dialog input", "it's new")?;
    site.page.click("dialog button", "Add")?;
    site.page.until("pick('.command')")?;
    let command = site.text(".command")?;
    ensure!(command.starts_with(r"conclave --name='it'\''s new' "), "{command}");
    // Until this node starts, the cluster does not know its name.
    site.page.press("Escape")?;
    site.page.click("button", "Add a node")?;
    site.page.until("text('dialog .notice')?.includes('does not run: start it first')")?;
    site.page.until("text('dialog code').startsWith('ETCDCTL_ENDPOINTS=http://127.0.0.1:')")?;
    ensure!(site.page.run("return !pick('dialog button', 'Add')")? == true);
    site.check()
}

#[test]
fn stopped_moves_are_shown_and_can_be_resumed() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    let name = format!("n{}", create_single(&site, "single")? + 1);
    site.open("cluster")?;
    site.page.click("button", "Stop the moves")?;
    site.page.until("pick('p', '▲ The moves are stopped. 0 replicas would move.')")?;
    site.page.click("td button", &format!("Drain… {name}"))?;
    site.page.click("dialog button", "Drain")?;
    site.page.until("pick('p', '▲ The moves are stopped. 1 replica would move.')")?;
    site.page.until(&format!("pick('tbody tr', '{name}').innerText.includes('1 leaving')"))?;
    site.page.until("pick('td', '1 arriving') && pick('td', '▲ Draining')")?;
    site.page.click("button", "Resume the moves")?;
    site.page.until("pick('p', 'All replicas are in their places.') && pick('td', '○ Drained')")?;
    site.check()
}

#[test]
fn the_picture_shows_replicas_that_arrive_and_leave() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "moving"}))?;
    site.open("cluster")?;
    site.page.until("pick('.picture .leads')")?;
    // Fake a move in the server's answer. A real move of an empty store would end before the page
    // polls again.
    site.intercept(
        "console/placement",
        "const answer = await (await send()).json(); const [store] = answer.stores; const [stays, \
         arrives, leaves] = store.nodes; Object.assign(store, { nodes: [stays], leader_id: stays, \
         arriving: [arrives], leaving: [leaves] }); return Response.json(answer);",
    )?;
    site.page.until("pick('.picture .arrives', '→') && pick('.picture .leaves', '←')")?;
    let copied = site.copy(".panel:has(.picture)")?;
    ensure!(["leads", "arrives", "leaves"].iter().all(|word| copied.contains(word)), "{copied}");
    site.check()
}

#[test]
fn a_transaction_that_waits_is_shown_until_it_ends() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    // The store `everywhere` can be created only when all three nodes can get replicas. So after
    // this call, each of the next three stores is placed on a different node.
    site.node.call("stores/create", &json!({"name": "everywhere", "replica_count": 3}))?;
    let mut stores = Vec::new();
    for name in ["a", "b", "c"] {
        stores.push((name, create_single(&site, name)?));
    }
    // In a transaction over two stores, the newer store records the outcome. The test pauses the
    // node of this deciding store. So choose a deciding store whose node does not serve the page.
    let (waiting, waits_on) = stores[0];
    let is_elsewhere = |(_, node): &&(&str, usize)| ![0, waits_on].contains(node);
    let &(deciding, node) = stores.iter().find(is_elsewhere).context("three nodes are used")?;
    let put = json!([{"request_put": {"key": base64("<locked>")}}]);
    let parts = [waiting, deciding].map(|store| json!({"store": store, "success": put}));
    let txn = json!({"parts": parts});
    site.node.call("transactions/txn", &txn)?;
    create_reader_of_all(&site)?;
    create_users(&site)?;
    site.open("cluster")?;
    log_in(&site, "root", "root's")?;
    site.page.until("pick('.empty', 'None. Transactions')")?;
    // Run a transaction just before the pause, so that the coordinator is not idle. After a minute
    // without work, a coordinator must contact the deciding store before it can prepare a
    // transaction. The pause would block that contact.
    site.node.call("transactions/txn", &txn)?;
    site.nodes.servers().servers()[node].pause()?;
    // Retry in a loop. The paused node may also lead other groups, so an attempt can fail before
    // the transaction is prepared.
    site.page.run(&format!(
        "void (async () => {{ while (!window.isSeen) await fetch('/v3/transactions/txn', {{ \
         method: 'POST', body: JSON.stringify({txn}) }}); }})()"
    ))?;
    site.page.until(&format!(
        r#"pick('td[data-title="Decided by"]', '{deciding}') && pick('td', '<locked>')"#
    ))?;
    site.page.until(&format!("pick('.panel p', '▲ No answer from n{}')", node + 1))?;
    // `eve` can read only the store `default`. She sees the transaction, but not the transaction's
    // key, which is in another store.
    site.page.click("#user button", "Log out")?;
    log_in(&site, "eve", "eve's")?;
    site.page.until(r#"text('td[data-title="First key"]') === '–'"#)?;
    site.page.run("window.isSeen = true")?;
    site.nodes.servers().servers()[node].resume()?;
    site.page.until("pick('.empty', 'None. Transactions')")?;
    site.check()
}

#[test]
fn back_ups_are_shown_although_another_panel_fails() -> Result<()> {
    let backups = tempfile::tempdir()?;
    let directory = format!("--backup-dir={}", backups.path().display());
    let flags = [directory, "--backup-interval=1s".to_owned()];
    let start = || Nodes::start_with(1, &flags, None).map(Arc::new);
    let Some(site) = Site::of(start)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "tenant-7"}))?;
    site.open("now")?;
    site.page.until("pick('.headline')")?;
    site.intercept("nodes/list", "return window.isMended ? send() : refuse(13, 'broken');")?;
    site.open("cluster")?;
    site.page.until("pick('.panel .notice p', 'broken') && pick('.picture .leads')")?;
    site.page.until(r#"text('td[data-title="Last back-up"]')?.endsWith(' ago')"#)?;
    site.page.run("window.isMended = true")?;
    site.page.until("pick('td', '● Active') && !pick('.notice')")?;
    site.check()
}
