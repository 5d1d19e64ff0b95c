//! Auxiliary search commands: profiling, spelling correction, autocompletion, synonyms, tag values and the
//! legacy document commands.

pub(crate) mod dictionary;
pub(crate) mod documents;
pub(crate) mod profile;
pub(crate) mod spellcheck;
pub(crate) mod suggest;
pub(crate) mod vocabulary;
