//! Tests `conclave console`, on a cluster from `conclave init`.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use xtask::browser::{self, Browser};
use xtask::server::{Ports, Process};
use xtask::{command, skipped, workspace};

use crate::console::site::copied;

/// A shell in `dir` that finds the program `conclave` there.
fn shell(dir: &Path, script: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("PATH=$PWD:$PATH; {script}")]).current_dir(dir);
    shell
}

/// A node with TLS and the store `shop`, whose key `k` has the value `old`. The administrator, the
/// tenant and the viewer `ann` log in with certificates.
struct Secured {
    node: Process,
    dir: TempDir,
}

impl Secured {
    /// Returns `None` if the test must be skipped.
    fn start() -> Result<Option<Self>> {
        if browser::program().is_none() {
            skipped::record("the console was not tested, because chromedriver is not installed");
            return Ok(None);
        }
        let dir = tempfile::tempdir()?;
        let Ports { client, peer } = Ports::free(1)[0];
        let program = workspace::tested_node()?.canonicalize()?;
        std::os::unix::fs::symlink(program, dir.path().join("conclave"))?;
        let init = format!("conclave init n1=127.0.0.1:{client}:{peer}");
        command::output(&mut shell(dir.path(), &init))?;
        let mut start = shell(dir.path(), "exec cluster/nodes/n1/start");
        let this = Self { node: Process::spawn(start.stderr(Stdio::null()))?, dir };
        this.run("conclave init finish --store=shop; conclave init viewer ann")?;
        this.run(". cluster/stores/shop/etcdctl.env; conclave put k old")?;
        Ok(Some(this))
    }

    fn run(&self, script: &str) -> Result<String> {
        command::output(&mut shell(self.dir.path(), script))
    }

    /// Starts `conclave console` with the credentials in this folder. Also returns the link.
    fn console(&self, folder: &str) -> Result<(Process, String)> {
        let script = format!(". cluster/{folder}/etcdctl.env; exec conclave console");
        browser::console(&mut shell(self.dir.path(), &script))
    }
}

#[test]
fn a_certificate_logs_in_over_tls_and_a_copied_command_reaches_the_cluster() -> Result<()> {
    let Some(mut cluster) = Secured::start()? else { return Ok(()) };
    cluster.run(". cluster/stores/shop/etcdctl.env; conclave put secret/key value")?;
    // This shell has no variables, so the copied command must bring all that it needs.
    let script = ". cluster/admin/etcdctl.env; exec env -i ./conclave console \
                  --endpoints=$ETCDCTL_ENDPOINTS --cacert=$ETCDCTL_CACERT --cert=$ETCDCTL_CERT \
                  --key=$ETCDCTL_KEY";
    let (_of_admin, link) = browser::console(&mut shell(cluster.dir.path(), script))?;
    let browser = Browser::start()?;
    let page = browser.page()?;
    page.open(&link)?;
    page.click("td a", "shop")?;
    page.until("text('#user') === 'root' && pick('td a', 'secret/key')")?;
    page.run(
        "const { call } = await import('./parts/request.js'); const key = btoa('secret/key'); \
         const success = [{ request_put: { key } }]; setInterval(() => call('kv/txn', { success }, \
         { store: 'shop' }).catch(() => {}), 40);",
    )?;
    page.until("pick('.notice code', 'conclave get secret/key')")?;
    let command = copied(&page, ".notice", "Copy the command")?;
    ensure!(command.contains(" --endpoints=https://127.0.0.1:"), "{command}");
    ensure!(cluster.run(&command)?.starts_with("secret/key"), "{command}");

    let (_of_viewer, link) = cluster.console("viewers/ann")?;
    let of_viewer = browser.page()?;
    of_viewer.open(&link)?;
    of_viewer.click("td a", "shop")?;
    of_viewer.until("text('#user') === 'ann' && pick('strong', 'A client rewrites one key')")?;
    of_viewer.until("text('.notice code').includes(' --endpoints=https://127.0.0.1:')")?;
    of_viewer.until("!document.body.innerText.includes('secret') && !pick('dialog')")?;

    // The command still serves the page when the cluster is gone.
    of_viewer.click("#views a", "Now")?;
    of_viewer.until("pick('.headline p', '1 member answers')")?;
    cluster.node.0.kill()?;
    of_viewer.until("text('h1') === 'The state is unknown' && pick('.notice h2', 'No answer')")?;
    let mistakes = [page.mistakes(), of_viewer.mistakes()].concat();
    ensure!(mistakes.is_empty(), "{mistakes:#?}");
    Ok(())
}

#[test]
fn the_page_has_the_permissions_of_the_shell_and_other_pages_have_none() -> Result<()> {
    let Some(cluster) = Secured::start()? else { return Ok(()) };
    let (mut of_admin, link) = cluster.console("admin")?;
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

    let (_of_viewer, link) = cluster.console("viewers/ann")?;
    page.open(&link)?;
    page.until("pick('td a', 'shop') && text('#user') === 'ann'")?;
    page.click("#views a", "Cluster")?;
    page.until("pick('.picture a', 'shop') && !pick('button', 'Add a node') && !pick('.notice')")?;
    page.run("location.hash = '#/keys?store=shop&key=k'")?;
    page.until("pick('.notice', 'Your user may not do this') && !pick('pre.value')")?;

    let (_of_tenant, link) = cluster.console("stores/shop")?;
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
    let stored =
        cluster.run(". cluster/admin/etcdctl.env; conclave get k; conclave get k --store=shop")?;
    ensure!(stored.trim() == "k\nnew", "{stored}");
    command::interrupt(&of_admin.0)?;
    ensure!(of_admin.0.wait()?.success());
    Ok(())
}
