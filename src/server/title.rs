//! The server mode, and the process title shown by `ps` (`proc-title-template`).

use super::Server;
use crate::sys::process;

impl Server {
    /// Updates the process title if `set-proc-title` is enabled.
    pub fn set_process_title(&self) {
        if self.config.set_proc_title {
            process::set_title(&self.process_title());
        }
    }

    /// Returns the mode reported by INFO and HELLO.
    pub fn mode(&self) -> &'static str {
        if self.config.cluster_enabled { "cluster" } else { "standalone" }
    }

    fn process_title(&self) -> String {
        let config = &self.config;
        let port = if config.port > 0 { config.port } else { config.tls_port };
        let address = match config.bind.first() {
            Some(bind) if port > 0 => format!("{}:{port}", bind.trim_start_matches('-')),
            _ => config.unixsocket.clone(),
        };
        let (port, tls_port) = (config.port.to_string(), config.tls_port.to_string());
        let variables = [
            ("{title}", self.env.process.argv0.as_str()),
            ("{listen-addr}", address.as_str()),
            ("{server-mode}", if config.cluster_enabled { "[cluster]" } else { "" }),
            ("{port}", port.as_str()),
            ("{tls-port}", tls_port.as_str()),
            ("{unixsocket}", config.unixsocket.as_str()),
            ("{config-file}", self.env.process.config_file.as_str()),
        ];
        let expand = |text: String, (name, value): (&str, &str)| text.replace(name, value);
        variables.into_iter().fold(config.proc_title_template.clone(), expand).trim_end().to_string()
    }
}
