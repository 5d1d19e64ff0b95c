//! Loads certificates and private keys from PEM files. Every error is one line for the operator, in the form
//! `option path: problem; advice`.

use super::TlsError;
use aikv_sys::file::read_user_text;
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use pkcs8::EncryptedPrivateKeyInfoRef;
use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};

/// A PEM file and the option that refers to it.
#[derive(Clone, Copy)]
pub(super) struct PemFile<'a> {
    pub(crate) option: &'static str,
    pub(crate) path: &'a str,
}

impl PemFile<'_> {
    /// Formats an error message about this file.
    pub(crate) fn error(&self, reason: &str, advice: &str) -> TlsError {
        file_error(self.option, Path::new(self.path), reason, advice)
    }

    /// Returns the absolute path in quotes, for a command that the operator can run in any directory.
    pub(super) fn shell_path(&self) -> String {
        let path = std::path::absolute(self.path).unwrap_or_else(|_| PathBuf::from(self.path));
        format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
    }

    /// Formats the error for a key that is usable, but encrypted in an unsupported way.
    fn encryption_error(&self, reason: &str) -> TlsError {
        let command = format!("openssl pkcs8 -topk8 -v2 aes-256-cbc -in {} -out new.key", self.shell_path());
        self.error(reason, &format!("convert it with: {command}"))
    }

    fn read(&self) -> Result<Vec<u8>, TlsError> {
        let advice = "check that the file exists and the server can read it";
        read_user_text(self.path).map_err(|error| self.error(&io_error_text(&error), advice))
    }

    /// Returns the certificates in the file. A file without certificates is an error.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let text = self.read()?;
        let found = certificates(&text).map_err(|reason| self.error(&reason, CERTIFICATE_ADVICE))?;
        check_none_skipped(&text, found.len()).map_err(|(reason, advice)| self.error(reason, advice))?;
        if found.is_empty() { Err(self.error("no certificate found", CERTIFICATE_ADVICE)) } else { Ok(found) }
    }

    /// Returns the private key in the file. `password` decrypts an encrypted PKCS#8 key. `password_advice`
    /// ends the error for a missing or wrong password.
    pub(super) fn key(
        &self,
        password_advice: &str,
        password: &str,
    ) -> Result<PrivateKeyDer<'static>, TlsError> {
        let text = self.read()?;
        let text = String::from_utf8_lossy(&text);
        if text.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(self.encryption_error("key uses insecure legacy PEM encryption"));
        }
        if text.contains(ENCRYPTED) {
            let error_message = |reason| self.error(reason, password_advice);
            if password.is_empty() {
                return Err(error_message("key is encrypted"));
            }
            // Relabel the section, so that the PEM parser accepts it as an ordinary private key.
            let sections =
                sections(text.replace(ENCRYPTED, "PRIVATE KEY").as_bytes(), SectionKind::PrivateKey);
            let der = sections.ok().and_then(|all| all.into_iter().next()).unwrap_or_default();
            let key = EncryptedPrivateKeyInfoRef::try_from(der.as_slice()).ok();
            let key = key.filter(|key| key.encryption_algorithm.pbes2().is_some());
            let key =
                key.ok_or_else(|| self.encryption_error("key uses an unsupported encryption scheme"))?;
            let key = key.decrypt(password).map_err(|_| error_message("key cannot be decrypted"))?;
            return Ok(PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into()));
        }
        PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
            if text.contains("PRIVATE KEY---") {
                self.error("the PRIVATE KEY section is damaged, or of an unknown kind", LAYOUT_ADVICE)
            } else {
                self.error("no private key found", "use a PEM file with a PRIVATE KEY section")
            }
        })
    }
}

const ENCRYPTED: &str = "ENCRYPTED PRIVATE KEY";
const CERTIFICATE_ADVICE: &str = "use a PEM file with a CERTIFICATE section";
const LAYOUT_ADVICE: &str =
    "give each BEGIN and END a line of its own, without indentation or a byte order mark before it";

fn file_error(option: &'static str, path: &Path, reason: &str, advice: &str) -> TlsError {
    let path = if path.to_string_lossy().contains("-----BEGIN") {
        PathBuf::from("(PEM text instead of a path)")
    } else {
        std::path::absolute(path).unwrap_or_else(|_| PathBuf::from(path))
    };
    TlsError::File { option, path, reason: reason.to_owned(), advice: advice.to_owned() }
}

/// Returns the certificates in a PEM text.
fn certificates(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    Ok(sections(text, SectionKind::Certificate)?.into_iter().map(CertificateDer::from).collect())
}

/// Returns a reason and advice unless `text` has `found` certificates. The parser takes a section that it
/// does not recognize for a comment, so this function counts the BEGIN and END markers.
fn check_none_skipped(text: &[u8], found: usize) -> Result<(), (&'static str, &'static str)> {
    let text = String::from_utf8_lossy(text);
    let lines = text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#'));
    let count = |marker: &str| lines.clone().map(|line| line.matches(marker).count()).sum::<usize>();
    if count("TRUSTED CERTIFICATE---") > 0 {
        let advice = "convert each such section with: openssl x509 -in OLD.crt -out NEW.crt";
        Err(("TRUSTED CERTIFICATE sections are not supported", advice))
    } else if count("CERTIFICATE---") > 2 * found {
        Err(("a CERTIFICATE section cannot be read", LAYOUT_ADVICE))
    } else {
        Ok(())
    }
}

/// Returns the DER contents of all sections of one kind.
fn sections(text: &[u8], wanted: SectionKind) -> Result<Vec<Vec<u8>>, String> {
    let mut found = Vec::new();
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text) {
        // The parser's error quotes the damaged line, which can hold a whole private key.
        let (kind, der) = section.map_err(|_| "invalid PEM data, such as missing line breaks".to_owned())?;
        if kind == wanted {
            found.push(der);
        }
    }
    Ok(found)
}

/// Returns the distinct certificates in all files of a directory. Files that are not certificates are
/// ignored. An unreadable section causes only a warning, because a system's directory can have bundles in
/// other formats, which Redis never opens.
pub(super) fn load_directory(
    option: &'static str,
    path: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let error_message = |reason: &str, advice: &str| file_error(option, Path::new(path), reason, advice);
    let files = std::fs::read_dir(path).map_err(|error| {
        error_message(&io_error_text(&error), "check that the server can read the directory")
    })?;
    let mut found: Vec<CertificateDer<'static>> = Vec::new();
    for file in files.flatten().filter(|file| aikv_sys::file::is_file(&file.path()).unwrap_or(false)) {
        let text = read_user_text(file.path()).unwrap_or_default();
        let readable = certificates(&text).unwrap_or_default();
        if let Err((reason, advice)) = check_none_skipped(&text, readable.len()) {
            log::warn!("{}", file_error(option, &file.path(), reason, advice));
        }
        for certificate in readable {
            if !found.contains(&certificate) {
                found.push(certificate);
            }
        }
    }
    if found.is_empty() {
        return Err(error_message("no certificate found", "add PEM certificate files to the directory"));
    }
    Ok(found)
}
