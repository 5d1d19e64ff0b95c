//! Locale-aware string ordering through the C library. Each [`Collation`] owns a separate locale object, so
//! the process-wide locale is never changed.

use std::ffi::{CStr, CString, c_char};
use std::ptr::NonNull;

unsafe extern "C" {
    fn newlocale(mask: i32, name: *const c_char, base: *mut libc::c_void) -> *mut libc::c_void;
    fn freelocale(locale: *mut libc::c_void);
    fn strxfrm_l(to: *mut c_char, from: *const c_char, len: usize, locale: *mut libc::c_void) -> usize;
}

/// The string ordering of one locale (`LC_COLLATE`).
pub struct Collation {
    locale: NonNull<libc::c_void>,
    bytewise: bool,
}

impl Collation {
    /// Loads the collation of a locale. An empty name selects the locale from the environment. Returns `None`
    /// if the locale is not installed.
    pub fn named(name: &str) -> Option<Collation> {
        let c_name = CString::new(name).ok()?;
        // SAFETY: `c_name` is a C string that outlives the call, and a null base is allowed.
        let locale = unsafe { newlocale(libc::LC_COLLATE_MASK, c_name.as_ptr(), std::ptr::null_mut()) };
        let locale = NonNull::new(locale)?;
        let effective = if name.is_empty() { from_environment() } else { name.to_string() };
        let bytewise = matches!(effective.as_str(), "" | "C" | "POSIX" | "C.UTF-8" | "C.utf8");
        Some(Collation { locale, bytewise })
    }

    /// Returns true if the collation order equals byte order.
    pub fn is_bytewise(&self) -> bool {
        self.bytewise
    }

    /// Returns a key whose byte order matches the collation order of `text`. As in C, the text ends at its
    /// first NUL byte.
    pub fn sort_key(&self, text: &[u8]) -> Vec<u8> {
        let end = text.iter().position(|b| *b == 0).unwrap_or(text.len());
        let text = CString::new(&text[..end]).expect("the text is truncated at the first NUL byte");
        let len = self.transform(&text, &mut []);
        let mut key = vec![0; len + 1];
        self.transform(&text, &mut key);
        key.truncate(len);
        key
    }

    fn transform(&self, text: &CStr, to: &mut [u8]) -> usize {
        let capacity = to.len();
        let to = if capacity == 0 { std::ptr::null_mut() } else { to.as_mut_ptr() };
        // SAFETY: `to` is valid for `capacity` bytes, or null if that is 0. `text` is NUL-terminated, and the
        // locale is live.
        unsafe { strxfrm_l(to.cast(), text.as_ptr(), capacity, self.locale.as_ptr()) }
    }
}

impl Drop for Collation {
    fn drop(&mut self) {
        // SAFETY: this value owns the locale, which is not used again.
        unsafe { freelocale(self.locale.as_ptr()) }
    }
}

/// Returns the collation locale named by the environment, or an empty string.
fn from_environment() -> String {
    let names = ["LC_ALL", "LC_COLLATE", "LANG"];
    names.iter().filter_map(|name| std::env::var(name).ok()).find(|v| !v.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_locale_orders_by_bytes() {
        let c = Collation::named("C").unwrap();
        assert!(c.is_bytewise());
        assert!(c.sort_key(b"B") < c.sort_key(b"a"));
        assert_eq!(c.sort_key(b"ab\0c"), c.sort_key(b"ab"));
        assert!(Collation::named("").is_some());
        assert!(Collation::named("no_SUCH.locale").is_none());
        assert!(Collation::named("C\0").is_none());
    }

    #[test]
    #[ignore = "needs en_US.UTF-8"]
    fn english_locale_orders_alphabetically() {
        let english = Collation::named("en_US.UTF-8").expect("the locale is installed");
        assert!(!english.is_bytewise());
        assert!(english.sort_key(b"a") < english.sort_key(b"B"));
    }
}
