//! Random commands, and replies in a form that can be compared.

pub mod generate;
pub mod reply;
