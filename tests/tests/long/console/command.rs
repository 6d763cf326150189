//! Tests `conclave console`, on a cluster from `conclave init`.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use xtask::browser::{self, Browser};
use xtask::server::{Ports, Process};
use xtask::{command, skipped, workspace};

/// A shell in `dir` that finds the program `conclave` there.
fn shell(dir: &Path, script: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("PATH=$PWD:$PATH; {script}")]).current_dir(dir);
    shell
}

#[test]
fn the_page_has_the_permissions_of_the_shell_and_other_pages_have_none() -> Result<()> {
    if browser::program().is_none() {
        skipped::record("the console was not tested, because chromedriver is not installed");
        return Ok(());
    }
    let (dir, Ports { client, peer }) = (tempfile::tempdir()?, Ports::free(1)[0]);
    std::os::unix::fs::symlink(
        workspace::tested_node()?.canonicalize()?,
        dir.path().join("conclave"),
    )?;
    let run = |script: &str| command::output(&mut shell(dir.path(), script));
    run(&format!("conclave init n1=127.0.0.1:{client}:{peer}"))?;
    let mut start = shell(dir.path(), "exec cluster/nodes/n1/start");
    let _node = Process::spawn(start.stderr(Stdio::null()))?;
    run(
        "conclave init finish --store=shop; . cluster/stores/shop/etcdctl.env; conclave put k old",
    )?;
    let console = |folder| {
        let script = format!(". cluster/{folder}/etcdctl.env; exec conclave console");
        browser::console(&mut shell(dir.path(), &script))
    };
    let (mut of_admin, link) = console("admin")?;
    let (origin, _) = link.split_once("/console/").context("no link")?;
    let browser = Browser::start()?;
    let page = browser.page()?;
    page.open(&format!("{origin}/console/"))?;
    page.until("pick('.notice p', 'Open the link that')")?;

    page.open(&link)?;
    page.until("pick('td a', 'shop') && text('#user') === 'root' && location.hash === '#/fleet'")?;
    page.click("#views a", "Cluster")?;
    page.until("pick('button', 'Add a node') && pick('.picture a', 'shop') && !pick('.notice')")?;
    page.open(&format!("{origin}/console/#/keys?store=shop&key=k&edit=1"))?;
    page.fill("textarea", "new")?;
    page.click("button", "Review the change")?;
    page.click("dialog button", "Write")?;
    page.until("!pick('dialog') && text('pre.value') === 'new'")?;
    let mistakes = page.mistakes();
    ensure!(mistakes.is_empty(), "{mistakes:#?}");

    run("conclave init viewer ann")?;
    let (_of_viewer, link) = console("viewers/ann")?;
    page.open(&link)?;
    page.until("pick('td a', 'shop') && text('#user') === 'ann'")?;
    page.click("#views a", "Cluster")?;
    page.until("pick('.picture a', 'shop') && !pick('button', 'Add a node') && !pick('.notice')")?;
    page.run("location.hash = '#/keys?store=shop&key=k'")?;
    page.until("pick('.notice', 'Your user may not do this') && !pick('pre.value')")?;

    let (_of_tenant, link) = console("stores/shop")?;
    let (other, _) = link.split_once("/console/").context("no link")?;
    page.open(&link)?;
    page.until("pick('td a', 'shop') && !pick('td a', 'default')")?;
    page.open(&format!("{other}/console/#/keys?key=k"))?;
    page.until("pick('.notice', 'Your user may not do this') && !pick('dialog')")?;

    // This page has another origin, and no policy that would stop its request in the browser.
    page.open(&format!("{other}/console/missing"))?;
    page.run(&format!(
        "await fetch('{origin}/v3/kv/txn', {{ method: 'POST', mode: 'no-cors', body: \
         JSON.stringify({{ success: [{{ request_put: {{ key: btoa('k') }} }}] }}) }})"
    ))?;
    let stored = run(". cluster/admin/etcdctl.env; conclave get k; conclave get k --store=shop")?;
    ensure!(stored.trim() == "k\nnew", "{stored}");
    command::interrupt(&of_admin.0)?;
    ensure!(of_admin.0.wait()?.success());
    Ok(())
}
