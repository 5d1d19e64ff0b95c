//! Drives a headless Chromium through the DevTools protocol, with a minimal WebSocket client.

use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A headless browser with one open page.
pub struct Browser {
    child: Child,
    socket: TcpStream,
}

impl Browser {
    /// Opens `url`. The browser stores its profile in the directory `profile`.
    pub fn open(url: &str, profile: &Path) -> Browser {
        let mut command = Command::new("chromium");
        command.args(["--headless=new", "--no-sandbox", "--disable-gpu", "--remote-debugging-port=0"]);
        command.arg("--disable-dev-shm-usage"); // /dev/shm is small in containers
        command.arg(format!("--user-data-dir={}", profile.display())).arg(url);
        let mut child =
            command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("chromium starts");
        let mut log = BufReader::new(child.stderr.take().expect("piped"));
        let mut line = String::new();
        while !line.contains("ws://127.0.0.1:") {
            line.clear();
            assert!(log.read_line(&mut line).expect("text") > 0, "chromium exited");
        }
        std::thread::spawn(move || std::io::copy(&mut log, &mut std::io::sink()));
        let port =
            line.split("ws://127.0.0.1:").nth(1).and_then(|rest| rest.split('/').next()).expect("a port");
        let socket = (0..200).find_map(|_| {
            std::thread::sleep(Duration::from_millis(50));
            connect(port.parse().expect("a port"), url)
        });
        Browser { child, socket: socket.expect("the page opens") }
    }

    /// Evaluates a JavaScript expression in the page and returns its value as JSON.
    pub fn evaluate(&mut self, expression: &str) -> String {
        let result =
            self.call("Runtime.evaluate", json!({ "returnByValue": true, "expression": expression }));
        assert!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        result["result"]["value"].to_string()
    }

    /// Calls a DevTools method. Returns its result, or null if a navigation has interrupted the call.
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.send(&json!({ "id": 1, "method": method, "params": params }).to_string());
        loop {
            let mut response: Value = serde_json::from_str(&self.receive()).expect("JSON");
            if response["id"] == 1 {
                return response["result"].take();
            }
        }
    }

    /// Narrows the window to the width of a phone, and asserts that the page does not scroll sideways or cut
    /// off a cell.
    pub fn assert_fits_phone(&mut self) {
        let size = json!({ "width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
        self.wait_for("innerWidth === 360");
        let cut_off = "[...document.querySelectorAll('html, section, td')]\
                       .filter(e => e.scrollWidth > e.clientWidth + 1).map(e => e.innerText)";
        assert_eq!(self.evaluate(cut_off), "[]");
    }

    /// Waits until a JavaScript expression is true. Panics after 30 seconds. An exception counts as false,
    /// because the page may still be loading.
    pub fn wait_for(&mut self, expression: &str) {
        for _ in 0..300 {
            if self.evaluate(&format!("try {{ {expression} }} catch {{ false }}")) == "true" {
                return;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        panic!("still false after 30 seconds: {expression}\n{}", self.evaluate("document.body.innerText"));
    }

    /// Sends a WebSocket text frame with an all-zero mask.
    fn send(&mut self, text: &str) {
        let mut frame = vec![0x81, 0x80 | 126];
        frame.extend_from_slice(&(text.len() as u16).to_be_bytes());
        frame.extend_from_slice(&[0; 4]);
        frame.extend_from_slice(text.as_bytes());
        self.socket.write_all(&frame).expect("send frame");
    }

    fn receive(&mut self) -> String {
        let mut read = |len: usize| {
            let mut bytes = vec![0; len];
            self.socket.read_exact(&mut bytes).expect("read frame");
            bytes
        };
        let len = match read(2)[1] {
            126 => read(2).iter().fold(0, |len, byte| len << 8 | usize::from(*byte)),
            127 => read(8).iter().fold(0, |len, byte| len << 8 | usize::from(*byte)),
            len => usize::from(len),
        };
        String::from_utf8_lossy(&read(len)).into_owned()
    }
}

/// Opens the page's DevTools WebSocket. Returns `None` if the page is not available yet.
fn connect(port: u16, url: &str) -> Option<TcpStream> {
    let mut list = TcpStream::connect(("127.0.0.1", port)).ok()?;
    write!(list, "GET /json/list HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n").ok()?;
    list.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
    let mut text = Vec::new();
    let _kept_open = list.read_to_end(&mut text);
    let text = String::from_utf8_lossy(&text).into_owned();
    let page = text.split("}, {").find(|page| page.contains(url))?;
    let address = page.split("\"webSocketDebuggerUrl\": \"ws://").nth(1)?.split('"').next()?;
    let path = &address[address.find('/')?..];
    let mut socket = TcpStream::connect(("127.0.0.1", port)).ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(30))).ok()?;
    write!(
        socket,
        "GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    .ok()?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte).ok()?;
        head.push(byte[0]);
    }
    head.starts_with(b"HTTP/1.1 101").then_some(socket)
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _already_exited = self.child.kill();
        let _already_exited = self.child.wait();
    }
}
