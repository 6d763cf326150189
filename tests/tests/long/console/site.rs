//! Opens the console of a cluster in the browser.

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xtask::browser::{self, Browser, Page};
use xtask::gateway::Gateway;
use xtask::server::{Cluster, Launch, Ports};
use xtask::{skipped, workspace};

/// The sizes of a laptop's screen and of a small phone's screen, in pixels.
pub(crate) const DESKTOP: (u32, u32) = (1280, 800);
pub(crate) const PHONE: (u32, u32) = (360, 740);

/// Nodes with their data. The nodes end with their test.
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

    /// Starts one node with this name.
    pub(crate) fn start_named(name: &str) -> Result<Self> {
        let ports = Ports::free(1);
        let members = format!("{name}=http://127.0.0.1:{}", ports[0].peer);
        let launch = Launch::at(&ports).flags(["--name", name, "--initial-cluster", &members]);
        Ok(Self(Mutex::new(launch.start()?)))
    }

    pub(crate) fn servers(&self) -> MutexGuard<'_, Cluster> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A part of a test, and its name.
pub(crate) type Check = (&'static str, fn(&Site) -> Result<()>);

/// Lists functions for [`Site::check_all`].
macro_rules! checks {
    ($($check:ident),* $(,)?) => {
        &[$((stringify!($check), $check)),*]
    };
}
pub(crate) use checks;

/// A page of the console, and the nodes behind it.
pub(crate) struct Site {
    pub(crate) page: Page,
    /// A client of the node that serves the page.
    pub(crate) node: Gateway,
    pub(crate) nodes: Arc<Nodes>,
    port: u16,
    _browser: Browser,
}

impl Site {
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
        let browser = Browser::start()?;
        let nodes = nodes()?;
        let port = nodes.servers().ports()[0].client;
        let (page, node) = (browser.page()?, Gateway::new(port));
        Ok(Some(Self { page, node, nodes, port, _browser: browser }))
    }

    /// Runs each check on a fresh page without logins, and reports all that fail.
    pub(crate) fn check_all(&self, checks: &[Check]) -> Result<()> {
        let mut failures = Vec::new();
        for (name, check) in checks {
            let began = Instant::now();
            if let Err(error) = check(self).and(self.check()) {
                failures.push(format!("{name}: {error:#}"));
            }
            println!("{:.1} s: {name}", began.elapsed().as_secs_f64());
            self.page.run("sessionStorage.clear()")?;
            self.page.open("about:blank")?;
            self.page.resize(DESKTOP.0, DESKTOP.1, false)?;
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    }

    /// A shell command that finds the program under test in `$CONCLAVE`, and the first node in
    /// `$ETCDCTL_ENDPOINTS`.
    pub(crate) fn shell(&self, script: &str) -> Result<Command> {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).env("CONCLAVE", workspace::tested_node()?);
        shell.env("ETCDCTL_ENDPOINTS", format!("http://127.0.0.1:{}", self.port));
        Ok(shell)
    }

    /// Moves the focus to an element, and presses Enter. `text` is the beginning of its text.
    pub(crate) fn enter(&self, selector: &str, text: &str) -> Result<()> {
        let found = format!("pick({selector:?}, {text:?})");
        self.page.until(&format!("{found} && {found}.ariaDisabled !== 'true'"))?;
        self.page.run(&format!("{found}.focus()"))?;
        self.page.press("Enter")
    }

    /// Waits until an element has the focus.
    pub(crate) fn until_focused(&self, selector: &str, text: &str) -> Result<()> {
        self.page.until(&format!("document.activeElement === pick({selector:?}, {text:?})"))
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
        copied(&self.page, selector, "Copy as text")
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

/// Clicks the button with this `label` in an element, and returns the text that it copies.
pub(crate) fn copied(page: &Page, selector: &str, label: &str) -> Result<String> {
    page.run(
        "window.copied = null; navigator.clipboard.writeText = async (text) => { window.copied = \
         text; }",
    )?;
    page.click(&format!("{selector} button"), label)?;
    page.until("window.copied")?;
    Ok(page.run("return window.copied")?.as_str().context("no text")?.to_owned())
}

/// Encodes a key for the address of a view.
pub(crate) fn encoded(key: &str) -> String {
    key.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
