//! `--contains`: searches every file of a source, whatever its role is, so that no kind of copy is missed.

use super::source::{Reader, Source};
use crate::backup::store::{self, Store, join};
use crate::replay::datasets::{is_archive, is_local};
use crate::{CommandResult, Failure, ToolResult, count, dump, report};
use aikv_persistence::contains::FileSearch;
use aikv_persistence::progress_bar::ProgressReader;
use aikv_persistence::rdb::probe::Probe;
use aikv_sys::file;
use aikv_sys::util::text::io_error_text;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

struct Search<'a> {
    reader: &'a Reader<'a>,
    probe: Probe,
    files: u64,
    found: u64,
    unchecked: u64,
}

pub(super) fn run(reader: &Reader<'_>, Source(path): &Source, text: &[u8]) -> CommandResult {
    let mut search = Search { reader, probe: Probe::new(&spellings(text)), files: 0, found: 0, unchecked: 0 };
    // A manifest stands for the files of its AOF.
    let is_manifest = is_local(path) && path.extension().is_some_and(|suffix| suffix == "manifest");
    let path = if is_manifest { file::directory_of(path) } else { path.as_path() };
    search.search_source(path, &path.to_string_lossy())?;
    let Search { files, found, unchecked, .. } = search;
    report(&format!("Searched {}: {found} with the text, {unchecked} unchecked.", count(files, "file")));
    match (files, found, unchecked) {
        (0, _, 0) => Err(format!("{} has no files", path.display()).into()),
        (_, 0, 0) => Ok(()),
        (_, _, 0) => Err(Failure::Found),
        _ => Err(Failure::Reported),
    }
}

/// Returns the text as it is, and as JSON has it, with and without escapes for the characters beyond ASCII.
fn spellings(text: &[u8]) -> Vec<Vec<u8>> {
    let mut all = vec![text.to_vec()];
    if let Ok(text) = str::from_utf8(text) {
        let quoted = serde_json::Value::from(text).to_string();
        let json = &quoted[1..quoted.len() - 1];
        let escape =
            |unit| if unit < 0x80 { char::from(unit as u8).into() } else { format!("\\u{unit:04x}") };
        all.extend([
            json.into(),
            json.encode_utf16().map(|unit: u16| escape(unit)).collect::<String>().into(),
        ]);
    }
    all.dedup();
    all
}

impl Search<'_> {
    fn search_source(&mut self, path: &Path, name: &str) -> ToolResult<()> {
        if is_archive(path) {
            let extracted = self.reader.extract(path)?;
            return self.search_source(extracted.path(), name);
        }
        if is_local(path) && !file::is_dir(path).map_err(|error| io_error_text(&error))? {
            return self.search_file(name, dump::open(path));
        }
        self.search_dir(&*store::open(&path.to_string_lossy())?, "", name)
    }

    fn search_dir(&mut self, store: &dyn Store, dir: &str, dir_name: &str) -> ToolResult<()> {
        let mut files: BTreeMap<_, _> = match store.list(dir) {
            // A socket or a pipe stores nothing.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => return Ok(()),
            listed => {
                listed.map_err(|e| io_error_text(&e))?.into_iter().map(|it| (it.name, it.bytes)).collect()
            }
        };
        while let Some((mut file, mut bytes)) = files.pop_first() {
            // The store joins the numbered parts that a large file has in an archive.
            if let Some(whole) = file.strip_suffix(".000000").filter(|_| bytes.is_some()) {
                let later: u64 = (1..).map_while(|part| files.remove(&format!("{whole}.{part:06}"))?).sum();
                (file, bytes) = (whole.to_owned(), bytes.map(|first| first + later));
            }
            let (path, name) = (join(dir, &file), join(dir_name, &file));
            let location = store.describe(&path);
            let result = match bytes {
                // S3 lists a directory marker without a name.
                _ if file.is_empty() && bytes == Some(0) => Ok(()),
                None => self.search_dir(store, &path, &name),
                Some(_) if is_archive(Path::new(&location)) => {
                    self.search_source(Path::new(&location), &name)
                }
                Some(bytes) => {
                    let input = store.read(&path).and_then(|it| dump::decode(ProgressReader::new(it, bytes)));
                    self.search_file(&name, input)
                }
            };
            if let Err(reason) = result {
                self.report_unchecked(&name, &reason);
            }
        }
        Ok(())
    }

    fn search_file(&mut self, name: &str, input: io::Result<Box<dyn Read + '_>>) -> ToolResult<()> {
        let (mut last, mut is_found) = (None, false);
        let on_match = &mut |place: Option<String>| {
            if !is_found || (place.is_some() && place != last) {
                report(&format!("{name}: {}", place.as_deref().unwrap_or("found, without a key")));
            }
            (last, is_found) = (place, true);
        };
        let mut search =
            FileSearch { probe: &self.probe, read_wal: aikv_cluster::wal::read_payloads, on_match };
        if let Err(error) = input.and_then(|mut input| search.run(name, &mut input)) {
            self.report_unchecked(name, &io_error_text(&error));
        }
        self.files += 1;
        self.found += u64::from(is_found);
        Ok(())
    }

    fn report_unchecked(&mut self, name: &str, reason: &str) {
        self.unchecked += 1;
        report(&format!("{name}: unchecked: {reason}"));
    }
}
