//! Tests that a view says when its source has failed, and works again when the source is back.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::console::access::{create_users, log_in};
use crate::console::cluster::create_single;
use crate::console::site::Site;

/// True if the page calls the value of the open key current.
const IS_CURRENT: &str = "text('.history')?.includes('current')";

#[test]
fn a_store_whose_replicas_are_all_down_shows_the_finding_of_the_command() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    // After this call, all nodes can get replicas. One of the next two stores is then not on the
    // node of the page.
    site.node.call("stores/create", &json!({"name": "everywhere", "replica_count": 3}))?;
    let (store, node) = match create_single(&site, "a")? {
        0 => ("b", create_single(&site, "b")?),
        node => ("a", node),
    };
    ensure!(node != 0, "both stores are on the node of the page");
    site.node.store(store).put("key", "value")?;
    site.nodes.servers().servers_mut()[node].kill()?;
    for view in ["held?", "keys?key=key&"] {
        site.open(&format!("{view}store={store}"))?;
        site.page.until("pick('main .notice a', 'See why')")?;
    }
    site.page.click(".notice a", "See why")?;
    site.page.until("pick('.report .badge', '✕ Critical') && pick('td', 'silent')")?;
    let shown = site.shell(&format!("\"$CONCLAVE\" store show {store} --json"))?.output()?;
    let shown = String::from_utf8(shown.stdout)?;
    let cause = site.text(".report .notice strong")?;
    ensure!(shown.contains(&json!(cause).to_string()), "{cause}\n{shown}");
    site.nodes.servers().servers_mut()[node].restart()?;
    site.page.until("pick('td a', 'key') && !pick('.report .badge', '✕ Critical')")?;
    site.check()
}

#[test]
fn no_view_keeps_a_verdict_after_the_node_of_the_page_has_ended() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.put("key", "value")?;
    for (view, verdict) in [
        ("fleet", "pick('h1', 'All is well') || pick('td', '✓ well')"),
        ("now", "pick('h1', 'All is well') || pick('td', 'up to date') || pick('.plot')"),
        ("busy", "pick('.notice', 'No finding')"),
        ("held?tab=locks", "pick('.empty', 'Nobody holds a lock')"),
        ("cluster", "pick('p', 'All replicas') || pick('td', '● Active') || pick('.empty', 'No')"),
        ("keys?key=key", IS_CURRENT),
    ] {
        site.open(view)?;
        site.page.until(verdict)?;
        site.nodes.servers().servers_mut()[0].kill()?;
        let says_why = "text('main .notice.bad')?.includes('cannot be reached')";
        site.page.until(&format!("{says_why} && !({verdict})"))?;
        site.nodes.servers().servers_mut()[0].restart()?;
        site.page.until(&format!("({verdict}) && !pick('.notice.bad') && !pick('#connection')"))?;
    }
    site.check()
}

#[test]
fn the_page_works_again_after_a_cancelled_login() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.put("app/key", "old")?;
    create_users(&site)?;
    site.open("keys?key=app/key")?;
    site.page.click("dialog button", "Cancel")?;
    // One login ends the failures of all parts.
    site.page.until("pick('.list .notice', 'This store needs a login')")?;
    site.page.click(".pane .notice button", "Log in")?;
    log_in(&site, "root", "root's")?;
    let works = |value: &str| {
        let is_whole = format!("pick('.row a', 'key') && {IS_CURRENT} && !pick('.notice')");
        site.page.until(&format!("text('pre.value') === '{value}' && {is_whole}"))
    };
    works("old")?;

    // A new password ends the login while the key is open.
    let root = site.node.login("root", "root's")?;
    root.call("auth/user/changepw", &json!({"name": "root", "password": "other"}))?;
    site.page.click("dialog button", "Cancel")?;
    site.node.login("root", "other")?.put("app/key", "new")?;
    site.page.until(&format!(
        "pick('.list .notice') && pick('.pane .notice') && !pick('dialog') && !{IS_CURRENT}"
    ))?;
    site.page.click(".list .notice button", "Log in")?;
    log_in(&site, "root", "other")?;
    works("new")?;
    site.check()
}

#[test]
fn the_page_works_again_after_its_store_is_undeleted() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    let shop = json!({"name": "shop"});
    site.node.call("stores/create", &shop)?;
    site.node.store("shop").put("key", "old")?;
    let key_works = format!("text('pre.value') === 'old' && pick('.row a') && {IS_CURRENT}");
    let key_fails = format!("pick('.pane .notice') && !pick('.row a') && !{IS_CURRENT}");
    for (view, works, fails) in [
        ("busy?", "pick('td', 'leader')", "!pick('td')"),
        ("held?", "pick('.empty', 'This store has no leases')", "!pick('.empty')"),
        ("keys?key=key&", &key_works, &key_fails),
    ] {
        site.open(&format!("{view}store=shop"))?;
        site.page.until(works)?;
        site.node.call("stores/delete", &shop)?;
        site.page.until(&format!("pick('.notice h2') && {fails}"))?;
        site.node.call("stores/undelete", &shop)?;
        site.page.until(&format!("{works} && !pick('.notice h2')"))?;
    }

    // The new store has the same revision for the key, but another value.
    site.node.call("stores/delete", &shop)?;
    site.page.until(&key_fails)?;
    site.intercept("kv/range", "return window.isReady ? send() : refuse(5, 'not yet');")?;
    site.node.call("stores/create", &shop)?;
    site.node.store("shop").put("key", "new")?;
    site.page.run("window.isReady = true")?;
    site.page.until(&format!("text('pre.value') === 'new' && {IS_CURRENT}"))?;
    site.node.store("shop").put("key", "newer")?;
    site.page.until(&format!("pick('.notice', '▲ This key has changed') && !{IS_CURRENT}"))?;
    site.check()
}
