//! Runs whole simulated worlds. The tests are one program, which is quicker to build than several.

mod commands;
mod foca;
mod runs;
mod sequences;
mod steps;
