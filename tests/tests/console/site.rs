//! Opens the console of a cluster in the browser.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use anyhow::{Context, Result, ensure};
use xtask::browser::{self, Browser, Page};
use xtask::gateway::Gateway;
use xtask::server::{Cluster, Launch};
use xtask::skipped;

/// Nodes with their data. The nodes end when no test uses them any more.
pub(crate) struct Nodes(Mutex<Cluster>);

impl Nodes {
    /// Starts nodes for one test.
    pub(crate) fn start(nodes: usize) -> Result<Self> {
        Self::start_with(nodes, &[], None)
    }

    /// Starts nodes with further flags. With a directory of `certificates`, the nodes use TLS.
    pub(crate) fn start_with(
        nodes: usize,
        flags: &[String],
        certificates: Option<&Path>,
    ) -> Result<Self> {
        // Allow more operations per transaction, because one test writes 100,000 keys in a few
        // transactions.
        let launch = Launch::nodes(nodes).flags(["--max-txn-ops=20000"]).flags(flags);
        Ok(Self(Mutex::new(launch.certificates(certificates).start()?)))
    }

    pub(crate) fn servers(&self) -> MutexGuard<'_, Cluster> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the value that other running tests share, or creates it with `start`.
fn shared<T>(slot: &Mutex<Weak<T>>, start: impl FnOnce() -> Result<T>) -> Result<Arc<T>> {
    let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(running) = slot.upgrade() {
        return Ok(running);
    }
    let started = Arc::new(start()?);
    *slot = Arc::downgrade(&started);
    Ok(started)
}

static BROWSER: Mutex<Weak<Browser>> = Mutex::new(Weak::new());
static NODES: Mutex<Weak<Nodes>> = Mutex::new(Weak::new());

/// A page of the console, and the nodes behind it.
pub(crate) struct Site {
    pub(crate) page: Page,
    /// A client of the node that serves the page.
    pub(crate) node: Gateway,
    pub(crate) nodes: Arc<Nodes>,
    port: u16,
    _browser: Arc<Browser>,
}

impl Site {
    /// Opens a page of the cluster that the tests share. Returns `None` if the test must be
    /// skipped.
    pub(crate) fn shared() -> Result<Option<Self>> {
        Self::of(|| shared(&NODES, || Nodes::start(3)))
    }

    /// Opens a page of a new cluster. Returns `None` if the test must be skipped.
    pub(crate) fn own(nodes: usize) -> Result<Option<Self>> {
        Self::of(|| Nodes::start(nodes).map(Arc::new))
    }

    /// Gets a cluster from `nodes`, and opens the console of its first node. Returns `None` if the
    /// test must be skipped.
    pub(crate) fn of(nodes: impl FnOnce() -> Result<Arc<Nodes>>) -> Result<Option<Self>> {
        if browser::program().is_none() {
            skipped::record("the console was not tested, because chromedriver is not installed");
            return Ok(None);
        }
        let browser = shared(&BROWSER, Browser::start)?;
        let nodes = nodes()?;
        let port = nodes.servers().ports()[0].client;
        let (page, node) = (browser.page()?, Gateway::new(port));
        Ok(Some(Self { page, node, nodes, port, _browser: browser }))
    }

    /// Opens a view by its address, for example `keys?prefix=a/`.
    pub(crate) fn open(&self, view: &str) -> Result<()> {
        self.page.open(&format!("http://127.0.0.1:{}/console/#/{view}", self.port))
    }

    /// Intercepts the page's calls of `method`, for example `kv/txn`, and lets `script` answer
    /// them. The script is the body of an async function, and can use:
    ///
    /// - `send()`, which sends the call to the node;
    /// - `count`, the number of the call, starting at 1;
    /// - `refuse(code, message)`, which makes an error with a gRPC code.
    pub(crate) fn intercept(&self, method: &str, script: &str) -> Result<()> {
        self.page.run(&format!(
            "const original = window.fetch; let count = 0; const refuse = (code, message) => \
             Response.json({{ code, message }}, {{ status: 400 }}); window.fetch = async (url, \
             request) => {{ const send = () => original(url, request); if (url !== \
             '/v3/{method}') return send(); count += 1; {script} }}"
        ))?;
        Ok(())
    }

    /// Clicks the button "Copy as text" in an element, and returns the copied text.
    pub(crate) fn copy(&self, selector: &str) -> Result<String> {
        self.page.run(
            "window.copied = null; navigator.clipboard.writeText = async (text) => { \
             window.copied = text; }",
        )?;
        self.page.click(&format!("{selector} button"), "Copy as text")?;
        self.page.until("window.copied")?;
        Ok(self.page.run("return window.copied")?.as_str().context("no text")?.to_owned())
    }

    /// The visible text of an element.
    pub(crate) fn text(&self, selector: &str) -> Result<String> {
        let found = self.page.run(&format!("return text({selector:?})"))?;
        Ok(found.as_str().with_context(|| format!("no {selector}"))?.to_owned())
    }

    /// The value of a key that exists.
    pub(crate) fn stored(&self, key: &str) -> Result<String> {
        let value = self.node.get(key)?.with_context(|| format!("no key {key}"))?;
        Ok(String::from_utf8(value)?)
    }

    /// Checks that the page has reported no errors.
    pub(crate) fn check(&self) -> Result<()> {
        let mistakes = self.page.mistakes();
        ensure!(mistakes.is_empty(), "errors of the page: {mistakes:#?}");
        Ok(())
    }
}

/// Encodes a key for the address of a view.
pub(crate) fn encoded(key: &str) -> String {
    key.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
