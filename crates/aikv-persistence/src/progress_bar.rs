//! A progress bar for the tools that read large files. The bar is drawn only when the output is a terminal.

use aikv_sys::clock::Clock;
use std::io::{self, IsTerminal, Read, Write};

/// Interval between redraws. The first draw is also delayed by this much, so that fast runs show no bar.
const REDRAW_INTERVAL_NS: u64 = 200_000_000;
/// Width of the bar in characters.
const WIDTH: u64 = 40;
/// Erases the rest of the line.
const ERASE: &[u8] = b"\x1b[K";

fn is_interactive() -> bool {
    io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// A progress bar on standard error, which is erased on drop.
pub struct ProgressBar {
    /// `None` unless the output is interactive.
    clock: Option<Clock>,
    drawn_ns: u64,
}

impl Default for ProgressBar {
    fn default() -> ProgressBar {
        let clock = is_interactive().then(Clock::real);
        ProgressBar { drawn_ns: clock.as_ref().map_or(0, Clock::mono_ns), clock }
    }
}

impl ProgressBar {
    /// Returns false if the output is no terminal, so that nothing is drawn.
    pub fn is_shown(&self) -> bool {
        self.clock.is_some()
    }

    /// Erases any bar, so that a line can be printed in its place.
    pub fn erase() {
        if is_interactive() {
            let _ignored = io::stderr().write_all(ERASE);
        }
    }

    /// Redraws the bar, unless that has happened recently.
    pub fn draw(&mut self, done: u64, total: u64) {
        if let Some(now_ns) = self.clock.as_ref().map(Clock::mono_ns)
            && now_ns - self.drawn_ns >= REDRAW_INTERVAL_NS
        {
            self.drawn_ns = now_ns;
            let _ignored = write!(io::stderr(), "{}\r", render(done, total));
        }
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        ProgressBar::erase();
    }
}

/// A reader that draws a [`ProgressBar`] as it is consumed.
pub struct ProgressReader<R> {
    source: R,
    bar: ProgressBar,
    done: u64,
    total: u64,
}

impl<R: Read> ProgressReader<R> {
    /// Wraps a source of `total` bytes.
    pub fn new(source: R, total: u64) -> ProgressReader<R> {
        ProgressReader { source, bar: ProgressBar::default(), done: 0, total }
    }
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buf)?;
        self.done += count as u64;
        self.bar.draw(self.done, self.total);
        Ok(count)
    }
}

fn render(done: u64, total: u64) -> String {
    let scaled = |scale: u64| (done.min(total) * scale).checked_div(total).unwrap_or(scale);
    let full = scaled(WIDTH) as usize;
    let (full, empty) = ("#".repeat(full), ".".repeat(WIDTH as usize - full));
    format!("[{full}{empty}] {:3}%", scaled(100))
}

/// A standard output writer that erases the progress bar before each line.
pub struct ProgressStdout {
    interactive: bool,
    /// True if the next write starts a line, where the bar may be showing.
    at_line_start: bool,
}

impl ProgressStdout {
    /// Creates the writer, and detects whether the output is interactive.
    pub fn new() -> ProgressStdout {
        ProgressStdout { interactive: is_interactive(), at_line_start: true }
    }
}

impl Default for ProgressStdout {
    fn default() -> ProgressStdout {
        ProgressStdout::new()
    }
}

impl Write for ProgressStdout {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let mut out = io::stdout();
        if self.interactive && self.at_line_start {
            out.write_all(ERASE)?;
        }
        let count = out.write(buf)?;
        self.at_line_start = buf[..count].ends_with(b"\n");
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn renders_progress_clamped_to_total() {
        assert_eq!(super::render(0, 10), format!("[{}]   0%", ".".repeat(40)));
        assert_eq!(super::render(5, 10), format!("[{}{}]  50%", "#".repeat(20), ".".repeat(20)));
        assert_eq!(super::render(11, 10), format!("[{}] 100%", "#".repeat(40)));
        assert_eq!(super::render(0, 0), format!("[{}] 100%", "#".repeat(40)));
    }
}
