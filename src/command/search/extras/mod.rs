//! The search commands that neither define an index nor query it for documents, and FT.PROFILE.

pub(crate) mod dictionary;
pub(crate) mod documents;
pub(crate) mod profile;
pub(crate) mod spellcheck;
pub(crate) mod suggest;
pub(crate) mod vocabulary;
