//! Drives a headless Chromium, for tests of web pages and for screenshots.
//!
//! Chromium's own driver, `chromedriver`, controls the browser. This module sends it the commands
//! of the WebDriver standard, which are JSON over HTTP.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::server::{Ports, Process};
use crate::{gateway, workspace};

/// Flags for Chromium. The driver adds more, which turn off background network requests.
const FLAGS: [&str; 8] = [
    "--headless",
    // With a pipe, the browser ends when the driver ends.
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--disable-component-update",
    "--hide-scrollbars",
    // Otherwise Chromium starts extra processes for each page, which double its CPU time.
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,SpareRendererForSitePerProcess",
    // Containers often have very little shared memory.
    "--disable-dev-shm-usage",
];
/// Maximum time until the driver answers or a page fulfils a condition, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

/// The driver's program, if it is installed.
pub fn program() -> Option<PathBuf> {
    workspace::on_path("chromedriver")
}

/// Starts a command that runs `conclave console`. Also returns the link that it prints.
///
/// # Errors
/// If the command ends without a link.
pub fn console(command: &mut Command) -> Result<(Process, String)> {
    let (mut process, mut link) = (Process::spawn(command.stdout(Stdio::piped()))?, String::new());
    BufReader::new(process.0.stdout.as_mut().context("no output")?).read_line(&mut link)?;
    ensure!(link.starts_with("http"), "conclave console has printed no link");
    Ok((process, link.trim_end().to_owned()))
}

/// A running driver.
#[derive(Debug)]
pub struct Browser {
    _driver: Process,
    url: String,
    _profiles: TempDir,
}

impl Browser {
    /// Starts the driver.
    ///
    /// # Errors
    /// If the driver is not installed or does not start.
    pub fn start() -> Result<Self> {
        let (profiles, port) = (tempfile::tempdir()?, Ports::free(1)[0].client);
        let mut driver = Command::new(program().context("chromedriver is not installed")?);
        driver.arg(format!("--port={port}")).env("TMPDIR", profiles.path()).stdout(Stdio::null());
        let url = format!("http://127.0.0.1:{port}");
        let browser = Self { _driver: Process::spawn(&mut driver)?, url, _profiles: profiles };
        let began = Instant::now();
        while let Err(error) = send(minreq::get(format!("{}/status", browser.url))) {
            ensure!(began.elapsed() < PATIENCE, "chromedriver does not answer: {error}");
            thread::sleep(POLL);
        }
        Ok(browser)
    }

    /// Opens an empty page, which shares no data with other pages. The page accepts certificates of
    /// unknown authorities, such as those that tests make.
    ///
    /// # Errors
    /// If the browser does not start.
    pub fn page(&self) -> Result<Page> {
        // Chromium refuses to run as root with its sandbox on. All pages come from our own servers.
        let mut flags = FLAGS.to_vec();
        flags.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let wanted = json!({"capabilities": {"alwaysMatch": {
            "acceptInsecureCerts": true,
            "timeouts": {"script": PATIENCE.as_millis()},
            "goog:chromeOptions": {"args": flags},
            "goog:loggingPrefs": {"browser": "SEVERE"},
        }}});
        let url = format!("{}/session", self.url);
        let session = send(minreq::post(&url).with_body(wanted.to_string()))?;
        let id = session["sessionId"].as_str().context("a session without an id")?;
        let page = Page { url: format!("{url}/{id}") };
        page.emulate("setFocusEmulationEnabled", json!({"enabled": true}))?;
        page.resize(1280, 800, false)?;
        Ok(page)
    }
}

/// Sends a command to the driver, and returns its result.
fn send(request: minreq::Request) -> Result<Value> {
    let answer = request.with_timeout(PATIENCE.as_secs()).send()?;
    let value = serde_json::from_slice::<Value>(answer.as_bytes())?["value"].take();
    ensure!(answer.status_code == 200, "{}", value["message"]);
    Ok(value)
}

/// Functions for the scripts of [`Page`]. `pick` finds a visible element by the beginning of its
/// text, so that a test can name a button by its label.
const FUNCTIONS: &str = "
const pick = (selector, text = '') => [...document.querySelectorAll(selector)].find((element) =>
  element.checkVisibility() &&
  // The text of a large element takes long to read.
  (!text || (element.ariaLabel ?? element.innerText).trim().startsWith(text)));
const text = (selector) => pick(selector)?.innerText.trim();";

/// A page in its own browser.
#[derive(Debug)]
pub struct Page {
    url: String,
}

impl Page {
    fn post(&self, command: &str, parameters: Value) -> Result<Value> {
        send(minreq::post(format!("{}/{command}", self.url)).with_body(parameters.to_string()))
    }

    /// Calls a method of Chromium for which WebDriver has no command.
    fn devtools(&self, method: &str, parameters: Value) -> Result<Value> {
        self.post("goog/cdp/execute", json!({"cmd": method, "params": parameters}))
    }

    fn emulate(&self, method: &str, parameters: Value) -> Result<()> {
        self.devtools(&format!("Emulation.{method}"), parameters).map(drop)
    }

    /// Opens a URL.
    ///
    /// # Errors
    /// If the address cannot be reached.
    pub fn open(&self, url: &str) -> Result<()> {
        self.post("url", json!({"url": url})).map(drop)
    }

    /// Sets the size of the page in pixels, and whether it uses the dark colour scheme.
    ///
    /// # Errors
    /// If the browser has ended.
    pub fn resize(&self, width: u32, height: u32, is_dark: bool) -> Result<()> {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.emulate("setDeviceMetricsOverride", size)?;
        let scheme = if is_dark { "dark" } else { "light" };
        let feature = json!({"name": "prefers-color-scheme", "value": scheme});
        self.emulate("setEmulatedMedia", json!({"features": [feature]}))
    }

    /// Runs the body of an asynchronous function in the page, and returns its result.
    ///
    /// # Errors
    /// If the script fails.
    pub fn run(&self, script: &str) -> Result<Value> {
        let body = format!("return (async () => {{ {FUNCTIONS}\n{script}\n}})()");
        self.post("execute/sync", json!({"script": body, "args": []})).context(script.to_owned())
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
        // Only a gesture of the user allows a page to copy text.
        let script = format!("{{ {FUNCTIONS}\n{found}.click() }}");
        let click = json!({"expression": script, "userGesture": true});
        let answer = self.devtools("Runtime.evaluate", click)?;
        ensure!(answer["exceptionDetails"].is_null(), "cannot click {found}: {answer}");
        Ok(())
    }

    /// Replaces the text of an input field, as if the user typed it.
    ///
    /// # Errors
    /// If no such input field appears before the timeout.
    pub fn fill(&self, selector: &str, text: &str) -> Result<()> {
        let found = format!("pick({})", json!(selector));
        self.until(&found)?;
        self.run(&format!("{found}.focus(); {found}.select()"))?;
        self.devtools("Input.insertText", json!({"text": text})).map(drop)
    }

    /// Presses a key, for example `Enter`.
    ///
    /// # Errors
    /// If this function does not know the key.
    pub fn press(&self, key: &str) -> Result<()> {
        let code = match key {
            "Enter" => "\u{E006}",
            "Escape" => "\u{E00C}",
            "End" => "\u{E010}",
            "ArrowLeft" => "\u{E012}",
            "ArrowDown" => "\u{E015}",
            character => character,
        };
        let strokes = ["keyDown", "keyUp"].map(|stroke| json!({"type": stroke, "value": code}));
        let keyboard = json!({"type": "key", "id": "keyboard", "actions": strokes});
        self.post("actions", json!({"actions": [keyboard]})).map(drop)
    }

    /// A picture of the visible part of the page, as PNG.
    ///
    /// # Errors
    /// If the browser has ended.
    pub fn screenshot(&self) -> Result<Vec<u8>> {
        gateway::decoded(&send(minreq::get(format!("{}/screenshot", self.url)))?)
    }

    /// The errors of the page since the last call: exceptions, missing files, and violations of the
    /// content security policy. Failed API calls do not count, because the page handles them.
    pub fn mistakes(&self) -> Vec<String> {
        let is_call = |entry: &Value| {
            entry["source"] == "network" && entry["message"].to_string().contains("/v3/")
        };
        match self.post("se/log", json!({"type": "browser"})) {
            Ok(Value::Array(log)) => {
                log.iter().filter(|entry| !is_call(entry)).map(Value::to_string).collect()
            }
            other => vec![format!("no log of the browser: {other:?}")],
        }
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let _ = send(minreq::delete(&self.url));
    }
}
