//! Drives a headless Chromium, for tests of web pages and for screenshots.
//!
//! This program and the browser exchange messages of the DevTools protocol over two pipes. Each
//! message is JSON, and ends with a zero byte. If this program ends, the pipes close, and the
//! browser ends too.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::workspace;

/// The possible names of the browser's program.
const PROGRAMS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];
/// Flags for Chromium. Among other things, they turn off its background network requests and its
/// throttling of hidden pages.
const FLAGS: [&str; 12] = [
    "--headless",
    "--remote-debugging-pipe",
    "--no-first-run",
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-renderer-backgrounding",
    "--hide-scrollbars",
    // Otherwise Chromium starts extra processes for each page, which double its CPU time.
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,SpareRendererForSitePerProcess",
    // Containers often have very little shared memory.
    "--disable-dev-shm-usage",
];
/// A shell script that moves stdin to descriptor 3 and stdout to descriptor 4. Chromium expects its
/// two pipes on these descriptors, but Rust's standard library can redirect only descriptors 0
/// to 2.
const REDIRECT: &str = r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#;
/// Maximum time until a page fulfils a condition, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
/// Maximum time to wait for an answer of the browser.
const ANSWER: Duration = Duration::from_secs(60);
/// Maximum time to wait for the browser to end by itself, before it is killed.
const END: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

/// The browser's program, if it is installed.
pub fn program() -> Option<PathBuf> {
    PROGRAMS.into_iter().find_map(workspace::on_path)
}

/// A running browser with a new profile.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    wire: Arc<Wire>,
    _profile: TempDir,
}

impl Browser {
    /// Starts the browser.
    ///
    /// # Errors
    /// If the browser is not installed or does not start.
    pub fn start() -> Result<Self> {
        let program = program().context("Chromium is not installed")?;
        let profile = tempfile::tempdir()?;
        let mut command = Command::new("sh");
        command.args(["-c", REDIRECT]).arg(program).args(FLAGS);
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        // Keep the browser's temporary files in the profile directory.
        command.env("TMPDIR", profile.path());
        // Chromium refuses to run as root with its sandbox on. Turning the sandbox off is safe
        // here, because all pages come from our own servers.
        if rustix::process::geteuid().is_root() {
            command.arg("--no-sandbox");
        }
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting Chromium")?;
        let input = child.stdin.take().context("no pipe to the browser")?;
        let output = child.stdout.take().context("no pipe from the browser")?;
        let wire = Arc::new(Wire { input: Mutex::new(input), heard: Mutex::default() });
        let reader = Arc::clone(&wire);
        thread::spawn(move || reader.listen(output));
        let browser = Self { child, wire, _profile: profile };
        browser.wire.ask("", "Browser.getVersion", json!({}))?;
        Ok(browser)
    }

    /// Opens an empty page, which shares no data with other pages.
    ///
    /// # Errors
    /// If the browser has ended.
    pub fn page(&self) -> Result<Page> {
        let context = self.wire.ask("", "Target.createBrowserContext", json!({}))?;
        let context = &context["browserContextId"];
        let target = json!({"url": "about:blank", "browserContextId": context, "newWindow": true});
        let target = self.wire.ask("", "Target.createTarget", target)?;
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = self.wire.ask("", "Target.attachToTarget", attach)?;
        let session = attached["sessionId"].as_str().context("a page without a session")?;
        let page = Page {
            wire: Arc::clone(&self.wire),
            session: session.to_owned(),
            context: context.clone(),
        };
        for domain in ["Page", "Runtime", "Log"] {
            page.ask(&format!("{domain}.enable"), json!({}))?;
        }
        page.ask("Emulation.setFocusEmulationEnabled", json!({"enabled": true}))?;
        page.resize(1280, 800, false)?;
        Ok(page)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.wire.ask("", "Browser.close", json!({}));
        let began = Instant::now();
        while began.elapsed() < END {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            thread::sleep(POLL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The connection to the browser. Several threads can use it at the same time.
#[derive(Debug)]
struct Wire {
    input: Mutex<ChildStdin>,
    heard: Mutex<Heard>,
}

#[derive(Debug, Default)]
struct Heard {
    requests: u64,
    /// The threads that wait for an answer, by request id.
    waiting: HashMap<u64, Sender<Value>>,
    /// The errors of each page, by the page's session id.
    mistakes: HashMap<String, Vec<String>>,
}

impl Wire {
    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request and waits for its answer. If `session` is empty, the request goes to the
    /// browser itself.
    fn ask(&self, session: &str, method: &str, parameters: Value) -> Result<Value> {
        let (sender, answer) = mpsc::channel();
        let id = {
            let mut heard = self.heard();
            heard.requests += 1;
            let id = heard.requests;
            heard.waiting.insert(id, sender);
            id
        };
        let mut request = json!({"id": id, "method": method, "params": parameters});
        if !session.is_empty() {
            request["sessionId"] = session.into();
        }
        let mut message = request.to_string().into_bytes();
        message.push(0);
        self.input.lock().unwrap_or_else(PoisonError::into_inner).write_all(&message)?;
        let answer =
            answer.recv_timeout(ANSWER).with_context(|| format!("no answer to {method}"))?;
        match answer.get("error") {
            Some(error) => Err(anyhow!("{method} failed: {}", error["message"])),
            None => Ok(answer["result"].clone()),
        }
    }

    /// Reads messages until the browser ends.
    fn listen(&self, output: ChildStdout) {
        for message in BufReader::new(output).split(0).map_while(Result::ok) {
            let Ok(message) = serde_json::from_slice::<Value>(&message) else { continue };
            let mut heard = self.heard();
            if let Some(waiting) = message["id"].as_u64().and_then(|id| heard.waiting.remove(&id)) {
                // Ignore an error, because the thread that sent the request may have stopped
                // waiting.
                let _ = waiting.send(message);
            } else if let (Some(session), Some(mistake)) =
                (message["sessionId"].as_str(), mistake(&message))
            {
                heard.mistakes.entry(session.to_owned()).or_default().push(mistake);
            }
        }
        // The browser has ended. Drop the senders, so that all waiting threads get an error.
        self.heard().waiting.clear();
    }
}

/// The error text, if `event` reports an error in the page.
fn mistake(event: &Value) -> Option<String> {
    let details = &event["params"];
    match event["method"].as_str()? {
        "Runtime.exceptionThrown" => {
            let exception = &details["exceptionDetails"];
            let text = exception["exception"]["description"].as_str();
            Some(text.or(exception["text"].as_str())?.to_owned())
        }
        "Log.entryAdded" if details["entry"]["level"] == "error" => {
            let entry = &details["entry"];
            // Ignore failed API calls, because the page handles these failures. All other errors
            // count, such as a missing file.
            let is_call = entry["url"].as_str().is_some_and(|url| url.contains("/v3/"));
            (!is_call).then(|| format!("{} {}", entry["text"], entry["url"]))
        }
        _ => None,
    }
}

/// Functions for the scripts of [`Page`]. `pick` finds a visible element by the beginning of its
/// text, so that a test can name a button by its label.
const FUNCTIONS: &str = "
const pick = (selector, text = '') => [...document.querySelectorAll(selector)].find((element) =>
  element.checkVisibility() &&
  // The text of a large element takes long to read.
  (!text || (element.ariaLabel ?? element.innerText).trim().startsWith(text)));
const text = (selector) => pick(selector)?.innerText.trim();";

/// A page in its own window.
#[derive(Debug)]
pub struct Page {
    wire: Arc<Wire>,
    session: String,
    context: Value,
}

impl Page {
    fn ask(&self, method: &str, parameters: Value) -> Result<Value> {
        self.wire.ask(&self.session, method, parameters)
    }

    /// Opens a URL. Does not wait until the page has loaded.
    ///
    /// # Errors
    /// If the address cannot be reached.
    pub fn open(&self, url: &str) -> Result<()> {
        let opened = self.ask("Page.navigate", json!({"url": url}))?;
        ensure!(opened.get("errorText").is_none(), "opening {url}: {}", opened["errorText"]);
        Ok(())
    }

    /// Lets this page accept certificates of unknown authorities, such as those that tests make.
    ///
    /// # Errors
    /// If the browser has ended.
    pub fn accept_unknown_certificates(&self) -> Result<()> {
        self.ask("Security.setIgnoreCertificateErrors", json!({"ignore": true})).map(drop)
    }

    /// Sets the size of the page in pixels, and whether it uses the dark colour scheme.
    ///
    /// # Errors
    /// If the browser has ended.
    pub fn resize(&self, width: u32, height: u32, is_dark: bool) -> Result<()> {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.ask("Emulation.setDeviceMetricsOverride", size)?;
        let scheme = if is_dark { "dark" } else { "light" };
        let feature = json!({"name": "prefers-color-scheme", "value": scheme});
        self.ask("Emulation.setEmulatedMedia", json!({"features": [feature]})).map(drop)
    }

    /// Runs the body of an asynchronous function in the page, and returns its result.
    ///
    /// # Errors
    /// If the script fails.
    pub fn run(&self, script: &str) -> Result<Value> {
        let expression = format!("(async () => {{ {FUNCTIONS}\n{script}\n}})()");
        let request = json!({
            "expression": expression, "awaitPromise": true, "returnByValue": true,
            "userGesture": true,
        });
        let answer = self.ask("Runtime.evaluate", request)?;
        if let Some(exception) = answer.get("exceptionDetails") {
            bail!("{script}: {}", exception["exception"]["description"]);
        }
        Ok(answer["result"]["value"].clone())
    }

    /// Waits until an expression is true.
    ///
    /// # Errors
    /// If the expression does not become true in time. The message contains the text of the page.
    pub fn until(&self, condition: &str) -> Result<()> {
        let began = Instant::now();
        let mut last = None;
        while began.elapsed() < PATIENCE {
            // A script fails if the page navigates while the script runs. So retry after an error.
            match self.run(&format!("return Boolean({condition})")) {
                Ok(Value::Bool(true)) => return Ok(()),
                Ok(_) => last = None,
                Err(error) => last = Some(error),
            }
            thread::sleep(POLL);
        }
        let shown = self.run("return document.body.innerText")?;
        let shown = shown.as_str().unwrap_or_default();
        let end = shown.char_indices().nth(3000).map_or(shown.len(), |(end, _)| end);
        let last = last.map(|error| format!("\n{error:#}")).unwrap_or_default();
        bail!("never true: {condition}{last}\nThe page shows:\n{}", &shown[..end])
    }

    /// Clicks an element as soon as it is visible and enabled. `text` is the beginning of the
    /// element's text.
    ///
    /// # Errors
    /// If no such element appears before the timeout.
    pub fn click(&self, selector: &str, text: &str) -> Result<()> {
        let found = format!("pick({}, {})", json!(selector), json!(text));
        self.until(&format!("{found} && !{found}.disabled && {found}.ariaDisabled !== 'true'"))?;
        self.run(&format!("{found}.click()")).map(drop)
    }

    /// Replaces the text of an input field, as if the user typed it.
    ///
    /// # Errors
    /// If no such input field appears before the timeout.
    pub fn fill(&self, selector: &str, text: &str) -> Result<()> {
        let found = format!("pick({})", json!(selector));
        self.until(&found)?;
        self.run(&format!("{found}.focus(); {found}.select()"))?;
        self.ask("Input.insertText", json!({"text": text})).map(drop)
    }

    /// Presses a key, for example `Enter`.
    ///
    /// # Errors
    /// If this function does not know the key.
    pub fn press(&self, key: &str) -> Result<()> {
        let code = match key {
            "Tab" => 9,
            "Enter" => 13,
            "Escape" => 27,
            "End" => 35,
            "ArrowLeft" => 37,
            "ArrowDown" => 40,
            "/" => 191,
            _ => bail!("unknown key {key}"),
        };
        let mut event =
            json!({"type": "keyDown", "key": key, "code": key, "windowsVirtualKeyCode": code});
        if key == "Enter" {
            event["text"] = "\r".into();
        }
        self.ask("Input.dispatchKeyEvent", event.clone())?;
        event["type"] = "keyUp".into();
        self.ask("Input.dispatchKeyEvent", event).map(drop)
    }

    /// A picture of the visible part of the page, as PNG.
    ///
    /// # Errors
    /// If the browser has ended.
    pub fn screenshot(&self) -> Result<Vec<u8>> {
        let picture = self.ask("Page.captureScreenshot", json!({"format": "png"}))?;
        Ok(STANDARD.decode(picture["data"].as_str().context("no picture")?)?)
    }

    /// All errors of the page so far: exceptions, missing files, and violations of the content
    /// security policy.
    pub fn mistakes(&self) -> Vec<String> {
        self.wire.heard().mistakes.get(&self.session).cloned().unwrap_or_default()
    }
}

impl Drop for Page {
    /// Closes the page.
    fn drop(&mut self) {
        let context = json!({"browserContextId": self.context});
        let _ = self.wire.ask("", "Target.disposeBrowserContext", context);
    }
}
