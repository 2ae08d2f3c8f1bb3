//! Headless Chromium, controlled through ChromeDriver (W3C WebDriver), to use the console as a
//! person does.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::wait::{DEADLINE, eventually};

/// Key of an element's id in WebDriver responses (WebDriver, section 11).
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

const DRIVER_STARTS: u32 = 3;
/// XPath predicates for the elements that a person can click now.
const REACHABLE: &str = "[not(ancestor-or-self::*[@hidden or @disabled])][ancestor::dialog or not(//dialog)]\
                         [self::summary or not(ancestor::details[not(@open)])]";

/// One browser window.
#[derive(Debug)]
pub struct Browser {
    driver: Child,
    address: SocketAddr,
    session: String,
    // Kept open, because the driver exits when it cannot write to its output.
    _output: BufReader<ChildStdout>,
    _profile: TempDir,
}

/// Whether Chromium, its driver and curl are installed. If not, the test is reported as skipped.
#[must_use]
pub fn is_there() -> bool {
    outrider_prerequisites::have(&["chromium", "chromedriver", "curl"])
}

/// Starts the driver, and reads from its output which port it has chosen. It chooses one that is free
/// for IPv6, and ends if that one is taken for IPv4.
fn start_driver() -> (Child, BufReader<ChildStdout>, u16) {
    for _ in 0..DRIVER_STARTS {
        let mut driver = Command::new("chromedriver")
            .arg("--port=0")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("chromedriver starts");
        let mut output = BufReader::new(driver.stdout.take().expect("piped"));
        let port = (&mut output).lines().map_while(Result::ok).find_map(|line| {
            line.rsplit_once("started successfully on port ")?.1.trim_end_matches('.').parse().ok()
        });
        match port {
            Some(port) => return (driver, output, port),
            None => drop(driver.wait()),
        }
    }
    panic!("chromedriver ended {DRIVER_STARTS} times");
}

/// The body of a response. The driver keeps the connection open even if the request asks it not to.
fn read(stream: &mut BufReader<TcpStream>) -> std::io::Result<Vec<u8>> {
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line)?;
        let Some((name, value)) = line.split_once(':') else {
            if line.trim().is_empty() {
                break;
            }
            continue;
        };
        if name.eq_ignore_ascii_case("content-length") {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    Ok(body)
}

impl Browser {
    /// Opens a window of the given size.
    #[must_use]
    pub fn open(width: u32, height: u32, dark: bool) -> Self {
        Self::open_in("en-US", width, height, dark)
    }

    /// Opens a window that asks for pages in this language, such as `de`.
    #[must_use]
    pub fn open_in(language: &str, width: u32, height: u32, dark: bool) -> Self {
        let profile = tempfile::tempdir().expect("a folder");
        let (driver, output, port) = start_driver();
        let mut args = vec![
            "--headless".to_owned(),
            "--disable-gpu".to_owned(),
            "--disable-quic".to_owned(),
            "--hide-scrollbars".to_owned(),
            "--no-first-run".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            "--lang=en-US".to_owned(),
            format!("--accept-lang={language}"),
            format!("--window-size={width},{height}"),
            format!("--user-data-dir={}", profile.path().display()),
        ];
        if dark {
            args.push("--blink-settings=preferredColorScheme=0".to_owned());
        }
        if rustix::process::geteuid().is_root() {
            // As root, Chromium starts only with this option.
            args.push("--no-sandbox".to_owned());
        }
        let mut browser = Self {
            driver,
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            session: String::new(),
            _output: output,
            _profile: profile,
        };
        let mut options = json!({ "args": args });
        if width < 500 {
            // Chromium has a minimum window width that is larger than a phone's screen.
            let metrics =
                json!({ "width": width, "height": height, "pixelRatio": 1.0, "touch": true });
            options["mobileEmulation"] = json!({ "deviceMetrics": metrics });
        }
        // The console's certificate is issued by the fabric's own CA.
        let wanted = json!({
            "acceptInsecureCerts": true, "goog:chromeOptions": options,
            "goog:loggingPrefs": { "browser": "ALL" },
            "timeouts": { "script": DEADLINE.as_millis() },
        });
        let answer =
            browser.call("POST", "/session", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        let answer = answer.unwrap_or_else(|error| panic!("Chromium starts: {error}"));
        browser.session = answer["sessionId"].as_str().expect("a session").to_owned();
        browser
    }

    /// Sends one WebDriver command.
    fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let mut stream = TcpStream::connect(self.address).map_err(|e| e.to_string())?;
        stream.set_read_timeout(Some(2 * DEADLINE)).map_err(|e| e.to_string())?;
        let body = if method == "POST" { body.to_string() } else { String::new() };
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            self.address,
            body.len()
        );
        stream.write_all(head.as_bytes()).map_err(|e| e.to_string())?;
        stream.write_all(body.as_bytes()).map_err(|e| e.to_string())?;
        let answer = read(&mut BufReader::new(stream)).map_err(|e| e.to_string())?;
        let answer: Value = serde_json::from_slice(&answer).map_err(|e| e.to_string())?;
        match answer["value"]["error"].as_str() {
            Some(error) => Err(format!("{error}: {}", answer["value"]["message"])),
            None => Ok(answer["value"].clone()),
        }
    }

    fn command(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        self.call(method, &format!("/session/{}{path}", self.session), body)
    }

    /// Opens a URL.
    pub fn go(&self, url: &str) {
        self.command("POST", "/url", &json!({ "url": url })).expect("the page loads");
    }

    /// Runs a script that returns a value.
    ///
    /// # Errors
    /// The error that the browser reports.
    pub fn script(&self, script: &str) -> Result<Value, String> {
        self.command("POST", "/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// The visible text of the page.
    #[must_use]
    pub fn text(&self) -> String {
        let text = self.script("return document.body.innerText").expect("a page");
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the page shows `wanted`, and returns the complete visible text.
    pub async fn shows(&self, wanted: &str) -> String {
        eventually(&format!("the page shows {wanted:?}"), async || {
            let text = self.text();
            if text.contains(wanted) { Ok(text) } else { Err(text) }
        })
        .await
    }

    fn find(&self, xpath: &str) -> Result<String, String> {
        let found =
            self.command("POST", "/element", &json!({ "using": "xpath", "value": xpath }))?;
        Ok(found[ELEMENT].as_str().ok_or("no element")?.to_owned())
    }

    /// Clicks the element at an XPath, as soon as it exists and is clickable.
    pub async fn click(&self, xpath: &str) {
        eventually(&format!("{xpath} can be clicked"), async || {
            let element = self.find(xpath)?;
            let clicked = self.command("POST", &format!("/element/{element}/click"), &json!({}));

            // The driver scrolls an element only to the window's edge, where a notice may cover it.
            if clicked.is_err() {
                let script = "arguments[0].scrollIntoView({ block: 'center' })";
                let request = json!({ "script": script, "args": [{ ELEMENT: element }] });
                self.command("POST", "/execute/sync", &request)?;
            }
            clicked.map(drop)
        })
        .await;
    }

    /// Clicks the first link or button with this text that is not folded away or behind a dialog.
    pub async fn press(&self, text: &str) {
        let control = "self::a or self::button or self::summary";
        self.click(&format!("//*[{control}][normalize-space()={text:?}]{REACHABLE}")).await;
    }

    /// Double-clicks a button that confirms a preview, and sends its request three times: twice at
    /// once, and again after the answers. Fails unless all three succeed with the same answer.
    pub async fn confirm_twice(&self, xpath: &str) {
        const REPEAT: &str = "
            const send = fetch;
            window.confirmations = null;
            window.fetch = async (url, request) => {
              if (request.method === 'GET' || !request.headers['x-outrider-preview']) {
                return send(url, request);
              }
              window.fetch = send;
              const answers = await Promise.all([send(url, request), send(url, request)]);
              answers.push(await send(url, request));
              const read = async (answer) => `${answer.status} ${await answer.clone().text()}`;
              window.confirmations = await Promise.all(answers.map(read));
              return answers[0];
            };";
        self.script(REPEAT).expect("a page");
        self.double_click(xpath).await;

        let answers = eventually("the page confirms a preview", async || {
            let answers = self.script("return window.confirmations")?;
            serde_json::from_value::<[String; 3]>(answers).map_err(|_| self.text())
        })
        .await;
        assert!(answers[0].starts_with("200 "), "{answers:?}");
        assert!(answers.iter().all(|answer| *answer == answers[0]), "{answers:?}");
    }

    /// Double-clicks the element at an XPath, as soon as it exists and is enabled.
    pub async fn double_click(&self, xpath: &str) {
        eventually(&format!("{xpath} can be double-clicked"), async || {
            let element = json!({ ELEMENT: self.find(&format!("({xpath})[not(@disabled)]"))? });
            let scroll = "arguments[0].scrollIntoView({ block: 'center' })";
            self.command("POST", "/execute/sync", &json!({ "script": scroll, "args": [element] }))?;

            let point = json!({ "type": "pointerMove", "origin": element, "x": 0, "y": 0 });
            let down = json!({ "type": "pointerDown", "button": 0 });
            let up = json!({ "type": "pointerUp", "button": 0 });
            let actions = json!([point, down, up, down, up]);
            let mouse = json!({ "type": "pointer", "id": "mouse", "actions": actions });
            self.command("POST", "/actions", &json!({ "actions": [mouse] })).map(drop)
        })
        .await;
    }

    /// Waits until the page refuses a confirmation, and returns the differences that it lists.
    pub async fn shows_differences(&self) -> String {
        eventually("the page shows what has changed", async || {
            let list = self.script("return document.querySelector('.differences')?.innerText")?;
            list.as_str().map(str::to_owned).ok_or_else(|| self.text())
        })
        .await
    }

    /// Loads the page again, as F5 does.
    pub fn reload(&self) {
        self.command("POST", "/refresh", &json!({})).expect("the page loads");
    }

    /// Presses the browser's Back.
    pub fn back(&self) {
        self.command("POST", "/back", &json!({})).expect("the page loads");
    }

    /// Clicks the check box or radio button whose label begins with this text.
    pub async fn choose(&self, text: &str) {
        let label = format!("//label[starts-with(normalize-space(), {text:?})]");
        self.click(&format!("{label}{REACHABLE}/input")).await;
    }

    /// Chooses an option in the last list that has it.
    pub async fn select(&self, text: &str) {
        let option = format!("(//option[.={text:?}])[last()]");
        self.click(&option).await;
        // Unlike a person's click, the driver's fires no `input` event.
        let found = format!("document.evaluate({}, document).iterateNext()", json!(option));
        let fire = ".parentElement.dispatchEvent(new Event('input', { bubbles: true }))";
        self.script(&format!("{found}?{fire}")).expect("a page");
    }

    /// Opens a page of the console, such as `vms/web`.
    pub fn visit(&self, page: &str) {
        let address = json!(format!("#/{page}"));
        self.script(&format!("location.hash = {address}")).expect("it goes there");
    }

    /// Whether the page needs no horizontal scrolling.
    #[must_use]
    pub fn fits_its_window(&self) -> bool {
        let fits = self.script("return document.documentElement.scrollWidth <= innerWidth");
        fits.expect("a width") == true
    }

    /// Types into the field with this name.
    pub async fn fill(&self, name: &str, text: &str) {
        self.type_into(&format!("//*[self::input or self::textarea][@name={name:?}]"), text).await;
    }

    /// Replaces the text of the field at an XPath.
    pub async fn type_into(&self, xpath: &str, text: &str) {
        eventually(&format!("{xpath} can be filled in"), async || {
            let element = self.find(xpath)?;
            self.command("POST", &format!("/element/{element}/clear"), &json!({}))?;
            let value = json!({ "text": text });
            self.command("POST", &format!("/element/{element}/value"), &value).map(drop)
        })
        .await;
    }

    /// Presses the link or button with this text by keyboard alone: Tab until it has the focus, then
    /// Enter.
    pub async fn reach(&self, text: &str) {
        const TAB: char = '\u{e004}';
        const ENTER: char = '\u{e007}';
        eventually(&format!("the keyboard reaches {text:?}"), async || {
            let focus = self.script("return document.activeElement.innerText")?;
            if focus == text {
                return self.strike(ENTER);
            }
            self.strike(TAB)?;
            Err(format!("{focus}"))
        })
        .await;
    }

    /// Sends a key to the element that has the focus. Keys such as Tab have the driver's codes.
    ///
    /// # Errors
    ///
    /// Nothing has the focus.
    pub fn strike(&self, key: char) -> Result<(), String> {
        let active = self.command("GET", "/element/active", &Value::Null)?;
        let element = active[ELEMENT].as_str().ok_or("nothing has the focus")?;

        self.command("POST", &format!("/element/{element}/value"), &json!({ "text": key }))
            .map(drop)
    }

    /// What hinders people with disabilities on the page, as axe-core finds it: serious faults only.
    /// `None` if axe-core is not installed.
    #[must_use]
    pub fn barriers(&self) -> Option<Vec<String>> {
        let axe = std::fs::read_to_string(outrider_prerequisites::cached("axe/axe.min.js")?)
            .expect("axe-core");
        self.script(&axe).expect("it loads");
        let script = "const done = arguments[0]; axe.run().then((found) => done(found.violations.filter((one) => \
                      ['serious', 'critical'].includes(one.impact)).map((one) => `${one.id}: ${one.nodes[0].html}`)))";
        let found =
            self.command("POST", "/execute/async", &json!({ "script": script, "args": [] }));
        let found = found.expect("it ends");
        Some(found.as_array().into_iter().flatten().map(ToString::to_string).collect())
    }

    /// Errors logged by the page's scripts, and violations of its content security policy.
    #[must_use]
    pub fn complaints(&self) -> Vec<String> {
        let log = self.command("POST", "/se/log", &json!({ "type": "browser" }));
        let log = log.expect("a log");
        let severe = log.as_array().into_iter().flatten().filter(|line| line["level"] == "SEVERE");
        severe.map(|line| line["message"].to_string()).collect()
    }

    /// Saves a screenshot as PNG.
    pub fn picture(&self, path: &Path) {
        let picture = self.command("GET", "/screenshot", &Value::Null).expect("a picture");
        let mut decoder = Command::new("base64")
            .arg("-d")
            .stdin(Stdio::piped())
            .stdout(std::fs::File::create(path).expect("a file"))
            .spawn()
            .expect("base64 is there");
        let mut stdin = decoder.stdin.take().expect("piped");
        stdin.write_all(picture.as_str().unwrap_or_default().as_bytes()).expect("written");
        drop(stdin);
        assert!(decoder.wait().expect("it ends").success(), "a picture");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver closes its browser and then exits.
        let _ = self.command("DELETE", "", &Value::Null);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
