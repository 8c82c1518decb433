//! Fault points for mutation testing.
//!
//! A mutant is a deliberate bug, written as one [`mutant!`](crate::mutant) statement next to the code that it
//! breaks. The mutation tests (`scripts/mutants`) activate one mutant at a time and check that a test fails.
//! The production code is the code without these statements, so skip them when you read.

/// Declares a mutant. `mutant!("Name", let x = value)` replaces the value of the variable `x`, and
/// `mutant!("Name", expression)` evaluates the expression, such as an early `return`.
#[macro_export]
macro_rules! mutant {
    ($name:literal, let $variable:ident = $value:expr) => {
        let $variable = if $crate::is_mutant($name) {
            $value
        } else {
            $variable
        };
    };
    ($name:literal, $action:expr) => {
        if $crate::is_mutant($name) {
            $action;
        }
    };
}

/// Returns true if the mutant with this name is active. Without the `mutants` feature this is the constant
/// `false`, and the compiler removes the guarded code.
#[cfg(not(feature = "mutants"))]
#[inline]
pub const fn is_mutant(_name: &str) -> bool {
    false
}

/// Returns true if the environment variable `DYNAMO_MUTANT` has this name.
#[cfg(feature = "mutants")]
pub fn is_mutant(name: &str) -> bool {
    static ACTIVE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ACTIVE.get_or_init(|| std::env::var("DYNAMO_MUTANT").unwrap_or_default()) == name
}
