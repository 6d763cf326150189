//! The macros with which code asks whether a *mutant*, a deliberate bug for tests, is switched on.
//!
//! Without this crate's feature `mutants`, each macro is the literal `false`. The compiler then
//! checks the code of a bug, but leaves it out of the program. `mutant.rs` lists the bugs, and says
//! how to write one.

/// Whether this variant of `Mutant` is switched on.
#[cfg(feature = "mutants")]
#[doc(hidden)]
#[macro_export]
macro_rules! mutant {
    ($variant:ident) => {
        $crate::Mutant::$variant.is_on()
    };
}

/// Always `false`, because this build has no mutants.
#[cfg(not(feature = "mutants"))]
#[doc(hidden)]
#[macro_export]
macro_rules! mutant {
    ($variant:ident) => {
        false
    };
}

/// Whether this variant of `NodeMutant` is switched on.
#[cfg(feature = "mutants")]
#[doc(hidden)]
#[macro_export]
macro_rules! node_mutant {
    ($variant:ident) => {
        $crate::NodeMutant::$variant.is_on()
    };
}

/// Always `false`, because this build has no mutants.
#[cfg(not(feature = "mutants"))]
#[doc(hidden)]
#[macro_export]
macro_rules! node_mutant {
    ($variant:ident) => {
        false
    };
}
