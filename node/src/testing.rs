//! Support code for the tests of this crate.

#[cfg(test)]
pub(crate) mod corrupt;
