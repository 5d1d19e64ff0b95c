//! Reads secrets from files. Clients and other nodes read the same file, so a secret is never decoded or
//! cleaned. Bytes that an editor does not show cause a warning instead.

use aikv_sys::util::text::io_error_text;
use std::path::Path;

/// The contents of a file with a password.
pub struct SecretFile {
    /// The bytes without the line break that editors and `echo` append.
    pub secret: Vec<u8>,
    /// Names the file and the invisible bytes of the secret, if it has any.
    pub warning: Option<String>,
}

impl SecretFile {
    /// Reads the file at `path`.
    ///
    /// # Errors
    /// Fails if the file is empty or cannot be read.
    pub fn read(path: &Path) -> Result<SecretFile, String> {
        let text =
            std::fs::read(path).map_err(|error| format!("{}: {}", path.display(), io_error_text(&error)))?;
        let line =
            text.strip_suffix(b"\n").map_or(&text[..], |line| line.strip_suffix(b"\r").unwrap_or(line));
        if line.is_empty() {
            return Err(format!("{}: the file is empty", path.display()));
        }
        let warning = encoding_warning(path, line).or_else(|| edge_warning(path, line));
        Ok(SecretFile { secret: line.to_vec(), warning })
    }
}

pub(super) fn encoding_warning(path: &Path, secret: &[u8]) -> Option<String> {
    let cause = match aikv_sys::file::marked_encoding(secret) {
        Some(encoding) => format!("has the byte order mark of {encoding}"),
        // ASCII in UTF-16. A random binary secret has a few zeros too.
        None if secret.len() > 1 && secret.chunks_exact(2).all(|unit| unit.contains(&0)) => {
            "is in UTF-16".to_owned()
        }
        None => return None,
    };
    let path = path.display();
    Some(format!("{path} {cause}, so the secret has invisible bytes. Save the file as UTF-8 without a mark"))
}

fn edge_warning(path: &Path, secret: &[u8]) -> Option<String> {
    let is_invisible = |c: char| c.is_whitespace() || c.is_control();
    let text = String::from_utf8_lossy(secret);
    (text.starts_with(is_invisible) || text.ends_with(is_invisible)).then(|| {
        format!(
            "{} has a space, a blank line or a control character at an end, which is part of the password",
            path.display()
        )
    })
}
