//! A progress bar for `--check-aof` and `--check-rdb`. The bar is drawn only when the output is a terminal.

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

/// A reader that draws a progress bar on standard error as it is consumed.
pub struct ProgressReader<R> {
    source: R,
    bar: Option<ProgressBar>,
}

struct ProgressBar {
    clock: Clock,
    done: u64,
    total: u64,
    drawn_ns: u64,
}

impl<R: Read> ProgressReader<R> {
    /// Wraps a source of `total` bytes.
    pub fn new(source: R, total: u64) -> ProgressReader<R> {
        let bar = |clock: Clock| ProgressBar { done: 0, total, drawn_ns: clock.mono_ns(), clock };
        ProgressReader { source, bar: is_interactive().then(|| bar(Clock::real())) }
    }
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buf)?;
        if let Some(bar) = &mut self.bar {
            bar.done += count as u64;
            let now_ns = bar.clock.mono_ns();
            if now_ns - bar.drawn_ns >= REDRAW_INTERVAL_NS {
                bar.drawn_ns = now_ns;
                let _ignored = write!(io::stderr(), "{}\r", render(bar.done, bar.total));
            }
        }
        Ok(count)
    }
}

impl<R> Drop for ProgressReader<R> {
    fn drop(&mut self) {
        if self.bar.is_some() {
            let _ignored = io::stderr().write_all(ERASE);
        }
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
