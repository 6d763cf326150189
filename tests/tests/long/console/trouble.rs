//! Tests the console while nodes do not answer, or while the cluster has no leader.

use anyhow::{Result, ensure};
use serde_json::json;
use xtask::gateway::encoded as base64;

use crate::console::site::{Site, checks};

#[test]
fn a_write_survives_a_restart_of_the_node_and_happens_once() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.put("key", "old")?;
    site.open("keys?key=key&edit=1")?;
    site.page.fill("textarea", "new")?;
    site.page.click("button", "Review the change")?;
    site.page.until("pick('dialog button', 'Write')")?;
    site.nodes.servers().servers_mut()[0].kill()?;
    site.page.click("dialog button", "Write")?;
    site.page.until("pick('#connection')?.textContent.includes('cannot be reached')")?;
    ensure!(site.text("dialog .error")?.contains("The page tries again until you cancel."));
    site.nodes.servers().servers_mut()[0].restart()?;
    site.page.until("!pick('dialog') && text('pre.value') === 'new' && !pick('#connection')")?;
    let stored = site.node.call("kv/range", &json!({"key": base64("key")}))?;
    ensure!(stored["kvs"][0]["version"] == "2", "{stored}");
    Ok(())
}

#[test]
fn the_page_tells_the_truth_while_answers_and_nodes_get_lost() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.check_all(checks![
        a_write_whose_answer_is_lost_happens_once,
        a_failure_after_a_lost_answer_does_not_claim_that_nothing_was_changed,
        a_node_that_has_ended_is_shown_as_down,
        the_survivor_is_not_blamed_for_a_lost_quorum,
        the_page_explains_a_missing_leader_and_recovers,
    ])
}

fn a_write_whose_answer_is_lost_happens_once(site: &Site) -> Result<()> {
    site.node.put("lost/answer", "old")?;
    site.open("keys?key=lost/answer&edit=1")?;
    site.page.fill("textarea", "new")?;
    site.page.run(
        "const send = window.fetch; let isLost = false; window.fetch = async (url, request) => { \
         const answer = await send(url, request); if (isLost || !url.endsWith('kv/txn')) return \
         answer; isLost = true; throw new TypeError('the connection is lost'); }",
    )?;
    site.page.click("button", "Review the change")?;
    site.page.click("dialog button", "Write")?;
    // The page retries the write. The retry succeeds because it has the same request id as the
    // first attempt. Without the id, the retry would see that the key has changed, and report a
    // conflict.
    site.page.until("!pick('dialog') && text('pre.value') === 'new'")?;
    let stored = site.node.call("kv/range", &json!({"key": base64("lost/answer")}))?;
    ensure!(stored["kvs"][0]["version"] == "2", "{stored}");
    Ok(())
}

/// Ends the node n3.
fn a_node_that_has_ended_is_shown_as_down(site: &Site) -> Result<()> {
    site.node.put("key", "value")?;
    site.node.call("stores/create", &json!({"name": "shop"}))?;
    site.nodes.servers().servers_mut()[2].kill()?;
    site.open("cluster")?;
    site.page.until(&format!("{} === '✕ Down' && {} === '● Active'", state("n3"), state("n2")))?;
    site.page.until("pick('p', '▲ No answer from n3.') && pick('.picture .down', '✕')")
}

/// An expression for the state of a node in the view "Cluster".
fn state(node: &str) -> String {
    format!("pick('tbody tr', '{node}')?.cells[1].innerText")
}

/// Also ends the node n2.
fn the_survivor_is_not_blamed_for_a_lost_quorum(site: &Site) -> Result<()> {
    site.nodes.servers().servers_mut()[1].kill()?;
    site.open("now")?;
    // After some seconds without a quorum, the survivor judges its own replicas unfit.
    site.page
        .until("(await (await fetch('/metrics')).text()).includes('conclave_unfit_replicas{')")?;
    let status = site.shell("\"$CONCLAVE\" status")?.output()?;
    ensure!(!status.status.success());
    let mut advice = vec![String::from_utf8(status.stdout)?];
    for view in ["fleet", "now"] {
        site.open(view)?;
        site.page.until("pick('.problems li')")?;
        site.page.run("pick('button', 'Show all')?.click()")?;
        advice.push(site.text(".problems")?);
    }
    for text in advice {
        ensure!(text.contains("Start at least 1 of these members"), "{text}");
        ensure!(!text.contains("sick") && !text.contains("replace"), "{text}");
    }
    // The list of nodes needs a leader, but the page still says which nodes are down.
    site.open("cluster")?;
    site.page.until(&format!("{} === '✕ Down' && {} === '● Active'", state("n2"), state("n1")))
}

/// Starts the nodes n2 and n3 again.
fn the_page_explains_a_missing_leader_and_recovers(site: &Site) -> Result<()> {
    site.open("now")?;
    site.page.until(
        "pick('.problems .badge', '✕ Critical') && text('.headline')?.includes('no leader')",
    )?;
    ensure!(site.text(".problems")?.contains("Start at least 1 of these members"));
    // The console still shows the data of its own node, with a warning that the data can be old.
    site.open("keys?key=key")?;
    site.page.until("text('#connection')?.endsWith('What you see can be old.')")?;
    site.page.until("text('pre.value') === 'value' && pick('.row a', 'key')")?;
    for node in [1, 2] {
        site.nodes.servers().servers_mut()[node].restart()?;
    }
    site.page.until("text('pre.value') === 'value' && !pick('#connection')")
}

fn a_failure_after_a_lost_answer_does_not_claim_that_nothing_was_changed(
    site: &Site,
) -> Result<()> {
    for (key, first_attempt, state) in [
        ("unknown/applied", "while (!(await send()).ok);", "The key has your value now."),
        ("unknown/dropped", "", "So far, the key has not changed."),
    ] {
        site.node.put(key, "old")?;
        site.open(&format!("keys?key={key}&edit=1"))?;
        site.page.until(&format!("text('h2.key') === '{key}' && pick('textarea')"))?;
        site.page.fill("textarea", "new")?;
        site.intercept(
            "kv/txn",
            &format!(
                "if (count > 1) return refuse(8, 'too many requests'); {first_attempt} throw new \
                 TypeError('the connection is lost');"
            ),
        )?;
        site.page.click("button", "Review the change")?;
        site.page.click("dialog button", "Write")?;
        site.page.until("text('dialog [role=alert]')")?;
        let told = site.text("dialog [role=alert]")?;
        ensure!(told.starts_with("It is unknown whether"), "{told}");
        site.page.until(&format!("text('dialog [role=alert]').endsWith('{state}')"))?;
        site.page.press("Escape")?;
        site.page.until("!pick('dialog')")?;
        if !first_attempt.is_empty() {
            site.page.until("text('pre.value') === 'new'")?;
        }
    }
    Ok(())
}

#[test]
fn the_tests_notice_exceptions_missing_files_and_forbidden_scripts() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.open("now")?;
    for mistake in [
        "setTimeout(() => { throw new Error('thrown'); })",
        "await fetch('/console/missing.js')",
        "document.body.setAttribute('onclick', '1'); document.body.click()",
    ] {
        site.check()?;
        site.page.run(&format!("try {{ {mistake} }} catch {{}} await fetch('/version')"))?;
        ensure!(site.check().is_err(), "not noticed: {mistake}");
    }
    Ok(())
}
