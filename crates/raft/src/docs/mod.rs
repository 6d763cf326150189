//! The guide to this crate. These modules contain no code.

pub mod driving;
pub mod overview;
pub mod rules;
