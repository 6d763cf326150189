//! Tests logins and permissions in the console. Also tests the console over TLS and on the metrics
//! port.

use std::sync::Arc;

use anyhow::{Result, ensure};
use conclave_tests::secured::Certificates;
use serde_json::json;
use xtask::gateway::encoded as base64;
use xtask::server::Ports;

use crate::console::site::{Nodes, PHONE, Site, checks};

/// Creates the user `root`, and the user `ann`, who can only read the keys `app/…`.
pub(crate) fn create_users(site: &Site) -> Result<()> {
    for name in ["root", "ann"] {
        site.node.call("auth/user/add", &json!({"name": name, "password": format!("{name}'s")}))?;
    }
    site.node.call("auth/role/add", &json!({"name": "reader"}))?;
    let keys = json!({"permType": "READ", "key": base64("app/"), "range_end": base64("app0")});
    site.node.call("auth/role/grant", &json!({"name": "reader", "perm": keys}))?;
    for (user, role) in [("root", "root"), ("ann", "reader")] {
        site.node.call("auth/user/grant", &json!({"user": user, "role": role}))?;
    }
    site.node.call("auth/enable", &json!({})).map(drop)
}

/// Creates the user `eve`, who can read all keys. Call this before [`create_users`].
pub(crate) fn create_reader_of_all(site: &Site) -> Result<()> {
    site.node.call("auth/user/add", &json!({"name": "eve", "password": "eve's"}))?;
    site.node.call("auth/role/add", &json!({"name": "all"}))?;
    let keys = json!({"permType": "READ", "key": base64("\0"), "range_end": base64("\0")});
    site.node.call("auth/role/grant", &json!({"name": "all", "perm": keys}))?;
    site.node.call("auth/user/grant", &json!({"user": "eve", "role": "all"}))?;
    Ok(())
}

pub(crate) fn log_in(site: &Site, user: &str, password: &str) -> Result<()> {
    site.page.fill("input[name=user]", user)?;
    site.page.fill("input[name=password]", password)?;
    site.page.press("Enter")
}

#[test]
fn users_log_in_and_see_what_their_roles_allow() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.put("app/key", "public")?;
    site.node.put("secret/key", "secret")?;
    create_users(&site)?;
    site.open("keys?key=app/key")?;
    site.page.until("pick('dialog h2', 'Log in to default')")?;
    log_in(&site, "ann", "wrong")?;
    site.page.until("pick('dialog .error', 'The name or the password is wrong.')")?;
    log_in(&site, "ann", "ann's")?;
    site.page.until("text('pre.value') === 'public' && text('#user')?.startsWith('ann')")?;

    site.page.click("button", "Delete")?;
    site.page.click("dialog button", "Delete")?;
    site.page.until("pick('dialog .error', 'Your user may not change this key.')")?;
    site.page.press("Escape")?;
    site.open("keys?key=secret/key")?;
    site.page.until("pick('.pane .notice', 'Your user may not do this')")?;
    ensure!(site.text(".pane .notice")?.contains("The user ann lacks a permission"));
    // The list offers the keys that the user can read.
    site.page.until("pick('.list a', 'app/…')")?;
    site.page.click(".pane .notice button", "Log in as another user")?;
    log_in(&site, "root", "root's")?;
    site.page.until("text('pre.value') === 'secret' && text('#user')?.startsWith('root')")
}

#[test]
fn a_closed_default_asks_for_a_login_that_also_opens_protected_stores() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "shop"}))?;
    site.node.store("shop").put("k", "of shop")?;
    create_users(&site)?;
    let root = site.node.login("root", "root's")?;
    root.call("stores/set", &json!({"name": "shop", "client_cert_names": ["shop"]}))?;
    root.call("tenants/cluster", &json!({"default_closed": true}))?;
    site.open("")?;
    log_in(&site, "ann", "ann's")?;
    site.page.click(".notice button", "Log in as another user")?;
    log_in(&site, "root", "root's")?;
    site.page.until("pick('td a', 'shop')")?;
    site.open("keys?store=shop&key=k")?;
    site.page.until("text('pre.value') === 'of shop' && pick('.row a', 'k')")?;
    site.page.click("#user button", "Log out")?;
    site.page.until("pick('dialog h2', 'Log in to shop') && !pick('pre.value')")
}

/// The longest name that a store can have.
fn long_name() -> String {
    "w".repeat(63)
}

#[test]
fn an_administrator_uses_several_stores() -> Result<()> {
    let start = || Nodes::start_named(&long_name()).map(Arc::new);
    let Some(site) = Site::of(start)? else { return Ok(()) };
    for name in ["open", "with-users", "protected", &long_name()] {
        site.node.call("stores/create", &json!({"name": name}))?;
        site.node.store(name).put("k", format!("of {name}"))?;
    }
    let tenant = site.node.store("with-users");
    tenant.call("auth/user/add", &json!({"name": "root", "password": "tenant's"}))?;
    for (node, user) in [(&site.node, long_name()), (&tenant, "bob".to_owned())] {
        node.call("auth/user/add", &json!({"name": user, "password": "secret"}))?;
        node.call("auth/user/grant", &json!({"user": user, "role": "root"}))?;
    }
    tenant.call("auth/user/grant", &json!({"user": "root", "role": "root"}))?;
    tenant.call("auth/enable", &json!({}))?;
    site.node.put("app/key", "stored")?;
    create_users(&site)?;
    let protection = json!({"name": "protected", "client_cert_names": ["protected"]});
    site.node.login("root", "root's")?.call("stores/set", &protection)?;
    site.check_all(checks![
        a_shared_link_opens_with_the_password_of_an_administrator,
        the_next_user_finds_no_draft,
        a_write_does_not_continue_under_another_user,
        long_names_fit_in_narrow_windows,
    ])
}

fn a_shared_link_opens_with_the_password_of_an_administrator(site: &Site) -> Result<()> {
    for (store, user, password) in [
        ("with-users", "root", "root's"),
        ("protected", "root", "root's"),
        ("with-users", "root", "tenant's"),
    ] {
        site.open(&format!("keys?store={store}&key=k"))?;
        site.page.until(&format!("pick('dialog h2', 'Log in to {store}')"))?;
        // This user of `default` is no administrator.
        log_in(site, "ann", "ann's")?;
        site.page.until("text('dialog .error')")?;
        log_in(site, user, password)?;
        site.page.until(&format!("text('pre.value') === 'of {store}' && pick('.row a', 'k')"))?;
        site.page.run("sessionStorage.clear()")?;
        site.page.open("about:blank")?;
    }
    site.open("now")
}

fn the_next_user_finds_no_draft(site: &Site) -> Result<()> {
    let drafts = ["keys?key=app/key&edit=1", "keys?edit=1", "keys?store=open&key=k&edit=1"];
    site.open(drafts[0])?;
    log_in(site, "root", "root's")?;
    for view in drafts {
        site.page.run("pick('textarea')?.remove()")?;
        site.open(view)?;
        site.page.fill("textarea", "private")?;
        site.page.until("text('.editor [role=status]')?.startsWith('7 B')")?;
    }
    // The store `open` has no users, but the login of `default` is still in this tab.
    site.page.click("#user button", "Log out")?;
    site.page.until("pick('textarea')?.value === 'of open' && !pick('#user button')")?;
    site.open(drafts[0])?;
    log_in(site, "ann", "ann's")?;
    site.page.until("pick('textarea')?.value === 'stored'")?;
    site.open(drafts[1])?;
    site.page.until("pick('.name input') && pick('textarea').value === ''")
}

fn a_write_does_not_continue_under_another_user(site: &Site) -> Result<()> {
    site.open("keys?key=app/key&edit=1")?;
    log_in(site, "ann", "ann's")?;
    site.page.fill("textarea", "private")?;
    site.intercept("kv/txn", "return count > 1 ? send() : refuse(16, 'invalid auth token');")?;
    site.page.click("button", "Review the change")?;
    site.page.click("dialog button", "Write")?;
    site.page.until("pick('dialog p', 'The login of ann has ended')")?;
    log_in(site, "root", "root's")?;
    site.page.until("!pick('dialog') && pick('textarea')?.value === 'stored'")?;
    ensure!(site.node.login("root", "root's")?.get("app/key")? == Some(b"stored".to_vec()));
    Ok(())
}

fn long_names_fit_in_narrow_windows(site: &Site) -> Result<()> {
    let name = long_name();
    let key = format!("{name}/{name}{name}");
    site.node.store(&name).put(&key, &name)?;
    site.open("now")?;
    log_in(site, &name, "secret")?;
    // Only a table may scroll sideways, and only a single line may be cut off.
    let fits = "![...document.querySelectorAll('body, .top, main, .browser, .pane, .panel, \
                dialog')].some((box) => box.scrollWidth > box.clientWidth) && pick('#user \
                button').getBoundingClientRect().right <= innerWidth";
    for width in [PHONE.0, 800] {
        site.page.resize(width, PHONE.1, false)?;
        for (view, ready, dialog) in [
            ("fleet?".to_owned(), "td", None),
            ("now?".to_owned(), ".tabs a", None),
            (format!("keys?prefix={name}/&"), ".row a", None),
            (format!("keys?key={key}&"), "pre.value", Some("Delete…")),
            ("busy?".to_owned(), "td", None),
            ("held?".to_owned(), ".empty", None),
            ("cluster?".to_owned(), ".picture", Some("Drain…")),
        ] {
            site.open(&format!("{view}store={name}"))?;
            site.page.until(&format!("pick('main {ready}') && {fits}"))?;
            if let Some(button) = dialog {
                site.page.click("button", button)?;
                site.page.until(&format!("pick('dialog') && {fits}"))?;
                site.page.press("Escape")?;
            }
        }
    }
    Ok(())
}

#[test]
fn a_login_that_ends_loses_no_work() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.put("app/key", "old")?;
    create_users(&site)?;
    site.open("keys?key=app/key&edit=1")?;
    log_in(&site, "root", "root's")?;
    site.page.fill("textarea", "new")?;
    site.page.click("button", "Review the change")?;
    site.page.until("pick('dialog button', 'Write')")?;
    let root = site.node.login("root", "root's")?;
    root.call("auth/user/changepw", &json!({"name": "root", "password": "other"}))?;
    site.page.click("dialog button", "Write")?;
    site.page.until("pick('dialog p', 'The login of root has ended')")?;
    log_in(&site, "root", "other")?;
    site.page.until("!pick('dialog') && text('pre.value') === 'new'")
}

#[test]
fn a_reader_of_all_keys_sees_the_cluster_but_cannot_change_it() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "tenant-7"}))?;
    create_reader_of_all(&site)?;
    create_users(&site)?;
    site.node.login("root", "root's")?.call("lease/grant", &json!({"TTL": "600"}))?;
    site.open("cluster")?;
    // A user who may read only some keys can see only one panel: the back-ups.
    log_in(&site, "ann", "ann's")?;
    site.page.until("document.querySelectorAll('.panel .notice').length === 4")?;
    site.page.until("pick('.empty', 'No member makes scheduled back-ups.')")?;
    site.page.click("#user button", "Log out")?;
    log_in(&site, "eve", "eve's")?;
    site.page.until("pick('td', '● Active') && pick('.picture a', 'tenant-7')")?;
    site.page.until("pick('.empty', 'None. Transactions') && !pick('.notice')")?;
    site.page.until("['Drain', 'Add a node', 'Stop'].every((label) => !pick('button', label))")?;
    site.open("held")?;
    site.page.until("pick('td', 'root at 127.0.0.1:')")
}

#[test]
fn a_viewer_gets_the_report_about_a_store_with_users_but_no_key() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "shop"}))?;
    let shop = site.node.store("shop");
    shop.call("auth/user/add", &json!({"name": "root", "password": "tenant's"}))?;
    shop.call("auth/user/grant", &json!({"user": "root", "role": "root"}))?;
    shop.call("auth/enable", &json!({}))?;
    site.node.call("auth/user/add", &json!({"name": "vic", "password": "vic's"}))?;
    site.node.call("auth/role/add", &json!({"name": "conclave-viewer"}))?;
    site.node.call("auth/user/grant", &json!({"user": "vic", "role": "conclave-viewer"}))?;
    create_users(&site)?;
    let tenant = shop.login("root", "tenant's")?;
    tenant.put("secret/key", "secret value")?;

    // The login dialog of a shared link takes a viewer, but no other user of `default`.
    site.open("busy?store=shop")?;
    log_in(&site, "ann", "ann's")?;
    site.page.until("pick('dialog .error', 'ann is no administrator')")?;
    log_in(&site, "vic", "vic's")?;
    let has_report = "pick('td', 'leader') && pick('p', '▲ Keys that you may not read')";
    site.page.until(&format!("{has_report} && !pick('dialog')"))?;

    // A viewer who is logged in gets no further question. The tenant rewrites its key, so that the
    // report has a finding about it.
    site.open("cluster")?;
    site.page.run(&format!(
        "const send = window.fetch; window.answers = ''; window.fetch = async (...all) => {{ const \
         answer = await send(...all); const body = await answer.clone().text(); window.answers += \
         body; return answer; }}; const headers = {{ 'conclave-store': 'shop' }}; const post = \
         (method, body) => send(`/v3/${{method}}`, {{ method: 'POST', headers, body: \
         JSON.stringify(body) }}); headers.Authorization = (await (await \
         post('auth/authenticate', {})).json()).token; setInterval(() => post('kv/put', {}), 40);",
        json!({"name": "root", "password": "tenant's"}),
        json!({"key": base64("secret/key"), "value": base64("secret value")}),
    ))?;
    site.page.click(".picture a", "shop")?;
    site.page.until(&format!("{has_report} && pick('strong', 'A client rewrites one key')"))?;
    for view in ["keys?store=shop&key=secret/key", "held?store=shop"] {
        site.open(view)?;
        site.page.until("pick('dialog h2', 'Log in to shop')")?;
        // The dialog of a login closes with its view too.
        site.page.run("history.back()")?;
        site.page.until(&format!("{has_report} && !pick('dialog')"))?;
    }
    let seen = site.page.run("return window.answers + document.body.innerText")?.to_string();
    ensure!(!seen.contains("secret") && !seen.contains(&base64("secret")), "{seen}");

    site.page.click("button", "Log in to see the keys")?;
    log_in(&site, "root", "tenant's")?;
    site.page.until("pick('td a', 'secret/key') && !pick('button', 'Log in')")?;
    site.check()
}

#[test]
fn the_console_works_behind_tls() -> Result<()> {
    let files = Certificates::create()?;
    // Clear the trusted CA. Otherwise, the server would ask the browser for a client certificate.
    let flags = ["--trusted-ca-file=".to_owned()];
    let start = || Nodes::start_with(1, &flags, Some(files.dir())).map(Arc::new);
    let Some(site) = Site::of(start)? else { return Ok(()) };
    site.page.open(&format!("{}/console/", site.nodes.servers().servers()[0].endpoint()))?;
    site.page.until("location.protocol === 'https:' && pick('td a', 'default')")?;
    site.page.click("#views a", "Keys")?;
    site.page.click("a.button", "New key")?;
    site.page.fill(".name input", "secure")?;
    site.page.fill("textarea", "value")?;
    site.page.click("button", "Review the change")?;
    site.page.click("dialog button", "Create")?;
    site.page.until("text('h2.key') === 'secure' && text('pre.value') === 'value'")?;
    site.check()
}

#[test]
fn the_address_for_metrics_shows_the_state_but_no_keys() -> Result<()> {
    let url = format!("http://127.0.0.1:{}", Ports::free(1)[0].client);
    let flags = [format!("--listen-metrics-urls={url}")];
    let start = || Nodes::start_with(1, &flags, None).map(Arc::new);
    let Some(site) = Site::of(start)? else { return Ok(()) };
    site.node.put("key", "value")?;
    site.page.open(&format!("{url}/console/"))?;
    site.page.until("pick('td a', 'default')")?;
    site.page.click("#views a", "Now")?;
    site.page.until("pick('.headline p', '1 member answers.')")?;
    site.page.until("pick('.plot', 'Requests per second, now: reads ')")?;
    // A command cannot use this address.
    site.intercept(
        "console/now",
        "const problems = [{ severity: 'warning', what: '', remedy: '`conclave status`' }]; return \
         Response.json({ ...await (await send()).json(), problems });",
    )?;
    let endpoint = site.nodes.servers().servers()[0].endpoint();
    site.page.until(&format!("text('code') === 'conclave status --endpoints={endpoint}'"))?;
    site.page.open(&format!("{url}/console/#/keys?key=key"))?;
    site.page.until("pick('.pane .notice p', 'This address shows only the state')")?;
    ensure!(site.page.run("return !pick('pre.value') && !pick('.row a')")? == true);
    site.check()
}
