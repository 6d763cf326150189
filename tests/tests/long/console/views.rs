//! Tests the views of the whole cluster: Now, Busy and Locks.

use anyhow::{Result, ensure};
use serde_json::json;
use xtask::gateway::{Gateway, encoded as base64};

use crate::console::cluster::create_single;
use crate::console::site::{PHONE, Site, checks, copied};

#[test]
fn the_views_show_the_cluster() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.check_all(checks![
        now_shows_each_member_and_its_load,
        busy_names_prefixes_clients_and_stores,
        the_owners_of_leases_locks_and_watches_are_visible,
        the_client_of_a_lease_is_known_on_every_member,
        a_table_can_be_copied_as_text,
        every_view_fits_on_a_phone,
        busy_shows_the_load_of_a_named_store,
        each_command_that_connects_has_the_endpoints,
    ])
}

fn now_shows_each_member_and_its_load(site: &Site) -> Result<()> {
    site.open("now")?;
    site.page.until("document.querySelectorAll('tbody tr').length === 3")?;
    site.page.until("document.querySelector('tbody').innerText.split('★ Leader').length === 2")?;
    site.page.until("pick('.headline p', '3 members answer.')")?;
    // The charts have data, and also describe this data in text.
    site.page.until("document.querySelector('.chart path').getAttribute('d')?.includes('L')")?;
    site.page.until("pick('.plot', 'Requests per second, now: reads ')")?;
    site.page.run("pick('.plot').focus()")?;
    site.page.press("ArrowLeft")?;
    site.page.until("text('.times span:last-child').endsWith('s ago')")?;
    site.page.click("nav a", "n2")?;
    site.page.until("location.hash.includes('member=') && pick('a[aria-current]', 'n2')")
}

fn busy_names_prefixes_clients_and_stores(site: &Site) -> Result<()> {
    site.open("busy")?;
    let asked = "for (let i = 0; i < 20; i += 1) await fetch('/v3/kv/range', { method: 'POST', \
                 body: JSON.stringify({ key: btoa('busy/<i>/' + i) }) });";
    site.page.until("pick('h1')")?;
    site.page.run(asked)?;
    site.page.until("pick('td a', 'busy/<i>/') || pick('td a', 'busy/')")?;
    site.page.until("pick('td', '127.0.0.1') && pick('td a', 'default')")?;
    site.page.click("td a", "busy/")?;
    site.page.until("pick('.keys') && pick('input[type=search]').value.startsWith('busy/')")
}

fn the_owners_of_leases_locks_and_watches_are_visible(site: &Site) -> Result<()> {
    let mut leases = Vec::new();
    for _ in 0..2 {
        let granted = site.node.call("lease/grant", &json!({"TTL": "600"}))?;
        leases.push(granted["ID"].clone());
    }
    let name = base64("held/<lock>");
    site.node.call("lock/lock", &json!({"name": name, "lease": leases[0]}))?;
    site.open("held?tab=locks")?;
    site.page.until("pick('h1')")?;
    // The next two calls do not finish, so do not wait for them. One call waits for a lock, and the
    // other call opens a watch.
    let waits = json!({"name": name, "lease": leases[1]});
    let watches = json!({"create_request": {"key": base64("held/"), "range_end": base64("held0")}});
    site.page.run(&format!(
        "const ask = (method, body) => void fetch(`/v3/${{method}}`, {{ method: 'POST', body: \
         JSON.stringify(body) }}); ask('lock/lock', {waits}); ask('watch', {watches});"
    ))?;
    site.page.until("pick('td', 'held/<lock>') && pick('td li', '127.0.0.1:')")?;
    site.page.until(r#"pick('td[data-title="Held by"]', '127.0.0.1:')"#)?;
    site.page.click(".tabs a", "Watches")?;
    site.page.until("pick('td a', 'held/') && pick('td', '127.0.0.1:')")?;
    site.page.until(r#"/^\d+ (s|min)$/.test(text('td[data-title="Open for"]'))"#)?;
    site.page.click(".tabs a", "Leases")?;
    site.page.click("td a", "held/<lock>/")?;
    // The page of the lock's key links to the lease. The page of the lease lists the keys that are
    // deleted when the lease ends.
    site.page.click("dd a", "")?;
    site.page.until("pick('h2', 'Lease ') && pick('td a', 'held/<lock>/')")?;
    site.page.until(r#"pick('td[data-title="Last used by"]', '127.0.0.1:')"#)?;
    site.page.until(r#"/^\d+ (s|min)$/.test(text('td[data-title="Exists for"]'))"#)
}

fn the_client_of_a_lease_is_known_on_every_member(site: &Site) -> Result<()> {
    let other = Gateway::new(site.nodes.servers().servers()[2].ports().client);
    let lease = other.call("lease/grant", &json!({"TTL": "600"}))?["ID"].clone();
    site.open(&format!("held?lease={}", lease.as_str().unwrap_or_default()))?;
    site.page.until(r#"pick('td[data-title="Last used by"]', '127.0.0.1:')"#)
}

fn a_table_can_be_copied_as_text(site: &Site) -> Result<()> {
    site.open("now")?;
    // Browsers offer no clipboard to pages without TLS. So the page must also be able to copy with
    // the old function `execCommand`.
    site.page.until("text('tbody')?.includes('n3')")?;
    site.page.run(
        "Object.defineProperty(navigator, 'clipboard', { value: undefined }); \
         document.addEventListener('copy', () => { window.copied = document.activeElement.value; \
         })",
    )?;
    site.page.click("button", "Copy as text")?;
    site.page.until("window.copied?.startsWith('Member\\tRole\\tBehind\\t')")?;
    site.page
        .until("window.copied.split('\\n').length === 4 && window.copied.includes('\\nn2\\t')")?;
    Ok(())
}

fn every_view_fits_on_a_phone(site: &Site) -> Result<()> {
    site.node.put("phone/key", "long ".repeat(100))?;
    site.page.resize(PHONE.0, PHONE.1, true)?;
    for view in
        ["fleet", "now", "keys?prefix=phone/", "keys?key=phone/key", "busy", "held", "cluster"]
    {
        site.open(view)?;
        site.page.until("document.querySelector('main :is(.panel, .row, pre)')")?;
        site.page.until("document.querySelector('main').scrollWidth <= innerWidth")?;
        site.page.until(
            "[...document.querySelectorAll('#views a')].every((a) => a.checkVisibility())",
        )?;
    }
    site.open("keys?prefix=phone/")?;
    site.page.click(".row a", "key")?;
    site.page.until("pick('pre.value') && !pick('.row a')")?;
    site.page.click("a", "‹ All keys")?;
    site.page.until("pick('.row a', 'key') && !pick('pre.value')")
}

fn busy_shows_the_load_of_a_named_store(site: &Site) -> Result<()> {
    let holder = create_single(site, "loaded")?;
    let store = Gateway::new(site.nodes.servers().ports()[holder].client).store("loaded");
    for number in 0..50 {
        store.put(format!("orders/{number}"), "")?;
    }
    let row = "pick('td a', 'loaded')?.closest('tr')";
    let only_writes = format!("{row}?.cells[1].innerText === '0' && {row}.cells[2].innerText > 0");
    site.open("busy?store=loaded")?;
    site.page.until(&format!("{only_writes} && !pick('td a', 'default')"))?;
    site.page
        .until("pick('.notice', 'No finding') && pick('td', 'leader') && pick('td', 'put')")?;
    site.page.run(
        "window.controller = setInterval(() => fetch('/v3/kv/put', { method: 'POST', headers: \
         { 'conclave-store': 'loaded' }, body: JSON.stringify({ key: btoa('<b>hot') }) }), 40);",
    )?;
    site.page.until(r#"text('.notice strong')?.includes('rewrites the key "<b>hot"')"#)?;
    site.page.until(r#"pick('.notice code', "conclave get '<b>hot' --store=loaded")"#)?;
    let command = copied(&site.page, ".notice", "Copy the command")?;
    ensure!(command.contains(" --endpoints=http://127.0.0.1:"), "{command}");
    site.page.until(r#"pick('td[data-title="Key"] a', '<b>hot')"#)?;
    site.page.run("clearInterval(window.controller);")?;
    site.open("busy")?;
    site.page.until(&format!("{only_writes} && pick('td a', 'default')"))?;
    // This read comes last, because the store must have only writes before.
    let script =
        format!("unset ETCDCTL_ENDPOINTS; \"$CONCLAVE\" {}", &command["conclave ".len()..]);
    let output = site.shell(&script)?.output()?;
    ensure!(output.stdout.starts_with(b"<b>hot"), "{command}: {output:?}");
    Ok(())
}

fn each_command_that_connects_has_the_endpoints(site: &Site) -> Result<()> {
    let url = site.nodes.servers().servers()[0].endpoint();
    let remedy = "`conclave node list`, `conclave init renew`, `etcdctl member list` or `--flag`";
    let expected = format!(
        "conclave node list --endpoints={url}, conclave init renew, ETCDCTL_ENDPOINTS={url} \
         etcdctl member list or --flag"
    );
    site.open("held")?;
    for (view, method) in [("fleet", "fleet"), ("now", "now"), ("busy", "report")] {
        site.intercept(
            &format!("console/{method}"),
            &format!(
                "const problems = [{{ severity: 'warning', kind: 'k', what: '{view}', cause: \
                 '{view}', remedy: '{remedy}' }}]; return Response.json({{ ...await (await \
                 send()).json(), problems }});"
            ),
        )?;
        site.open(view)?;
        site.page.until(&format!("pick('.notice', '▲ Warning\\n\\n{view}\\n\\n{expected}')"))?;
    }
    Ok(())
}
