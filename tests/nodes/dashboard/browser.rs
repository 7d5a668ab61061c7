//! Controls Chromium through ChromeDriver.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::support::office::{Background, Office, curl};
use crate::support::{require_tool, until};

const DRIVER: &str = "http://127.0.0.1:9515";
const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --no-proxy-server --disable-sync \
                     --disable-background-networking --disable-component-update --disable-dev-shm-usage";
/// Only the last lines of a log are checked, because hundreds of similar lines take a long time.
const AXE_FINDINGS: &str = "axe
    .run({ exclude: ['.line:nth-last-child(n+13)'] }, { resultTypes: ['violations'], preload: false })
    .then(result => result.violations
    .filter(rule => ['serious', 'critical'].includes(rule.impact))
    .map(rule => [rule.id, rule.nodes[0].html, rule.nodes[0].failureSummary]))";
/// The key under which WebDriver returns an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// The name of a screen, its width and its height.
pub(crate) type Screen = (&'static str, u32, u32);
pub(crate) const DESKTOP: Screen = ("desktop", 1280, 800);
pub(crate) const PHONE: Screen = ("phone", 375, 740);

pub(crate) struct Browser {
    _driver: Background,
    namespace: String,
    session: String,
    /// The first node's dashboard.
    pub(crate) origin: String,
}

impl Browser {
    pub(crate) fn start(office: &Office) -> Result<Self> {
        let origin = format!("http://{}:7980", office.cluster.hosts[0].node.address);
        let driver = office.spawn("chromedriver", &["--port=9515"])?;
        let mut browser = Self { _driver: driver, namespace: office.namespace.clone(), session: String::new(), origin };
        until("ChromeDriver responds", || office.curl(&[&format!("{DRIVER}/status")]))?;

        // Chromium's sandbox does not work for root.
        let flags: Vec<&str> =
            FLAGS.split(' ').chain(nix::unistd::geteuid().is_root().then_some("--no-sandbox")).collect();
        let wanted = json!({
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "args": flags },
            "goog:loggingPrefs": { "browser": "SEVERE" },
        });
        let session = browser.call("/session", json!({ "capabilities": { "alwaysMatch": wanted } }))?;
        browser.session = format!("/session/{}", session["sessionId"].as_str().context("expected a session")?);

        browser.call("/timeouts", json!({ "script": 60_000 }))?;
        browser.resize(DESKTOP)?;
        Ok(browser)
    }

    fn call(&self, path: &str, body: Value) -> Result<Value> {
        let url = format!("{DRIVER}{}{path}", self.session);
        // A script can be too long for a command line.
        let body = body.to_string();
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, &body)?;

        let reply =
            curl(&self.namespace, &["--json", &format!("@{}", file.path().display()), "--header", "Expect:", &url])?;
        ensure!(reply.status == 200, "{path} {body:.400}: {}", reply.body.chars().take(400).collect::<String>());
        Ok(serde_json::from_str::<Value>(&reply.body)?["value"].take())
    }

    fn devtools(&self, command: &str, parameters: Value) -> Result<Value> {
        self.call("/goog/cdp/execute", json!({ "cmd": command, "params": parameters }))
    }

    pub(crate) fn sign_in(&self, office: &Office) -> Result<()> {
        self.follow_link(&office.ok(0, &["dashboard", "--no-open"])?)
    }

    /// Opens a sign-in link, and presses its button.
    pub(crate) fn follow_link(&self, link: &str) -> Result<()> {
        self.call("/url", json!({ "url": link.trim() }))?;
        self.click("[data-welcome] button")?;
        self.has(".sidebar", 1)
    }

    /// Fails if axe-core has a serious or critical finding on the current page.
    pub(crate) fn check_accessibility(&self) -> Result<()> {
        let axe = fs::read_to_string(require_tool("axe/node_modules/axe-core/axe.min.js")?)?;
        let script = format!("{axe}\n; return {AXE_FINDINGS}");
        let findings = self.call("/execute/sync", json!({ "script": script, "args": [] }))?;
        ensure!(findings == json!([]), "axe-core reports {findings:#}");
        Ok(())
    }

    pub(crate) fn set_time_zone(&self, zone: &str) -> Result<()> {
        self.devtools("Emulation.setTimezoneOverride", json!({ "timezoneId": zone })).map(drop)
    }

    pub(crate) fn resize(&self, (_, width, height): Screen) -> Result<()> {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics).map(drop)
    }

    pub(crate) fn prefer_theme(&self, theme: &str) -> Result<()> {
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": theme }] });
        self.devtools("Emulation.setEmulatedMedia", features).map(drop)
    }

    /// Opens a page, and marks it so that [`Self::check_not_reloaded`] can detect a reload.
    pub(crate) fn open(&self, path: &str) -> Result<()> {
        self.call("/url", json!({ "url": format!("{}{path}", self.origin) }))?;
        self.evaluate("window.isMarked = true").map(drop)
    }

    pub(crate) fn check_not_reloaded(&self) -> Result<()> {
        ensure!(self.evaluate("window.isMarked")? == true, "the page was reloaded");
        Ok(())
    }

    pub(crate) fn evaluate(&self, expression: &str) -> Result<Value> {
        self.call("/execute/sync", json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Returns the visible text of all elements that match a selector, with single spaces between the words.
    pub(crate) fn texts(&self, selector: &str) -> Result<Vec<String>> {
        let read = r"map(element => element.innerText.replace(/\s+/g, ' ').trim())";
        Ok(serde_json::from_value(
            self.evaluate(&format!("[...document.querySelectorAll({})].{read}", json!(selector)))?,
        )?)
    }

    /// Waits until an element that matches a selector contains a text.
    pub(crate) fn shows(&self, selector: &str, wanted: &str) -> Result<()> {
        until(&format!("{selector} shows {wanted:?}"), || {
            ensure!(self.texts(selector)?.iter().any(|text| text.contains(wanted)), "{:?}", self.texts("body")?);
            Ok(())
        })
    }

    /// Waits until exactly `count` elements match a selector.
    pub(crate) fn has(&self, selector: &str, count: usize) -> Result<()> {
        until(&format!("{count} elements match {selector}"), || {
            let found = self.texts(selector)?.len();
            ensure!(found == count, "{found} match in {:?}", self.texts("body")?);
            Ok(())
        })
    }

    /// Sends a command to an element. It is retried, because a live update can replace the element.
    fn on_element(&self, selector: &str, command: &str, body: &Value) -> Result<()> {
        until(&format!("{selector} accepts a {command}"), || {
            let element = self.call("/element", json!({ "using": "css selector", "value": selector }))?;
            let id = element[ELEMENT].as_str().context("expected an element")?;
            self.call(&format!("/element/{id}/{command}"), body.clone()).map(drop)
        })
    }

    pub(crate) fn click(&self, selector: &str) -> Result<()> {
        self.on_element(selector, "click", &json!({}))
    }

    pub(crate) fn fill(&self, selector: &str, text: &str) -> Result<()> {
        self.on_element(selector, "clear", &json!({}))?;
        self.on_element(selector, "value", &json!({ "text": text }))
    }

    /// Presses keys in whichever element has the focus.
    pub(crate) fn press(&self, keys: &str) -> Result<()> {
        let strokes =
            keys.chars().flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": strokes.collect::<Vec<_>>() });
        self.call("/actions", json!({ "actions": [keyboard] })).map(drop)
    }

    /// Returns the script errors, policy violations and failed requests since the last call.
    pub(crate) fn errors(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.call("/se/log", json!({ "type": "browser" }))?)?)
    }

    pub(crate) fn screenshot(&self, name: &str) -> Result<()> {
        let Some(directory) = std::env::var_os("SHOAL_SCREENSHOTS") else { return Ok(()) };
        let picture = self.devtools("Page.captureScreenshot", json!({}))?;
        let bytes = BASE64_STANDARD.decode(picture["data"].as_str().context("expected a picture")?)?;
        Ok(fs::write(Path::new(&directory).join(format!("{name}.png")), bytes)?)
    }
}
