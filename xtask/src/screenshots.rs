//! `cargo xtask screenshots`: takes the pictures of the console for the README and the manual.
//!
//! The pictures show a cluster with sample data and sample clients. The clients are scripts in a
//! second page of the browser. If `CONCLAVE_BIN` names a program, the nodes run this program, and
//! nothing is built.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use xtask::browser::{self, Browser, Page};
use xtask::gateway::Gateway;
use xtask::server::Launch;
use xtask::workspace;

/// The folder for the pictures.
const FOLDER: &str = "docs/console";
/// Functions that write the sample data and act as clients.
const SAMPLE: &str = include_str!("screenshots/sample.js");
/// Maximum size of a picture in bytes. GitHub shows larger pictures slowly.
const BYTES_MAX: usize = 150_000;
/// The stores besides `default`.
const STORES: [&str; 4] = ["payments", "sessions", "tenant-7", "tenant-8"];

const DESKTOP: (u32, u32) = (1280, 800);
const PHONE: (u32, u32) = (390, 760);

/// A picture of a view.
struct Picture {
    name: &'static str,
    view: &'static str,
    /// The page is ready for the picture when this expression is true.
    ready: &'static str,
    size: (u32, u32),
    is_dark: bool,
}

/// The pictures of the cluster while all members run.
const HEALTHY: [Picture; 7] = [
    Picture {
        name: "changes",
        view: "keys?key=config/checkout&as=changes",
        ready: "pick('.changes') && pick('.row a', 'checkout')",
        size: DESKTOP,
        is_dark: false,
    },
    Picture {
        name: "locks",
        view: "held?tab=locks",
        ready: "pick('td li', 'root at 127.0.0.1:')",
        size: DESKTOP,
        is_dark: true,
    },
    Picture {
        name: "cluster",
        view: "cluster",
        ready: "document.querySelectorAll('.picture .leads').length === 4",
        size: DESKTOP,
        is_dark: false,
    },
    Picture {
        name: "phone",
        view: "keys?key=config/checkout",
        ready: "pick('pre.value')",
        size: PHONE,
        is_dark: true,
    },
    Picture {
        name: "now",
        view: "now",
        // Wait until the charts have data over their whole width.
        ready: "pick('h1', 'All is well') && document.querySelector('.chart \
                path').getAttribute('d')?.startsWith('M0')",
        size: DESKTOP,
        is_dark: false,
    },
    Picture {
        name: "fleet",
        view: "fleet",
        ready: "pick('td a', 'sessions')",
        size: DESKTOP,
        is_dark: false,
    },
    // Take this picture last. It shows averages over a minute, so the clients must have run for a
    // while.
    Picture {
        name: "busy",
        view: "busy",
        ready: "pick('td a', 'orders/') && pick('td a', 'sessions')",
        size: DESKTOP,
        is_dark: false,
    },
];

/// The picture of the cluster after one member has ended.
const BROKEN: Picture = Picture {
    name: "problem",
    view: "now",
    // If the stopped member was the leader, wait until the others have elected a new leader.
    ready: "pick('.problems .badge', '✕ Critical') && pick('td', '★ Leader') && \
            !text('.headline').includes('n3 leads')",
    size: DESKTOP,
    is_dark: true,
};

pub(crate) fn run() -> Result<()> {
    let mut cluster = Launch::nodes(3).start()?;
    let node = Gateway::new(cluster.ports()[0].client);
    for store in STORES {
        node.call("stores/create", &json!({"name": store}))?;
    }
    node.call("auth/user/add", &json!({"name": "root", "password": "root"}))?;
    node.call("auth/user/grant", &json!({"user": "root", "role": "root"}))?;
    node.call("tenants/cluster", &json!({"default_closed": true}))?;
    node.call("auth/enable", &json!({}))?;
    let browser = Browser::start()?;
    let console = format!("{}/console/", cluster.servers()[0].endpoint());
    let clients = browser.page()?;
    clients.open(&console)?;
    clients.until("pick('dialog')")?;
    clients.run(&format!("{SAMPLE}\nawait write(); work();"))?;

    let folder = workspace::root().join(FOLDER);
    fs::create_dir_all(&folder)?;
    let page = browser.page()?;
    let mut command = Command::new(workspace::tested_node()?);
    command.args(["console", "--user=root:root", "--endpoints", &cluster.servers()[0].endpoint()]);
    let (_command, link) = browser::console(command.env_clear())?;
    page.open(&link)?;
    let console = link.split('#').next().unwrap_or_default();
    for picture in &HEALTHY {
        take(&page, console, picture, &folder)?;
    }
    cluster.servers_mut()[2].kill()?;
    take(&page, console, &BROKEN, &folder)
}

fn take(page: &Page, console: &str, picture: &Picture, folder: &Path) -> Result<()> {
    let &Picture { name, view, ready, size, is_dark } = picture;
    page.resize(size.0, size.1, is_dark)?;
    page.open(&format!("{console}#/{view}"))?;
    page.until(ready).with_context(|| format!("the picture {name}"))?;
    let content = page.screenshot()?;
    ensure!(content.len() <= BYTES_MAX, "the picture {name} has {} bytes", content.len());
    let file = folder.join(format!("{name}.png"));
    fs::write(&file, &content)?;
    println!("{} ({} KB)", file.display(), content.len() / 1000);
    Ok(())
}
