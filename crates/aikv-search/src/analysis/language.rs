//! Languages, stemming and phonetic codes.

use std::cell::RefCell;

use rphonetic::{DoubleMetaphone, Encoder};
use snowball_stemmers_rs::{Algorithm, Stemmer};
use xxhash_rust::xxh3::xxh3_64;

use crate::index::small_bytes::SmallBytes;

/// Longer tokens are not stemmed. They are not real words, and some stemmers need more than linear time.
const MAX_WORD_BYTES: usize = 256;
/// The number of entries in the stem cache. The cache is allocated on first use and takes about 230 KB.
const CACHED_STEMS: usize = 4_096;

#[derive(Clone)]
struct CachedStem {
    word: SmallBytes,
    language: Language,
    stem: Option<SmallBytes>,
}

thread_local! {
    /// A direct-mapped cache that all indexes share. Stemming a word costs as much as indexing it.
    static STEMS: RefCell<Vec<Option<CachedStem>>> = RefCell::new(vec![None; CACHED_STEMS]);
}

keyword_enum! {
    /// The languages that Redis accepts. A language selects the stemmer. The language of an index also
    /// affects how CJK text is split (see `Schema::cjk_runs`).
    pub enum Language {
        Arabic = "arabic",
        Armenian = "armenian",
        Basque = "basque",
        Catalan = "catalan",
        Chinese = "chinese",
        Danish = "danish",
        Dutch = "dutch",
        English = "english",
        Finnish = "finnish",
        French = "french",
        German = "german",
        Greek = "greek",
        Hindi = "hindi",
        Hungarian = "hungarian",
        Indonesian = "indonesian",
        Irish = "irish",
        Italian = "italian",
        Lithuanian = "lithuanian",
        Malay = "malay",
        Nepali = "nepali",
        Norwegian = "norwegian",
        Portuguese = "portuguese",
        Romanian = "romanian",
        Russian = "russian",
        Serbian = "serbian",
        Spanish = "spanish",
        Swedish = "swedish",
        Tagalog = "tagalog",
        Tamil = "tamil",
        Turkish = "turkish",
        Yiddish = "yiddish",
    }
}

impl Language {
    /// Returns true if the stem of a word of ASCII letters always starts with the first letter of that word.
    pub(crate) fn keeps_initial(self) -> bool {
        use Language::{
            Danish, Dutch, English, French, German, Italian, Norwegian, Portuguese, Spanish, Swedish,
        };
        matches!(
            self,
            Danish | Dutch | English | French | German | Italian | Norwegian | Portuguese | Spanish | Swedish
        )
    }

    fn algorithm(self) -> Option<Algorithm> {
        Some(match self {
            Language::Arabic => Algorithm::Arabic,
            Language::Armenian => Algorithm::Armenian,
            Language::Basque => Algorithm::Basque,
            Language::Catalan => Algorithm::Catalan,
            Language::Chinese | Language::Tagalog => return None,
            Language::Danish => Algorithm::Danish,
            // Snowball 3 replaced its Dutch stemmer. Redis has the earlier one.
            Language::Dutch => Algorithm::DutchPorter,
            Language::English => Algorithm::English,
            Language::Finnish => Algorithm::Finnish,
            Language::French => Algorithm::French,
            Language::German => Algorithm::German,
            Language::Greek => Algorithm::Greek,
            Language::Hindi => Algorithm::Hindi,
            Language::Hungarian => Algorithm::Hungarian,
            // Snowball has no stemmer for Malay, and Redis makes this choice too.
            Language::Indonesian | Language::Malay => Algorithm::Indonesian,
            Language::Irish => Algorithm::Irish,
            Language::Italian => Algorithm::Italian,
            Language::Lithuanian => Algorithm::Lithuanian,
            Language::Nepali => Algorithm::Nepali,
            Language::Norwegian => Algorithm::Norwegian,
            Language::Portuguese => Algorithm::Portuguese,
            Language::Romanian => Algorithm::Romanian,
            Language::Russian => Algorithm::Russian,
            Language::Serbian => Algorithm::Serbian,
            Language::Spanish => Algorithm::Spanish,
            Language::Swedish => Algorithm::Swedish,
            Language::Tamil => Algorithm::Tamil,
            Language::Turkish => Algorithm::Turkish,
            Language::Yiddish => Algorithm::Yiddish,
        })
    }
}

/// Returns the stem of a lowercase word. Returns `None` if the word is its own stem or cannot be stemmed.
pub fn stem(word: &[u8], language: Language) -> Option<Vec<u8>> {
    if word.len() > MAX_WORD_BYTES {
        return None;
    }
    STEMS.with_borrow_mut(|stems| {
        let slot = &mut stems[xxh3_64(word) as usize % CACHED_STEMS];
        slot.take_if(|cached| cached.language != language || *cached.word != *word);
        let compute =
            || CachedStem { word: SmallBytes::new(word), language, stem: run_stemmer(word, language) };
        slot.get_or_insert_with(compute).stem.as_deref().map(<[u8]>::to_vec)
    })
}

fn run_stemmer(word: &[u8], language: Language) -> Option<SmallBytes> {
    let word = str::from_utf8(word).ok()?;
    let stem = Stemmer::create(language.algorithm()?).stem(word);
    (stem != word).then(|| SmallBytes::new(stem.as_bytes()))
}

/// Returns the primary Double Metaphone code of a word, or `None` if the word has no Latin letters.
pub fn phonetic_code(word: &[u8]) -> Option<Vec<u8>> {
    // The encoder slices at byte offsets, so it must see only ASCII.
    let letters = word.iter().take(MAX_WORD_BYTES).filter(|byte| byte.is_ascii_alphabetic());
    let code = DoubleMetaphone::default().encode(&letters.map(|byte| char::from(*byte)).collect::<String>());
    (!code.is_empty()).then(|| code.into_bytes())
}

#[cfg(test)]
mod tests {
    use aikv_sys::util::rng::{Rng, test_seed};

    use super::*;

    #[test]
    fn stem_depends_on_language() {
        assert_eq!(stem(b"running", Language::English).unwrap(), b"run");
        assert_eq!(stem(b"kinder", Language::German).unwrap(), b"kind");
        assert_eq!(stem(b"run", Language::English), None);
        assert_eq!(stem(b"running", Language::Chinese), None);
    }

    #[test]
    fn similar_sounds_share_a_code() {
        assert_eq!(phonetic_code(b"jon").unwrap(), phonetic_code(b"john").unwrap());
        assert_ne!(phonetic_code(b"jon"), phonetic_code(b"mark"));
        assert_eq!(phonetic_code("数据".as_bytes()), None);
    }

    #[test]
    fn random_words_do_not_panic() {
        let mut rng = Rng::from_seed(test_seed());
        let scripts =
            ["aeiousndlrchgwjtzxy", "aeisnéüßıışğ'", "αεοςσητνωά", "аеиоыйстнвя", "الونيةهم", "கள்ைுிம"];
        for _ in 0..3_000 {
            let letters: Vec<char> = scripts[rng.below(6) as usize].chars().collect();
            let len = rng.below(9);
            let word: String = (0..len).map(|_| letters[rng.below(letters.len() as u64) as usize]).collect();
            phonetic_code(word.as_bytes());
            for language in Language::ALL {
                let stem = stem(word.as_bytes(), *language);
                if let Some(stem) =
                    stem.filter(|_| language.keeps_initial() && word.is_ascii() && !word.contains('\''))
                {
                    assert_eq!(stem.first(), word.as_bytes().first(), "{word} {language:?}");
                }
            }
        }
    }
}
