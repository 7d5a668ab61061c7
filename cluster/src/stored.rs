//! The code that exists only so that the data of earlier releases opens.
//!
//! All formats share one encoding ([`crate::wire::extension`]), so there are no old decoders, and records are never
//! rewritten to migrate them. If an old record lacks a fact, the field's documentation says how it is read.

pub mod format_1;
